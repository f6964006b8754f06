//! Guards for the host resources of the lab and the tests. Dropping one removes what it created.
//!
//! * [`Netns`]: a named network namespace that represents a host. [`Netns::enter`] runs code in it,
//!   [`Netns::command`] a process.
//! * [`connect`]: a veth pair between two namespaces.
//! * [`Cgroup`]: a directory in the cgroup2 hierarchy.
//! * [`Process`]: a child process that ends with its guard.
//! * [`stop_on_signals`]: a signal ends the process only after its guards.
//!
//! Invariant: a guard only kills and removes what it created itself, by pid or name.

#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod cgroup;
mod netns;
mod process;
mod signal;

pub use cgroup::{Cgroup, cgroup2_root, remove_cgroup_tree};
pub use netns::{Netns, VethEnd, connect};
pub use process::{Process, free_ports, wait_until};
pub use signal::{stop_on_signals, stopping};
