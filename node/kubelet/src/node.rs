//! The Node object: its registration, its status and its Lease.

mod lease;
mod machine;
mod presence;
mod register;
mod status;

pub(crate) use lease::run as keep_lease;
pub use lease::touch_lease;
pub(crate) use machine::{MachineInfo, meminfo};
pub(crate) use presence::run as watch_presence;
pub use register::PodCidrTaken;
pub(crate) use register::run as register;
pub(crate) use status::{StatusReporter, allocatable, unreserved};
