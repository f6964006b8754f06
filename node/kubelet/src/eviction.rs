//! Keeps the node usable when memory, disk or process ids run out: images that no container uses go
//! first, then pods, one at a time. Pods that have more on the node's disk than their limits allow
//! are evicted too.
//!
//! Thresholds, their names and their defaults are those of the kubelet. Images are on the same file
//! system as the rest of the node, so `imagefs` is another word for `nodefs`.

mod images;
mod limits;
mod rank;
mod run;
mod threshold;

pub use threshold::{Amount, Signal, Threshold, ThresholdError};

pub(crate) use rank::CRITICAL;
pub(crate) use run::run;
pub(crate) use threshold::{Pressures, Resource};

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::config::qos_class;

const MEMORY_TAINT: &str = "node.kubernetes.io/memory-pressure";

/// The condition of the node that keeps a new pod away, as the kubelet decides. Critical pods come
/// in any case, and while only memory runs out, also those that request some.
pub(crate) fn refusal(pressures: &Pressures, pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    if spec.priority.is_some_and(|priority| priority >= CRITICAL) {
        return None;
    }
    if pressures.has(Resource::Disk) {
        return Some("DiskPressure");
    }
    if pressures.has(Resource::Pids) {
        return Some("PIDPressure");
    }
    let tolerates = spec.tolerations.iter().flatten().any(|held| {
        held.key.as_deref().is_none_or(|key| key == MEMORY_TAINT) && held.effect.as_deref() != Some("NoExecute")
    });
    let comes = qos_class(spec) != "BestEffort" || tolerates;
    (pressures.has(Resource::Memory) && !comes).then_some("MemoryPressure")
}

/// When the node frees what runs out.
#[derive(Clone, Debug)]
pub struct EvictionOptions {
    /// Pods are evicted when one of these is met, at the end of its grace period.
    pub thresholds: Vec<Threshold>,
    /// How long the node still reports pressure after a threshold was last met, so that pods do not
    /// come back too early.
    pub pressure_transition: Duration,
    /// The most time that a soft threshold leaves a pod to end, in seconds.
    pub pod_grace_max_s: u32,
    /// The share of the disk in use, in percent, above which unused images are removed.
    pub image_gc_high_percent: u8,
    /// The share down to which they are removed.
    pub image_gc_low_percent: u8,
    /// An image that has not been used for so long is removed, even from an empty disk.
    pub image_age_max: Option<Duration>,
    /// The size at which the log of a container is rotated.
    pub log_bytes_max: u64,
    /// The files of such a log, including the one that is being written. At least 2.
    pub log_files_max: u32,
    /// Images that stay in any case, because no registry may have them.
    pub kept_images: Vec<String>,
}

impl EvictionOptions {
    /// What a hard threshold keeps free of a total. The node does not offer that to pods.
    pub(crate) fn margin(&self, signal: Signal, total: u64) -> u64 {
        let hard = self.thresholds.iter().find(|threshold| threshold.signal == signal && threshold.grace.is_zero());
        hard.map_or(0, |threshold| threshold.below.of(total))
    }
}

impl Default for EvictionOptions {
    fn default() -> Self {
        let hard = |signal, below| Threshold { signal, below, grace: Duration::ZERO };
        Self {
            thresholds: vec![
                hard(Signal::MemoryAvailable, Amount::Units(100 << 20)),
                hard(Signal::DiskAvailable, Amount::Percent(10.0)),
                hard(Signal::InodesFree, Amount::Percent(5.0)),
                hard(Signal::PidAvailable, Amount::Percent(5.0)),
            ],
            pressure_transition: Duration::from_secs(300),
            pod_grace_max_s: 30,
            image_gc_high_percent: 85,
            image_gc_low_percent: 80,
            image_age_max: None,
            log_bytes_max: 10 << 20,
            log_files_max: 5,
            kept_images: Vec::new(),
        }
    }
}
