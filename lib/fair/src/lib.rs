//! Fair sharing of work among tenants, which are usually namespaces.
//!
//! [`FairQueue`] decides whose turn it is: the tenant that has used the least time. [`FairPool`] is
//! that queue as a semaphore. Neither preempts, so each unit of work needs a bound of its own.

mod pool;
mod queue;

pub use pool::{FairPool, Permit, PoolFull};
pub use queue::{FairQueue, Turn};
