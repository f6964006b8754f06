//! `/metrics/cadvisor`: container stats, with the names and labels of cAdvisor.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skep_cri::v1;
use skep_telemetry::{Sample, labels, write_metric};

use super::cgroup::{CgroupStats, Io, Packets};
use super::{Measured, measure, number};
use crate::context::SharedContext;
use crate::node::machine_usage;

/// The stats of one cgroup: a container, a pod, or the machine.
struct Row {
    labels: String,
    cpu_ns: Option<u64>,
    memory: Memory,
    cgroup: CgroupStats,
    disk_bytes: Option<u64>,
    started_s: Option<i64>,
}

#[derive(Clone, Copy, Default)]
struct Memory {
    usage: Option<u64>,
    working_set: Option<u64>,
    rss: Option<u64>,
}

impl Memory {
    fn of(usage: Option<&v1::MemoryUsage>) -> Self {
        let Some(usage) = usage else {
            return Self::default();
        };
        let [usage, working_set, rss] =
            [usage.usage_bytes, usage.working_set_bytes, usage.rss_bytes].map(number);
        Self {
            usage,
            working_set,
            rss,
        }
    }
}

/// The metrics of all containers, of their pods, and of the machine.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn cadvisor_metrics(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
) -> Result<String, skep_cri::Error> {
    let measured = measure(context, pods).await?;
    let context = context.clone();
    Ok(
        tokio::task::spawn_blocking(move || encode(&context, &measured))
            .await
            .unwrap_or_default(),
    )
}

fn encode(context: &SharedContext, measured: &[Measured]) -> String {
    let machine = machine_usage();
    let memory = Memory {
        usage: Some(machine.used_bytes),
        working_set: Some(machine.working_set_bytes),
        rss: None,
    };
    let started_s = machine.started.map(|at| at.as_second());
    let root = labels_of("/", "", "", "", "", "");
    let cgroup = CgroupStats::read(&context.cgroups, "/");
    let machine_row = Row {
        labels: root,
        cpu_ns: Some(machine.cpu_ns),
        memory,
        cgroup,
        disk_bytes: None,
        started_s,
    };
    let mut rows = vec![machine_row];
    for pod in measured {
        add_pod(context, pod, &mut rows);
    }
    let mut text = String::new();
    write_rows(&mut text, &rows);
    write_io(&mut text, &rows);
    write_network(&mut text, context, measured);
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    write_metric(
        &mut text,
        "machine_cpu_cores",
        "gauge",
        "Number of logical CPUs",
        [Sample::new("", cores as f64)],
    );
    let memory = [Sample::new("", machine.memory_bytes as f64)];
    write_metric(
        &mut text,
        "machine_memory_bytes",
        "gauge",
        "Installed memory in bytes",
        memory,
    );
    text
}

fn labels_of(
    id: &str,
    namespace: &str,
    pod: &str,
    container: &str,
    image: &str,
    name: &str,
) -> String {
    let all = [
        ("container", container),
        ("id", id),
        ("image", image),
        ("name", name),
        ("namespace", namespace),
    ];
    labels(all.into_iter().chain([("pod", pod)]))
}

fn add_pod(context: &SharedContext, pod: &Measured, rows: &mut Vec<Row>) {
    let namespace = pod.key.namespace.as_str();
    let name = pod.key.name.as_str();
    let parent = context.pod_cgroup(&pod.key.uid);
    rows.push(Row {
        labels: labels_of(&parent, namespace, name, "", "", ""),
        cpu_ns: pod
            .stats
            .cpu
            .as_ref()
            .and_then(|cpu| number(cpu.usage_core_nano_seconds)),
        memory: Memory::of(pod.stats.memory.as_ref()),
        cgroup: CgroupStats::read(&context.cgroups, &parent),
        disk_bytes: None,
        started_s: pod
            .pod
            .status
            .as_ref()
            .and_then(|status| Some(status.start_time.as_ref()?.0.as_second())),
    });
    for (container, stats) in pod.containers() {
        let id = stats
            .attributes
            .as_ref()
            .map(|attributes| attributes.id.as_str())
            .unwrap_or_default();
        let cgroup = crate::pod::container_cgroup(&parent, id);
        rows.push(Row {
            labels: labels_of(
                &cgroup,
                namespace,
                name,
                container,
                pod.image(container),
                id,
            ),
            cpu_ns: stats
                .cpu
                .as_ref()
                .and_then(|cpu| number(cpu.usage_core_nano_seconds)),
            memory: Memory::of(stats.memory.as_ref()),
            cgroup: CgroupStats::read(&context.cgroups, &cgroup),
            disk_bytes: stats
                .writable_layer
                .as_ref()
                .and_then(|layer| number(layer.used_bytes)),
            started_s: pod.started(container).map(|at| at.as_second()),
        });
    }
}

fn write_rows(text: &mut String, rows: &[Row]) {
    let cpu = rows.iter().filter_map(|row| {
        Some(Sample::new(
            format!("{},cpu=\"total\"", row.labels),
            row.cpu_ns? as f64 / 1e9,
        ))
    });
    write_metric(
        text,
        "container_cpu_usage_seconds_total",
        "counter",
        "CPU time",
        cpu,
    );
    let mut metric = |name: &str, kind: &str, help: &str, value: &dyn Fn(&Row) -> Option<f64>| {
        let samples = rows
            .iter()
            .filter_map(|row| Some(Sample::new(row.labels.as_str(), value(row)?)));
        write_metric(text, name, kind, help, samples);
    };
    let bytes = |value: Option<u64>| value.map(|bytes| bytes as f64);
    let help = "Number of elapsed CPU limit enforcement periods";
    metric("container_cpu_cfs_periods_total", "counter", help, &|row| {
        Some(row.cgroup.throttling?.periods as f64)
    });
    let help = "Number of throttled periods";
    metric(
        "container_cpu_cfs_throttled_periods_total",
        "counter",
        help,
        &|row| Some(row.cgroup.throttling?.throttled_periods as f64),
    );
    let help = "Total throttled time in seconds";
    metric(
        "container_cpu_cfs_throttled_seconds_total",
        "counter",
        help,
        &|row| Some(row.cgroup.throttling?.throttled_s),
    );
    metric(
        "container_memory_usage_bytes",
        "gauge",
        "Memory usage, including cache",
        &|row| bytes(row.memory.usage),
    );
    let help = "Working set in bytes";
    metric(
        "container_memory_working_set_bytes",
        "gauge",
        help,
        &|row| bytes(row.memory.working_set),
    );
    metric(
        "container_memory_rss",
        "gauge",
        "Anonymous memory, in bytes",
        &|row| bytes(row.memory.rss),
    );
    metric(
        "container_memory_cache",
        "gauge",
        "Page cache, in bytes",
        &|row| bytes(row.cgroup.cache_bytes),
    );
    metric(
        "container_memory_swap",
        "gauge",
        "Swap usage, in bytes",
        &|row| bytes(row.cgroup.swap_bytes),
    );
    metric(
        "container_fs_usage_bytes",
        "gauge",
        "Writable layer size in bytes",
        &|row| bytes(row.disk_bytes),
    );
    let help = "Start time in Unix seconds";
    metric("container_start_time_seconds", "gauge", help, &|row| {
        Some(row.started_s? as f64)
    });
}

fn write_io(text: &mut String, rows: &[Row]) {
    let mut metric = |name: &str, help: &str, value: fn(&Io) -> u64| {
        let samples = rows.iter().flat_map(|row| {
            row.cgroup.io.iter().map(move |(device, io)| {
                Sample::new(
                    format!("{},{}", row.labels, labels([("device", device.as_str())])),
                    value(io) as f64,
                )
            })
        });
        write_metric(text, name, "counter", help, samples);
    };
    metric(
        "container_fs_reads_total",
        "Reads from a block device",
        |io| io.reads,
    );
    metric(
        "container_fs_reads_bytes_total",
        "Bytes read from a block device",
        |io| io.read_bytes,
    );
    metric(
        "container_fs_writes_total",
        "Writes to a block device",
        |io| io.writes,
    );
    metric(
        "container_fs_writes_bytes_total",
        "Bytes written to a block device",
        |io| io.written_bytes,
    );
}

/// Pods have a network, containers do not.
fn write_network(text: &mut String, context: &SharedContext, measured: &[Measured]) {
    let interfaces: Vec<_> = measured
        .iter()
        .filter_map(|pod| {
            let interface = pod.stats.network.as_ref()?.default_interface.as_ref()?;
            let id = context.pod_cgroup(&pod.key.uid);
            let labels = labels_of(&id, &pod.key.namespace, &pod.key.name, "", "", "");
            let sandbox = crate::pod::container_cgroup(&id, &pod.sandbox_id);
            let packets = Packets::read(&context.cgroups, &sandbox, &interface.name);
            Some((
                format!(
                    "{labels},{}",
                    skep_telemetry::labels([("interface", interface.name.as_str())])
                ),
                interface,
                packets,
            ))
        })
        .collect();
    let mut metric =
        |name: &str, help: &str, value: &dyn Fn(&v1::NetworkInterfaceUsage) -> Option<u64>| {
            let samples = interfaces.iter().filter_map(|(labels, interface, _)| {
                Some(Sample::new(labels.as_str(), value(interface)? as f64))
            });
            write_metric(text, name, "counter", help, samples);
        };
    metric(
        "container_network_receive_bytes_total",
        "Received bytes",
        &|interface| number(interface.rx_bytes),
    );
    metric(
        "container_network_receive_errors_total",
        "Receive errors",
        &|interface| number(interface.rx_errors),
    );
    metric(
        "container_network_transmit_bytes_total",
        "Transmitted bytes",
        &|interface| number(interface.tx_bytes),
    );
    metric(
        "container_network_transmit_errors_total",
        "Transmit errors",
        &|interface| number(interface.tx_errors),
    );
    let mut metric = |name: &str, help: &str, value: fn(Packets) -> u64| {
        let samples = interfaces.iter().filter_map(|(labels, _, packets)| {
            Some(Sample::new(labels.as_str(), value((*packets)?) as f64))
        });
        write_metric(text, name, "counter", help, samples);
    };
    metric(
        "container_network_receive_packets_total",
        "Received packets",
        |packets| packets.received,
    );
    metric(
        "container_network_receive_packets_dropped_total",
        "Packets dropped on receipt",
        |it| it.receive_drops,
    );
    metric(
        "container_network_transmit_packets_total",
        "Transmitted packets",
        |packets| packets.transmitted,
    );
    metric(
        "container_network_transmit_packets_dropped_total",
        "Packets dropped when sent",
        |it| it.transmit_drops,
    );
}
