//! Node-pressure eviction (`pkg/kubelet/eviction`). When memory, disk or PIDs run low, unused
//! images are removed first, then pods are evicted one at a time. Pods that exceed their ephemeral
//! storage limits are evicted too.
//!
//! Thresholds, their names and their defaults are upstream's. Images are on the same file system as
//! the rest of the node, so `imagefs` is an alias of `nodefs`.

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

/// The node condition that rejects a new pod, as upstream. Critical pods are always admitted; under
/// memory pressure alone, so are pods that request memory.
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
    let tolerates = spec.tolerations.iter().flatten().any(|toleration| {
        toleration
            .key
            .as_deref()
            .is_none_or(|key| key == MEMORY_TAINT)
            && toleration.effect.as_deref() != Some("NoExecute")
    });
    let comes = qos_class(spec) != "BestEffort" || tolerates;
    (pressures.has(Resource::Memory) && !comes).then_some("MemoryPressure")
}

/// Eviction, image garbage collection and log rotation settings.
#[derive(Clone, Debug)]
pub struct EvictionOptions {
    /// Pods are evicted when one of these is met, at the end of its grace period.
    pub thresholds: Vec<Threshold>,
    /// How long the node still reports pressure after a threshold was last met, so that pods do not
    /// come back too early.
    pub pressure_transition: Duration,
    /// The maximum pod grace period for a soft eviction, in seconds.
    pub pod_grace_max_s: u32,
    /// The disk usage, in percent, above which unused images are removed.
    pub image_gc_high_percent: u8,
    /// The disk usage, in percent, down to which images are removed.
    pub image_gc_low_percent: u8,
    /// An image unused for this long is removed, whatever the disk usage.
    pub image_age_max: Option<Duration>,
    /// The size at which the log of a container is rotated.
    pub log_bytes_max: u64,
    /// The maximum number of files per container log, including the current one. At least 2.
    pub log_files_max: u32,
    /// Images that are never removed, because they may not be in any registry.
    pub kept_images: Vec<String>,
}

impl EvictionOptions {
    /// The amount that a hard threshold keeps free. It is not allocatable.
    pub(crate) fn margin(&self, signal: Signal, total: u64) -> u64 {
        let hard = self
            .thresholds
            .iter()
            .find(|threshold| threshold.signal == signal && threshold.grace.is_zero());
        hard.map_or(0, |threshold| threshold.below.of(total))
    }
}

impl Default for EvictionOptions {
    fn default() -> Self {
        let hard = |signal, below| Threshold {
            signal,
            below,
            grace: Duration::ZERO,
        };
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
