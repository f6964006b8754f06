//! The node's interface to the container runtime.
//!
//! [`Client`] speaks CRI v1 to any runtime that listens on a unix socket. [`Containerd`] is the
//! node's own runtime. It runs in its own session, so it outlives the daemon, and the next daemon
//! adopts it. While a daemon runs, it restarts containerd when it exits. [`clean`] removes what a
//! dead node left behind. [`walk_tree`] is the only way to walk a directory that a pod wrote.
//!
//! Invariants: this crate only kills processes that are recorded in the node's state directory or
//! that are in its cgroup or in those of its pods, and always by pid.
//! A restart of the daemon never restarts containerd.
//!
//! Task: one supervisor per [`Containerd`], ended by [`Containerd::stop`] or
//! [`Containerd::release`].

mod cgroup;
mod client;
mod containerd;
mod ends;
mod lost_task;
mod metrics;
mod mount;
mod oci_spec;
mod pod_cgroups;
mod process;
mod pull;
mod slice;
mod tree;
mod view;

/// The messages of CRI v1, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("runtime.v1");
}

/// The messages of containerd's snapshot service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod snapshots {
    tonic::include_proto!("containerd.services.snapshots.v1");
}

/// The messages of containerd's container service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod containers {
    tonic::include_proto!("containerd.services.containers.v1");
}

/// The messages of containerd's event service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod events {
    tonic::include_proto!("containerd.services.events.v1");
}

/// The messages of containerd's task service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod tasks {
    tonic::include_proto!("containerd.services.tasks.v1");
}

/// The messages of containerd's content service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod content {
    tonic::include_proto!("containerd.services.content.v1");
}

/// The messages of containerd's lease service, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod leases {
    tonic::include_proto!("containerd.services.leases.v1");
}

/// The longest path that fits into `sockaddr_un`, without the final zero.
pub(crate) const SOCKET_PATH_LEN_MAX: usize = 107;

pub use cgroup::{CgroupError, Cgroups, Hierarchy};
pub use client::{Client, Error};
pub use containerd::{Containerd, ContainerdError, Options, clean, import_image, kill_all};
pub use mount::{make_shared, mounts_below, receives_mounts};
pub use pod_cgroups::PodCgroups;
pub use process::has_sys_resource;
pub use slice::{CgroupDriver, child_cgroup, container_cgroup, ensure_slice, has_systemd};
pub use tree::{TreeEntry, TreeUsage, remove_tree, tree_usage, walk_tree};
pub use view::Mount;
