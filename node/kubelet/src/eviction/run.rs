//! The eviction loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use skep_clock::InstantExt as _;
use tokio_util::sync::CancellationToken;

use super::images::Images;
use super::rank::{Candidate, Share, first, message};
use super::threshold::{Readings, Resource, Signal, Threshold, cgroup_memory, readings};
use super::{EvictionOptions, limits};
use crate::config::pod_requests;
use crate::context::{Context, SharedContext};
use crate::pod::{Eviction, PodWorkers};
use crate::quantity;
use crate::stats::{self, PodUsage};

const PERIOD: Duration = Duration::from_secs(10);
/// The image garbage collection interval.
const IMAGE_PERIOD: Duration = Duration::from_secs(300);
/// How long to wait for an evicted pod, after its grace period, before evicting the next one.
const END_MAX: Duration = Duration::from_secs(30);
/// The event reasons for the start and the end of each pressure.
const EVENTS: [(Resource, &str, &str); 3] = [
    (
        Resource::Memory,
        "NodeHasInsufficientMemory",
        "NodeHasSufficientMemory",
    ),
    (
        Resource::Disk,
        "NodeHasDiskPressure",
        "NodeHasNoDiskPressure",
    ),
    (
        Resource::Pids,
        "NodeHasInsufficientPID",
        "NodeHasSufficientPID",
    ),
];

/// Runs until `stop`.
pub(crate) async fn run(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let mut thresholds = context.options.eviction.thresholds.clone();
    let of_memory = context
        .options
        .eviction
        .thresholds
        .iter()
        .filter(|it| it.signal == Signal::MemoryAvailable);
    thresholds.extend(of_memory.map(|it| Threshold {
        signal: Signal::AllocatableMemoryAvailable,
        ..*it
    }));
    let mut manager = Manager {
        thresholds,
        context,
        pods,
        images: Images::default(),
        images_at: None,
        met_since: BTreeMap::new(),
        evicted: None,
    };
    let mut tick = tokio::time::interval(PERIOD);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        if let Err(error) = manager.check().await {
            tracing::debug!(%error, "failed to get pod stats");
        }
        if let Err(error) = manager.context.pulls.sync(&manager.context.cri).await {
            tracing::debug!(%error, "failed to update the image pull records");
        }
    }
}

struct Manager {
    context: SharedContext,
    pods: PodWorkers,
    thresholds: Vec<Threshold>,
    images: Images,
    images_at: Option<Instant>,
    /// When each threshold was first met, by its index.
    met_since: BTreeMap<usize, Instant>,
    /// The UID of the last evicted pod, and the deadline for its termination.
    evicted: Option<(String, Instant)>,
}

impl Manager {
    fn options(&self) -> &EvictionOptions {
        &self.context.options.eviction
    }

    async fn check(&mut self) -> Result<(), skep_cri::Error> {
        let now = Instant::now();
        let mut current = readings(&self.context.options.root_dir);
        let names = self.context.options.pod_cgroups();
        let mut of_pods = cgroup_memory(&self.context.cgroups, names.all());
        // Pods that ran during an upgrade use the same allocatable memory.
        let of_former = cgroup_memory(&self.context.cgroups, names.former());
        if let Some((reading, former)) = of_pods.as_mut().zip(of_former) {
            reading.available = reading
                .available
                .saturating_sub(former.total - former.available);
        }
        current.extend(of_pods.map(|reading| (Signal::AllocatableMemoryAvailable, reading)));
        self.watch(&current, now);
        self.collect_images(&current, now).await?;
        self.check_limits().await?;
        let Some((threshold, available)) = self.due(&current, now) else {
            return Ok(());
        };
        if threshold.signal.resource() == Resource::Disk
            && self.images.free(&self.context, u64::MAX).await? > 0
        {
            // The next check shows whether that was enough.
            return Ok(());
        }
        if self.is_evicting(now) {
            return Ok(());
        }
        self.evict_for(&threshold, available).await
    }

    /// Records which thresholds are met.
    fn watch(&mut self, readings: &Readings, now: Instant) {
        for (index, threshold) in self.thresholds.iter().enumerate() {
            if threshold.is_met(readings).is_some() {
                self.met_since.entry(index).or_insert(now);
            } else {
                self.met_since.remove(&index);
            }
        }
        let met = self
            .met_since
            .keys()
            .filter_map(|index| self.thresholds.get(*index));
        let met = met.map(|threshold| threshold.signal.resource());
        let Context {
            pressures,
            recorder,
            options,
            ..
        } = &*self.context;
        let before = EVENTS.map(|(resource, ..)| pressures.has(resource));
        pressures.update(met, now, self.options().pressure_transition);
        for ((resource, began, ended), had) in EVENTS.into_iter().zip(before) {
            if pressures.has(resource) != had {
                let name = &options.node_name;
                let reason = if had { ended } else { began };
                recorder.node(name, reason, format!("Node {name} status is now: {reason}"));
            }
        }
    }

    /// A threshold met for its whole grace period, hard ones first, and the available amount.
    fn due(&self, readings: &Readings, now: Instant) -> Option<(Threshold, u64)> {
        let met = self.met_since.iter().filter_map(|(index, since)| {
            let threshold = *self.thresholds.get(*index)?;
            let is_over = now.duration_since(*since) >= threshold.grace;
            is_over.then_some((threshold, threshold.is_met(readings)?))
        });
        met.min_by_key(|(threshold, _)| (threshold.grace, threshold.signal))
    }

    fn is_evicting(&self, now: Instant) -> bool {
        let Some((uid, until)) = &self.evicted else {
            return false;
        };
        let runs = |pod: &Arc<Pod>| {
            let phase = pod
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref());
            pod.metadata.uid.as_ref() == Some(uid) && !matches!(phase, Some("Failed" | "Succeeded"))
        };
        now < *until && self.pods.pods().iter().any(runs)
    }

    /// Removes unused images when they fill the disk, long before it is full.
    async fn collect_images(
        &mut self,
        readings: &Readings,
        now: Instant,
    ) -> Result<(), skep_cri::Error> {
        if self
            .images_at
            .is_some_and(|at| now.duration_since(at) < IMAGE_PERIOD)
        {
            return Ok(());
        }
        self.images_at = Some(now);
        let Some(disk) = readings.get(&Signal::DiskAvailable) else {
            return Ok(());
        };
        let above = |percent: u8| {
            let free = u128::from(disk.total) * u128::from(100 - percent.min(100)) / 100;
            u64::try_from(free)
                .unwrap_or(u64::MAX)
                .saturating_sub(disk.available)
        };
        if above(self.options().image_gc_high_percent) == 0 {
            // Records which images are in use, and removes those that are too old.
            return self.images.free(&self.context, 0).await.map(drop);
        }
        let wanted = above(self.options().image_gc_low_percent);
        let freed = self.images.free(&self.context, wanted).await?;
        if freed < wanted {
            let name = &self.context.options.node_name;
            let text = format!(
                "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found \
                 {freed} bytes eligible to free."
            );
            self.context
                .recorder
                .node_warning(name, "FreeDiskSpaceFailed", text);
        }
        Ok(())
    }

    /// Evicts pods that exceed their ephemeral storage limits.
    async fn check_limits(&self) -> Result<(), skep_cri::Error> {
        let mut limited = self.pods.unevicted_pods();
        limited.retain(|pod| limits::has_limits(pod));
        if limited.is_empty() {
            return Ok(());
        }
        for usage in stats::usages(&self.context, limited, true).await? {
            let on_disk = limits::OnDisk {
                pod: usage.disk,
                containers: usage
                    .containers
                    .iter()
                    .map(|container| (container.name.clone(), container.disk))
                    .collect(),
                volumes: usage.volumes.iter().cloned().collect(),
            };
            if let Some((signal, message)) = limits::excess(&usage.pod, &on_disk) {
                stats::count_eviction(signal);
                self.pods.evict(
                    &usage.pod,
                    Eviction {
                        reason: "Evicted",
                        message,
                        grace_s: 0,
                    },
                );
            }
        }
        Ok(())
    }

    async fn evict_for(
        &mut self,
        threshold: &Threshold,
        available: u64,
    ) -> Result<(), skep_cri::Error> {
        let resource = threshold.signal.resource();
        let text = format!("Attempting to reclaim {}", threshold.signal.resource_name());
        self.context.recorder.node_warning(
            &self.context.options.node_name,
            "EvictionThresholdMet",
            text,
        );
        let usages = stats::usages(
            &self.context,
            self.pods.unevicted_pods(),
            resource == Resource::Disk,
        )
        .await?;
        let candidates = usages
            .into_iter()
            .map(|usage| candidate(usage, threshold.signal))
            .collect();
        let Some(evicted) = first(candidates) else {
            tracing::warn!(
                signal = %threshold.signal,
                "eviction threshold met, but no pod can be evicted"
            );
            return Ok(());
        };
        let message = message(threshold, available, &evicted);
        let uid = evicted.pod.metadata.uid.clone().unwrap_or_default();
        // A hard threshold gives no grace period.
        let grace_s = if threshold.grace.is_zero() {
            0
        } else {
            self.options().pod_grace_max_s
        };
        stats::count_eviction(&threshold.signal.to_string());
        self.pods.evict(
            &evicted.pod,
            Eviction {
                reason: "Evicted",
                message,
                grace_s: grace_s.into(),
            },
        );
        self.evicted = Some((
            uid,
            Instant::now()
                .plus(skep_clock::seconds(grace_s))
                .plus(END_MAX),
        ));
        Ok(())
    }
}

fn candidate(usage: PodUsage, signal: Signal) -> Candidate {
    let spec = usage.pod.spec.clone().unwrap_or_default();
    let requested = |name: &str, resource: &str| {
        let container = spec
            .containers
            .iter()
            .find(|container| container.name == name);
        let request =
            container.and_then(|it| it.resources.as_ref()?.requests.as_ref()?.get(resource));
        request
            .and_then(quantity::whole)
            .and_then(|bytes| u64::try_from(bytes).ok())
            .unwrap_or(0)
    };
    let containers = usage.containers.iter().map(|container| {
        let share = match signal {
            Signal::MemoryAvailable | Signal::AllocatableMemoryAvailable => Share {
                used: container.memory,
                requested: requested(&container.name, "memory"),
            },
            Signal::DiskAvailable => Share {
                used: container.disk,
                requested: requested(&container.name, "ephemeral-storage"),
            },
            Signal::InodesFree | Signal::PidAvailable => Share::default(),
        };
        (container.name.clone(), share)
    });
    let containers: Vec<_> = containers.collect();
    let share = match signal {
        Signal::MemoryAvailable | Signal::AllocatableMemoryAvailable => {
            let requested = u64::try_from(pod_requests(&spec).memory).unwrap_or(0);
            Share {
                used: usage.memory,
                requested,
            }
        }
        Signal::DiskAvailable => Share {
            used: usage.disk,
            requested: containers
                .iter()
                .map(|(_, share)| share.requested)
                .fold(0, u64::saturating_add),
        },
        Signal::InodesFree => Share {
            used: usage.inodes,
            requested: 0,
        },
        Signal::PidAvailable => Share {
            used: usage.processes,
            requested: 0,
        },
    };
    Candidate {
        pod: usage.pod,
        share,
        containers,
    }
}
