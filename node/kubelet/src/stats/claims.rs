//! The metrics of PersistentVolumeClaim volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use skep_telemetry::{Sample, labels, write_metric};

use crate::context::SharedContext;
use crate::volume::{self, Usage};

pub(super) async fn volume_metrics(context: &SharedContext, mut pods: Vec<Arc<Pod>>) -> String {
    pods.retain(|pod| {
        let mut volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|it| it.persistent_volume_claim.is_some() || it.ephemeral.is_some())
    });
    let volumes = join_all(pods.iter().map(|pod| volume::usage(context, pod))).await;
    // Several pods can use a claim.
    let mut claims = BTreeMap::new();
    for (pod, volumes) in pods.iter().zip(volumes) {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        for (claim, usage) in volumes
            .into_iter()
            .filter_map(|volume| Some((volume.claim?, volume.usage)))
        {
            claims.insert(
                labels([
                    ("namespace", namespace),
                    ("persistentvolumeclaim", claim.as_str()),
                ]),
                usage,
            );
        }
    }
    let mut text = String::new();
    let mut metric = |name: &str, help: &str, of: fn(&Usage) -> Option<u64>| {
        let samples = claims
            .iter()
            .filter_map(|(labels, usage)| Some(Sample::new(labels.as_str(), of(usage)? as f64)));
        write_metric(
            &mut text,
            &format!("kubelet_volume_stats_{name}"),
            "gauge",
            help,
            samples,
        );
    };
    metric(
        "available_bytes",
        "Free space of a claim's volume",
        |usage| usage.bytes.available,
    );
    metric("capacity_bytes", "Size of a claim's volume", |usage| {
        Some(usage.bytes.total)
    });
    metric("inodes", "Inodes of a claim's volume", |usage| {
        Some(usage.inodes?.total)
    });
    metric("inodes_free", "Free inodes of a claim's volume", |usage| {
        usage.inodes?.available
    });
    metric("inodes_used", "Used inodes of a claim's volume", |usage| {
        usage.inodes?.used
    });
    metric("used_bytes", "Used space of a claim's volume", |usage| {
        usage.bytes.used
    });
    text
}
