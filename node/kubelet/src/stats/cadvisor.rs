//! `/metrics/cadvisor`: container stats, with the names and labels of cAdvisor.

use std::fs;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skep_cri::{Cgroups, v1};
use skep_telemetry::{Sample, labels, write_metric};

use super::{Measured, measure, number};
use crate::context::SharedContext;
use crate::node::machine_usage;

/// The stats of one cgroup: a container, a pod, or the machine.
struct Row {
    labels: String,
    cpu_ns: Option<u64>,
    memory: Memory,
    throttling: Option<Throttling>,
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
        let Some(usage) = usage else { return Self::default() };
        let [usage, working_set, rss] = [usage.usage_bytes, usage.working_set_bytes, usage.rss_bytes].map(number);
        Self { usage, working_set, rss }
    }
}

/// CPU throttling stats.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Throttling {
    periods: u64,
    throttled_periods: u64,
    throttled_s: f64,
}

impl Throttling {
    fn read(cgroups: &Cgroups, cgroup: &str) -> Option<Self> {
        let mut texts = cgroups
            .hierarchies()
            .iter()
            .filter_map(|hierarchy| fs::read_to_string(hierarchy.dir(cgroup).join("cpu.stat")).ok());
        texts.find_map(|text| Self::parse(&text))
    }

    /// Parses `cpu.stat` of either version of cgroups. `None` without a limit.
    fn parse(text: &str) -> Option<Self> {
        let value = |name: &str| -> Option<u64> {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
        };
        let periods = value("nr_periods").filter(|periods| *periods > 0)?;
        let throttled_ns = value("throttled_time").or_else(|| Some(value("throttled_usec")? * 1_000));
        let throttled_s = throttled_ns.unwrap_or(0) as f64 / 1e9;
        Some(Self { periods, throttled_periods: value("nr_throttled").unwrap_or(0), throttled_s })
    }
}

/// The metrics of all containers, of their pods, and of the machine.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn cadvisor_metrics(context: &SharedContext, pods: Vec<Arc<Pod>>) -> Result<String, skep_cri::Error> {
    let measured = measure(context, pods).await?;
    let machine = machine_usage();
    let memory = Memory { usage: Some(machine.used_bytes), working_set: Some(machine.working_set_bytes), rss: None };
    let started_s = machine.started.map(|at| at.as_second());
    let root = labels_of("/", "", "", "", "", "");
    let machine_row =
        Row { labels: root, cpu_ns: Some(machine.cpu_ns), memory, throttling: None, disk_bytes: None, started_s };
    let mut rows = vec![machine_row];
    for pod in &measured {
        add_pod(context, pod, &mut rows);
    }
    let mut text = String::new();
    write_rows(&mut text, &rows);
    write_network(&mut text, context, &measured);
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    write_metric(&mut text, "machine_cpu_cores", "gauge", "Number of logical CPUs", [Sample::new("", cores as f64)]);
    let memory = [Sample::new("", machine.memory_bytes as f64)];
    write_metric(&mut text, "machine_memory_bytes", "gauge", "Installed memory in bytes", memory);
    Ok(text)
}

fn labels_of(id: &str, namespace: &str, pod: &str, container: &str, image: &str, name: &str) -> String {
    let all = [("container", container), ("id", id), ("image", image), ("name", name), ("namespace", namespace)];
    labels(all.into_iter().chain([("pod", pod)]))
}

fn add_pod(context: &SharedContext, pod: &Measured, rows: &mut Vec<Row>) {
    let (namespace, name) = (pod.key.namespace.as_str(), pod.key.name.as_str());
    let parent = context.options.pod_cgroup(&pod.key.uid);
    rows.push(Row {
        labels: labels_of(&parent, namespace, name, "", "", ""),
        cpu_ns: pod.stats.cpu.as_ref().and_then(|cpu| number(cpu.usage_core_nano_seconds)),
        memory: Memory::of(pod.stats.memory.as_ref()),
        throttling: Throttling::read(&context.cgroups, &parent),
        disk_bytes: None,
        started_s: pod.pod.status.as_ref().and_then(|status| Some(status.start_time.as_ref()?.0.as_second())),
    });
    for (container, stats) in pod.containers() {
        let id = stats.attributes.as_ref().map(|attributes| attributes.id.as_str()).unwrap_or_default();
        let cgroup = crate::pod::container_cgroup(&parent, id);
        rows.push(Row {
            labels: labels_of(&cgroup, namespace, name, container, pod.image(container), id),
            cpu_ns: stats.cpu.as_ref().and_then(|cpu| number(cpu.usage_core_nano_seconds)),
            memory: Memory::of(stats.memory.as_ref()),
            throttling: Throttling::read(&context.cgroups, &cgroup),
            disk_bytes: stats.writable_layer.as_ref().and_then(|layer| number(layer.used_bytes)),
            started_s: pod.started(container).map(|at| at.as_second()),
        });
    }
}

fn write_rows(text: &mut String, rows: &[Row]) {
    let mut metric = |name: &str, kind: &str, help: &str, value: &dyn Fn(&Row) -> Option<f64>| {
        let samples = rows.iter().filter_map(|row| Some(Sample::new(row.labels.as_str(), value(row)?)));
        write_metric(text, name, kind, help, samples);
    };
    let bytes = |value: Option<u64>| value.map(|bytes| bytes as f64);
    metric("container_cpu_usage_seconds_total", "counter", "CPU time", &|row| Some(row.cpu_ns? as f64 / 1e9));
    let help = "Number of elapsed CPU limit enforcement periods";
    metric("container_cpu_cfs_periods_total", "counter", help, &|row| Some(row.throttling?.periods as f64));
    let help = "Number of throttled periods";
    metric("container_cpu_cfs_throttled_periods_total", "counter", help, &|row| {
        Some(row.throttling?.throttled_periods as f64)
    });
    let help = "Total throttled time in seconds";
    metric("container_cpu_cfs_throttled_seconds_total", "counter", help, &|row| Some(row.throttling?.throttled_s));
    metric("container_memory_usage_bytes", "gauge", "Memory usage, including cache", &|row| bytes(row.memory.usage));
    let help = "Working set in bytes";
    metric("container_memory_working_set_bytes", "gauge", help, &|row| bytes(row.memory.working_set));
    metric("container_memory_rss", "gauge", "Anonymous memory, in bytes", &|row| bytes(row.memory.rss));
    metric("container_fs_usage_bytes", "gauge", "Writable layer size in bytes", &|row| bytes(row.disk_bytes));
    let help = "Start time in Unix seconds";
    metric("container_start_time_seconds", "gauge", help, &|row| Some(row.started_s? as f64));
}

/// Pods have a network, containers do not.
fn write_network(text: &mut String, context: &SharedContext, measured: &[Measured]) {
    let links: Vec<_> = measured
        .iter()
        .filter_map(|pod| {
            let link = pod.stats.network.as_ref()?.default_interface.as_ref()?;
            let id = context.options.pod_cgroup(&pod.key.uid);
            let labels = labels_of(&id, &pod.key.namespace, &pod.key.name, "", "", "");
            Some((format!("{labels},{}", skep_telemetry::labels([("interface", link.name.as_str())])), link))
        })
        .collect();
    let mut metric = |name: &str, help: &str, value: &dyn Fn(&v1::NetworkInterfaceUsage) -> Option<u64>| {
        let samples = links.iter().filter_map(|(labels, link)| Some(Sample::new(labels.as_str(), value(link)? as f64)));
        write_metric(text, name, "counter", help, samples);
    };
    metric("container_network_receive_bytes_total", "Received bytes", &|link| number(link.rx_bytes));
    metric("container_network_receive_errors_total", "Receive errors", &|link| number(link.rx_errors));
    metric("container_network_transmit_bytes_total", "Transmitted bytes", &|link| number(link.tx_bytes));
    metric("container_network_transmit_errors_total", "Transmit errors", &|link| number(link.tx_errors));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_is_read_from_both_versions_of_cgroups() {
        let expected = Throttling { periods: 10, throttled_periods: 4, throttled_s: 1.5 };
        let first = "nr_periods 10\nnr_throttled 4\nthrottled_time 1500000000\n";
        let second = "usage_usec 7\nnr_periods 10\nnr_throttled 4\nthrottled_usec 1500000\n";
        assert_eq!([first, second].map(Throttling::parse), [Some(expected); 2]);
        assert_eq!(Throttling::parse("nr_periods 0\nnr_throttled 0\n"), None);
    }
}
