//! The metrics of upstream's volume manager and operation executor.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use skep_telemetry::{Buckets, Component, Histograms, Sample, labels, write_metric};

use super::claim::Source;
use super::plugin::{PLUGINS, VolumePlugin};
use super::{Error, index};
use crate::context::Context;

static OPERATIONS: LazyLock<Histograms> = LazyLock::new(|| {
    let buckets = Buckets::of([
        0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0,
    ]);
    let help = "Duration of mounts and unmounts";
    Component::Node
        .registry()
        .histograms("storage_operation_duration_seconds", help, buckets)
});

/// Records how long an operation takes, and whether it fails.
pub(super) async fn timed(
    plugin: &dyn VolumePlugin,
    operation: &'static str,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let began = Instant::now();
    let done = work.await;
    let labels = vec![
        ("volume_plugin", qualified(plugin)),
        ("operation_name", operation.to_owned()),
        (
            "status",
            if done.is_ok() {
                "success"
            } else {
                "fail-unknown"
            }
            .to_owned(),
        ),
        ("migrated", "false".to_owned()),
    ];
    OPERATIONS
        .get_or_create(&labels)
        .observe(began.elapsed().as_secs_f64());
    done
}

/// Writes how many volumes the pods need, and how many of them are mounted. Blocks on the disk.
pub(crate) fn write_volume_counts(text: &mut String, context: &Context, pods: &[Arc<Pod>]) {
    let mut counts: BTreeMap<String, [u32; 2]> = BTreeMap::new();
    for pod in pods {
        let status = pod.status.as_ref();
        if matches!(
            status.and_then(|status| status.phase.as_deref()),
            Some("Failed" | "Succeeded")
        ) {
            continue;
        }
        // A record also exists after a failed mount. The sandbox is created after all mounts.
        let mut conditions = status
            .into_iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let has_sandbox =
            conditions.any(|it| it.type_ == "PodReadyToStartContainers" && it.status == "True");
        let pod_dir = context
            .options
            .pod_dir(pod.metadata.uid.as_deref().unwrap_or_default());
        for volume in pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
        {
            let recorded = index::find(&pod_dir, &volume.name).map(|(plugin, _)| plugin);
            let source = Source {
                volume,
                claim: None,
                persistent: None,
            };
            let plugin = recorded.or_else(|| {
                PLUGINS
                    .iter()
                    .copied()
                    .find(|plugin| plugin.supports(&source))
            });
            let [desired, actual] = counts
                .entry(plugin.map_or_else(|| "N/A".to_owned(), qualified))
                .or_default();
            *desired += 1;
            *actual += u32::from(has_sandbox && recorded.is_some());
        }
    }
    let samples = counts.iter().flat_map(|(plugin, counts)| {
        ["desired_state_of_world", "actual_state_of_world"]
            .into_iter()
            .zip(*counts)
            .map(move |(state, count)| {
                Sample::new(
                    labels([("plugin_name", plugin.as_str()), ("state", state)]),
                    count.into(),
                )
            })
    });
    write_metric(
        text,
        "volume_manager_total_volumes",
        "gauge",
        "Volumes that pods need, and mounted ones",
        samples,
    );
}

/// A CSI driver's name is left out, because a pod can name any driver.
fn qualified(plugin: &dyn VolumePlugin) -> String {
    format!("kubernetes.io/{}", plugin.name())
}
