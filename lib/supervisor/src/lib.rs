//! Contains panics, and restarts tasks that fail.
//!
//! A panic is a bug, but it must cost one request, connection, key or pod, not the daemon. Wrap
//! each such unit of work in [`catch`] or [`catch_future`], and each long-running task in
//! [`supervise`]. A daemon calls [`install_panic_hook`] once. Code whose state must not be used
//! after a panic runs in [`fail_stop`].
//!
//! Tasks: one for each loop in a [`Tasks`].

#![forbid(unsafe_code)]

mod panic;
mod restart;
mod tasks;

pub use panic::{Panic, catch, catch_future, fail_stop, fail_stop_future, install_panic_hook};
pub use restart::supervise;
pub use tasks::Tasks;
