//! Test environments on the host. Each is a guard: dropping it removes what it created.
//!
//! * [`Netns`]: a named network namespace that represents a host. [`Netns::enter`] runs code in it,
//!   [`Netns::command`] a process.
//! * [`connect`]: a veth pair between two namespaces.
//! * [`Cgroup`]: a directory in the cgroup2 hierarchy.
//! * [`Disk`]: a small file system that a test can fill.
//! * [`packet::Packets`]: valid and damaged packets for BPF programs.
//! * [`scheduling::RandomObjects`]: random nodes and pods.
//! * [`Etcd`]: an etcd with an empty database.
//! * [`Process`]: a child process that ends with its guard.
//! * [`stop_on_signals`]: a signal ends the process only after its guards.
//! * [`cluster::Cluster`]: a real cluster with one node on this machine. [`fleet::Fleet`]: one with
//!   several nodes.
//!
//! Invariant: a guard only kills and removes what it created itself, by pid or name.

#![allow(clippy::arithmetic_side_effects, reason = "no duration comes from an object")]

mod cgroup;
pub mod cluster;
mod disk;
mod etcd;
pub mod fleet;
mod leaks;
mod netns;
pub mod packet;
mod process;
pub mod scheduling;
mod signal;

pub use cgroup::{Cgroup, cgroup2_root, remove_cgroup_tree};
pub use disk::Disk;
pub use etcd::Etcd;
pub use netns::{Netns, VethEnd, connect};
pub use process::{Process, free_ports, wait_until};
pub use signal::{stop_on_signals, stopping};
