//! `/metrics/resource`: CPU, memory and swap, which metrics-server reads.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skep_telemetry::{Sample, labels, write_metric};

use super::Detail;
use super::snapshot::{Cgroup, Snapshot};
use crate::context::SharedContext;

/// Each of these exists for containers, pods and the node, with that word before its name.
const FAMILIES: [(&str, &str, &str, fn(&Cgroup) -> Option<f64>); 3] = [
    ("cpu_usage_seconds_total", "counter", "CPU time", |it| {
        Some(it.stats.cpu?.total_ns as f64 / 1e9)
    }),
    ("memory_working_set_bytes", "gauge", "Working set", |it| {
        Some(it.stats.memory?.working_set() as f64)
    }),
    ("swap_usage_bytes", "gauge", "Swap usage", |it| {
        Some(it.stats.memory?.swap as f64)
    }),
];

pub(crate) async fn resource_metrics(context: &SharedContext, pods: Vec<Arc<Pod>>) -> String {
    encode(&Snapshot::take(context, pods, Detail::Memory).await)
}

fn encode(snapshot: &Snapshot) -> String {
    let mut containers = Vec::new();
    let mut pods = Vec::new();
    for pod in snapshot.pods.iter().filter(|it| !it.containers.is_empty()) {
        let key = &pod.key;
        let of_pod = labels([("namespace", &*key.namespace), ("pod", &key.name)]);
        for container in &pod.containers {
            let own = labels([("container", container.name.as_str())]);
            containers.push((format!("{own},{of_pod}"), &container.cgroup));
        }
        pods.push((of_pod, &pod.cgroup));
    }
    let node = vec![(String::new(), &snapshot.root)];

    let at_ms = Some(snapshot.at.as_millisecond());
    let samples = |rows: &[(String, &Cgroup)], value: fn(&Cgroup) -> Option<f64>| {
        let samples = rows.iter().filter_map(|(labels, cgroup)| {
            Some(Sample {
                labels: labels.clone(),
                value: value(cgroup)?,
                at_ms,
            })
        });
        samples.collect::<Vec<_>>()
    };
    let mut text = String::new();
    for (prefix, rows) in [("container", &containers), ("node", &node), ("pod", &pods)] {
        for (name, kind, help, value) in FAMILIES {
            let name = format!("{prefix}_{name}");
            write_metric(&mut text, &name, kind, help, samples(rows, value));
        }
    }

    let mut gauge = |name, help, samples| write_metric(&mut text, name, "gauge", help, samples);
    let limits = samples(&containers, |it| Some(it.stats.memory?.swap_limit? as f64));
    gauge("container_swap_limit_bytes", "Swap limit", limits);
    let starts = containers
        .iter()
        .map(|(labels, cgroup)| Sample::new(labels, cgroup.created.as_millisecond() as f64 / 1e3));
    let help = "Start time in Unix seconds";
    gauge("container_start_time_seconds", help, starts.collect());
    let help = "1 if collecting stats failed, else 0";
    let failed = f64::from(snapshot.root.stats.cpu.is_none());
    gauge("resource_scrape_error", help, vec![Sample::new("", failed)]);
    text
}
