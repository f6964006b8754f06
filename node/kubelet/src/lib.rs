//! The kubelet: registers the node, runs the pods bound to it through CRI, probes them, and reports
//! their status.
//!
//! [`run`] is the entry; [`Options`] configures it. [`run_with`] reads watches that other parts of
//! the process share.
//!
//! Invariants:
//! * Pure functions (`pod::plan`, `pod::status`) decide what to do. Their input is the pod, the
//!   runtime's current state and recent failures, never what was last sent.
//! * A restarted kubelet finds everything it needs: containers, their restart counts and specs in
//!   the runtime's labels and annotations, devices in the pods' directories, the rest in the API.
//!   Containers survive a killed kubelet.
//! * A pod that has run needs no API request to restart, also under a restarted kubelet. Its
//!   volumes and devices stay in place, and `cache` has the rest.
//! * At most one task at a time works on a container, and one on a pod's sandbox.
//! * A panic ends one pod worker or one loop. Either is restarted from a fresh list.
//!
//! Tasks: one for all pods (watch and relist), with a worker per pod; each worker has tasks for its
//! containers and probes. One each for node status, the Lease, eviction, the Service watch, events,
//! log rotation, driver registration, device plugin registration, each device plugin, each DRA
//! driver's device health, the pod resources API, the shared CPU pool, unused CSI volumes, CA
//! rotation, node shutdown, the cache, each cached object, the QoS classes' cgroups, and the HTTPS
//! server. Channels: a bounded event queue, which drops on overflow; watch channels with the
//! desired state of each pod, and with the CPU requests of Burstable pods; a
//! [`tokio::sync::Notify`] that wakes each worker.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod allocation;
mod budget;
mod cache;
mod clock;
mod config;
mod context;
mod csi;
mod devices;
mod env;
mod event;
mod eviction;
mod host_ports;
mod image;
mod kubelet_dir;
mod locks;
mod log;
mod node;
mod options;
mod plugins;
mod pod;
mod pod_records;
mod pools;
mod probe;
mod qos;
mod quantity;
mod rotation;
mod server;
mod shutdown;
mod startup;
mod state_file;
mod stats;
mod userns;
mod usual_paths;
mod volume;
mod watches;

pub use cache::{CACHE_DIR, CacheSummary};
pub use eviction::{Amount, EvictionOptions, Signal, Threshold, ThresholdError};
pub use image::{PullOptions, PullVerification};
pub use node::{PodCidrTaken, touch_lease};
pub use options::{
    CheckPod, CredentialProviders, ExternalCloud, Options, Reserved, ResourceOptions,
    SecurityOptions,
};
pub use shutdown::Shutdown;
pub use startup::{register, run, run_with};
pub use watches::Watches;

/// An error and its sources, on one line.
fn chain(error: impl Into<anyhow::Error>) -> String {
    skep_informer::describe(error.into().as_ref())
}
