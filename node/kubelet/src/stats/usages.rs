//! Pod resource usage, for eviction. It comes from the runtime, because the cached sizes of layers
//! would delay evictions.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{OptionFuture, join_all};
use k8s_openapi::api::core::v1::Pod;
use skep_cri::v1;

use crate::context::SharedContext;
use crate::pod::PodKey;
use crate::volume;

/// The usage of a running pod. Unknown values are zero.
pub(crate) struct PodUsage {
    pub(crate) pod: Arc<Pod>,
    pub(crate) memory: u64,
    pub(crate) processes: u64,
    /// Bytes and inodes on the node's disk.
    pub(crate) disk: u64,
    pub(crate) inodes: u64,
    pub(crate) containers: Vec<ContainerUsage>,
    /// The bytes in each volume that is on the node's disk, by its name.
    pub(crate) volumes: Vec<(String, u64)>,
}

pub(crate) struct ContainerUsage {
    pub(crate) name: String,
    pub(crate) memory: u64,
    /// The writable layer and the logs.
    pub(crate) disk: u64,
}

/// A pod with a running sandbox, and its stats from the runtime.
struct Measured {
    pod: Arc<Pod>,
    key: PodKey,
    stats: v1::LinuxPodSandboxStats,
}

impl Measured {
    /// The containers that run, by name.
    fn containers(&self) -> BTreeMap<&str, &v1::ContainerStats> {
        let all = self.stats.containers.iter();
        all.filter_map(|stats| {
            Some((
                stats.attributes.as_ref()?.metadata.as_ref()?.name.as_str(),
                stats,
            ))
        })
        .collect()
    }
}

/// The usage of all pods. Disk usage is only measured on request, since it walks the files.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn usages(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
    with_disk: bool,
) -> Result<Vec<PodUsage>, skep_cri::Error> {
    let measured = measure(context, pods).await?;
    Ok(join_all(measured.iter().map(|it| usage(context, it, with_disk))).await)
}

async fn measure(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
) -> Result<Vec<Measured>, skep_cri::Error> {
    let state = Some(v1::PodSandboxStateValue {
        state: v1::PodSandboxState::SandboxReady as i32,
    });
    let filter = Some(v1::PodSandboxFilter {
        state,
        ..v1::PodSandboxFilter::default()
    });
    let sandboxes = context
        .cri
        .list_pod_sandbox(v1::ListPodSandboxRequest { filter })
        .await?
        .items;
    // In a batch request, containerd 1.6.20 returns no stats if one of them has exited.
    let asked = sandboxes.into_iter().map(async |sandbox| {
        let request = v1::PodSandboxStatsRequest {
            pod_sandbox_id: sandbox.id,
        };
        let stats = context.cri.pod_sandbox_stats(request).await.ok()?.stats?;
        Some((stats.attributes?.metadata?.uid, stats.linux?))
    });
    let mut stats: BTreeMap<String, _> = join_all(asked).await.into_iter().flatten().collect();
    let measured = pods.into_iter().filter_map(|pod| {
        let key = PodKey::of(&pod);
        let stats = stats.remove(&key.uid)?;
        Some(Measured { pod, key, stats })
    });
    Ok(measured.collect())
}

async fn usage(context: &SharedContext, measured: &Measured, with_disk: bool) -> PodUsage {
    let memory = |usage: Option<&v1::MemoryUsage>| {
        usage
            .and_then(|usage| number(usage.working_set_bytes))
            .unwrap_or(0)
    };
    let volumes = if with_disk {
        volume::usage(context, &measured.pod).await
    } else {
        Vec::new()
    };
    let logs = context.options.log_dir(
        &measured.key.namespace,
        &measured.key.name,
        &measured.key.uid,
    );
    let containers = measured
        .containers()
        .into_iter()
        .map(async |(name, stats)| {
            let layer = stats
                .writable_layer
                .as_ref()
                .and_then(|layer| number(layer.used_bytes))
                .unwrap_or(0);
            let logs = OptionFuture::from(
                with_disk.then(|| volume::usage_of_files(context, logs.join(name))),
            )
            .await;
            let logs = logs
                .flatten()
                .and_then(|usage| usage.bytes.used)
                .unwrap_or(0);
            ContainerUsage {
                name: name.to_owned(),
                memory: memory(stats.memory.as_ref()),
                disk: layer + logs,
            }
        });
    let containers = join_all(containers).await;
    let ephemeral = volumes.iter().filter(|volume| volume.is_ephemeral);
    let inodes = ephemeral
        .clone()
        .filter_map(|volume| volume.usage.inodes?.used)
        .sum::<u64>();
    let layers = measured
        .stats
        .containers
        .iter()
        .filter_map(|stats| number(stats.writable_layer.as_ref()?.inodes_used));
    let volumes: Vec<(String, u64)> = ephemeral
        .map(|volume| (volume.name.clone(), volume.usage.bytes.used.unwrap_or(0)))
        .collect();
    let mounted = OptionFuture::from(
        with_disk.then(|| volume::bytes_of_mounted_files(context, &measured.key.uid)),
    )
    .await;
    let disk = containers
        .iter()
        .map(|container| container.disk)
        .chain(volumes.iter().map(|(_, bytes)| *bytes))
        .chain(mounted)
        .sum();
    PodUsage {
        pod: Arc::clone(&measured.pod),
        memory: memory(measured.stats.memory.as_ref()),
        processes: measured
            .stats
            .process
            .as_ref()
            .and_then(|usage| number(usage.process_count))
            .unwrap_or(0),
        disk,
        inodes: inodes + layers.sum::<u64>(),
        containers,
        volumes,
    }
}

fn number(value: Option<v1::UInt64Value>) -> Option<u64> {
    value.map(|it| it.value)
}
