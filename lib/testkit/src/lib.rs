//! Test environments on the host. Each is a guard: dropping it removes what it created.
//!
//! * [`Netns`], [`Cgroup`], [`Process`] and the rest of [`skep_guard`].
//! * [`Disk`]: a small file system that a test can fill.
//! * [`packet::Packets`]: valid and damaged packets for BPF programs.
//! * [`scheduling::RandomObjects`]: random nodes and pods.
//! * [`Etcd`]: an etcd with an empty database.
//! * [`cluster::Cluster`]: a real cluster with one node on this machine. [`fleet::Fleet`]: one with
//!   several nodes. [`kubelet::Kubelet`]: an upstream kubelet in such a cluster.
//! * [`shared`]: the names of the clusters that end-to-end tests share.
//!
//! Invariant: a guard only kills and removes what it created itself, by pid or name.

#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod background;
mod clock;
pub mod cluster;
mod disk;
mod etcd;
pub mod fleet;
pub mod kubelet;
mod leaks;
pub mod packet;
pub mod scheduling;
pub mod scraper;
pub mod shared;

pub use clock::Clock;
pub use disk::Disk;
pub use etcd::Etcd;
pub use skep_guard::*;
