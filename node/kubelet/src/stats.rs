//! Node, pod and volume stats: the Summary API, and the same values as metrics.

mod cadvisor;
mod cgroup;
mod kubelet;
mod usages;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{join_all, join3};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use skep_cri::v1;
use skep_telemetry::{Sample, labels, write_metric};

pub(crate) use self::cadvisor::cadvisor_metrics;
pub(crate) use self::kubelet::{
    count_eviction, count_termination, kubelet_metrics, observe_pod_start, observe_pod_sync,
    observe_relist, time_cgroup,
};
pub(crate) use self::usages::{PodUsage, usages};

use crate::context::SharedContext;
use crate::node::machine_usage;
use crate::pod::PodKey;
use crate::volume::{self, Amounts, Usage, VolumeUsage};

/// A pod with a running sandbox, and its stats from the runtime.
struct Measured {
    pod: Arc<Pod>,
    key: PodKey,
    sandbox_id: String,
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

    /// The pod's ephemeral storage usage: writable layers, logs and volumes.
    fn ephemeral_storage(
        &self,
        disk: Usage,
        volumes: &[VolumeUsage],
        logs: Option<Usage>,
        mounted: u64,
    ) -> Usage {
        let layers = self
            .stats
            .containers
            .iter()
            .filter_map(|stats| stats.writable_layer.as_ref());
        let layers = layers.map(|layer| (number(layer.used_bytes), number(layer.inodes_used)));
        let volumes = volumes
            .iter()
            .filter(|volume| volume.is_ephemeral)
            .map(|volume| volume.usage);
        let files = volumes.chain(logs).map(|usage| {
            (
                usage.bytes.used,
                usage.inodes.and_then(|inodes| inodes.used),
            )
        });
        let (bytes, inodes) =
            layers
                .chain(files)
                .fold((mounted, 0), |(all_bytes, all_inodes), (bytes, inodes)| {
                    (
                        all_bytes + bytes.unwrap_or(0),
                        all_inodes + inodes.unwrap_or(0),
                    )
                });
        Usage {
            bytes: Amounts {
                used: Some(bytes),
                ..disk.bytes
            },
            inodes: disk.inodes.map(|amounts| Amounts {
                used: Some(inodes),
                ..amounts
            }),
        }
    }

    fn status(&self, container: &str) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let mut all = status
            .container_statuses
            .iter()
            .chain(&status.init_container_statuses)
            .flatten();
        all.find(|status| status.name == container)
    }

    fn started(&self, container: &str) -> Option<Timestamp> {
        Some(
            self.status(container)?
                .state
                .as_ref()?
                .running
                .as_ref()?
                .started_at
                .as_ref()?
                .0,
        )
    }

    fn image(&self, container: &str) -> &str {
        self.status(container).map_or("", |status| &status.image)
    }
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
            pod_sandbox_id: sandbox.id.clone(),
        };
        let stats = context.cri.pod_sandbox_stats(request).await.ok()?.stats?;
        Some((stats.attributes?.metadata?.uid, (sandbox.id, stats.linux?)))
    });
    let mut stats: BTreeMap<String, _> = join_all(asked).await.into_iter().flatten().collect();
    let measured = pods.into_iter().filter_map(|pod| {
        let key = PodKey::of(&pod);
        let (sandbox_id, stats) = stats.remove(&key.uid)?;
        Some(Measured {
            pod,
            key,
            sandbox_id,
            stats,
        })
    });
    Ok(measured.collect())
}

/// The kubelet's `/stats/summary`, without what the runtime does not measure.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn summary(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
) -> Result<Value, skep_cri::Error> {
    let now = Time(Timestamp::now());
    let measured = measure(context, pods).await?;
    let files = measured.iter().map(|it| {
        let mounted = volume::bytes_of_mounted_files(context, &it.key.uid);
        join3(
            volume::usage(context, &it.pod),
            volume::usage_of_logs(context, &it.key),
            mounted,
        )
    });
    let files = join_all(files).await;
    let machine = machine_usage();
    let disk = volume::of_file_system(&context.options.root_dir).await;
    let pods = measured
        .iter()
        .zip(files)
        .map(|(entry, (volumes, logs, mounted))| {
            let containers = entry.containers().into_iter().map(|(name, stats)| {
                json!({
                    "name": name,
                    "startTime": entry.started(name).map(Time),
                    "cpu": cpu(stats.cpu.as_ref()),
                    "memory": memory(stats.memory.as_ref()),
                    "rootfs": stats.writable_layer.as_ref().map(|layer| json!({
                        "time": time(layer.timestamp),
                        "usedBytes": number(layer.used_bytes),
                        "inodesUsed": number(layer.inodes_used),
                    })),
                })
            });
            json!({
                "podRef": {
                    "name": entry.key.name,
                    "namespace": entry.key.namespace,
                    "uid": entry.key.uid,
                },
                "startTime": entry.pod.status.as_ref().and_then(
                    |status| status.start_time.clone()
                ),
                "containers": containers.collect::<Vec<_>>(),
                "cpu": cpu(entry.stats.cpu.as_ref()),
                "memory": memory(entry.stats.memory.as_ref()),
                "network": network(entry.stats.network.as_ref(), &now),
                "process_stats": entry.stats.process.as_ref().map(
                    |it| json!({"process_count": number(it.process_count)})
                ),
                "volume": volumes.iter().map(
                    |volume| volume_stats(volume, &entry.key.namespace)
                ).collect::<Vec<_>>(),
                "ephemeral-storage": disk.map(
                    |disk| file_system(
                        &entry.ephemeral_storage(disk, &volumes, logs, mounted),
                        &now
                    )
                ),
            })
        });
    let mut summary = json!({
        "node": {
            "nodeName": context.options.node_name,
            "startTime": machine.started.map(Time),
            "cpu": {"time": now, "usageCoreNanoSeconds": machine.cpu_ns},
            "memory": {
                "time": now,
                "availableBytes": machine.memory_bytes.saturating_sub(machine.working_set_bytes),
                "usageBytes": machine.used_bytes,
                "workingSetBytes": machine.working_set_bytes,
            },
            "fs": disk.map(|usage| file_system(&usage, &now)),
            "runtime": {"imageFs": disk.map(|usage| file_system(&usage, &now))},
        },
        "pods": pods.collect::<Vec<_>>(),
    });
    remove_nulls(&mut summary);
    Ok(summary)
}

/// The source of one metric sample.
struct Row<'a> {
    labels: String,
    cpu: Option<&'a v1::CpuUsage>,
    memory: Option<&'a v1::MemoryUsage>,
    started: Option<Timestamp>,
}

impl Row<'_> {
    fn sample(&self, value: f64, at_ns: i64) -> Sample {
        Sample {
            at_ms: Some(at_ns / 1_000_000),
            ..Sample::new(self.labels.as_str(), value)
        }
    }

    fn cpu_s(&self) -> Option<Sample> {
        let cpu = self.cpu?;
        Some(self.sample(
            number(cpu.usage_core_nano_seconds)? as f64 / 1e9,
            cpu.timestamp,
        ))
    }

    fn memory_bytes(&self) -> Option<Sample> {
        let memory = self.memory?;
        Some(self.sample(number(memory.working_set_bytes)? as f64, memory.timestamp))
    }

    fn started_s(&self) -> Option<Sample> {
        Some(Sample::new(
            self.labels.as_str(),
            self.started?.as_second() as f64,
        ))
    }
}

/// The kubelet's `/metrics/resource`, which metrics-server reads.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn resource_metrics(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
) -> Result<String, skep_cri::Error> {
    let measured = measure(context, pods).await?;
    let mut containers = Vec::new();
    let mut pods = Vec::new();
    for entry in &measured {
        let pod = [
            ("namespace", entry.key.namespace.as_str()),
            ("pod", entry.key.name.as_str()),
        ];
        containers.extend(entry.containers().into_iter().map(|(name, stats)| Row {
            labels: labels([("container", name)].into_iter().chain(pod)),
            cpu: stats.cpu.as_ref(),
            memory: stats.memory.as_ref(),
            started: entry.started(name),
        }));
        let cpu = entry.stats.cpu.as_ref();
        let memory = entry.stats.memory.as_ref();
        pods.push(Row {
            labels: labels(pod),
            cpu,
            memory,
            started: None,
        });
    }
    let machine = machine_usage();
    let now = Timestamp::now().as_millisecond();
    let node = |value: f64| {
        [Sample {
            at_ms: Some(now),
            ..Sample::new("", value)
        }]
    };
    let mut text = String::new();
    let cpu = "Cumulative CPU time in seconds";
    let memory = "Working set in bytes";
    let samples = containers.iter().filter_map(Row::cpu_s);
    write_metric(
        &mut text,
        "container_cpu_usage_seconds_total",
        "counter",
        cpu,
        samples,
    );
    let samples = containers.iter().filter_map(Row::memory_bytes);
    write_metric(
        &mut text,
        "container_memory_working_set_bytes",
        "gauge",
        memory,
        samples,
    );
    let samples = containers.iter().filter_map(Row::started_s);
    write_metric(
        &mut text,
        "container_start_time_seconds",
        "gauge",
        "Start time in Unix seconds",
        samples,
    );
    let samples = node(machine.cpu_ns as f64 / 1e9);
    write_metric(
        &mut text,
        "node_cpu_usage_seconds_total",
        "counter",
        cpu,
        samples,
    );
    let samples = node(machine.working_set_bytes as f64);
    write_metric(
        &mut text,
        "node_memory_working_set_bytes",
        "gauge",
        memory,
        samples,
    );
    write_metric(
        &mut text,
        "pod_cpu_usage_seconds_total",
        "counter",
        cpu,
        pods.iter().filter_map(Row::cpu_s),
    );
    let samples = pods.iter().filter_map(Row::memory_bytes);
    write_metric(
        &mut text,
        "pod_memory_working_set_bytes",
        "gauge",
        memory,
        samples,
    );
    write_metric(
        &mut text,
        "resource_scrape_error",
        "gauge",
        "1 if collecting stats failed, else 0",
        node(0.0),
    );
    Ok(text)
}

/// Metrics of PersistentVolumeClaim volumes.
async fn volume_metrics(context: &SharedContext, pods: Vec<Arc<Pod>>) -> String {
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

fn number(value: Option<v1::UInt64Value>) -> Option<u64> {
    value.map(|it| it.value)
}

fn time(at_ns: i64) -> Option<Time> {
    Timestamp::from_nanosecond(i128::from(at_ns)).ok().map(Time)
}

fn cpu(usage: Option<&v1::CpuUsage>) -> Value {
    let Some(usage) = usage else {
        return Value::Null;
    };
    json!({
        "time": time(usage.timestamp),
        "usageNanoCores": number(usage.usage_nano_cores),
        "usageCoreNanoSeconds": number(usage.usage_core_nano_seconds),
    })
}

fn memory(usage: Option<&v1::MemoryUsage>) -> Value {
    let Some(usage) = usage else {
        return Value::Null;
    };
    json!({
        "time": time(usage.timestamp),
        "availableBytes": number(usage.available_bytes),
        "usageBytes": number(usage.usage_bytes),
        "workingSetBytes": number(usage.working_set_bytes),
        "rssBytes": number(usage.rss_bytes),
        "pageFaults": number(usage.page_faults),
        "majorPageFaults": number(usage.major_page_faults),
    })
}

/// Some containerd versions omit the timestamp.
fn network(usage: Option<&v1::NetworkUsage>, now: &Time) -> Value {
    let Some(usage) = usage else {
        return Value::Null;
    };
    let Some(interface) = &usage.default_interface else {
        return Value::Null;
    };
    json!({
        "time": if usage.timestamp == 0 { Some(now.clone()) } else { time(usage.timestamp) },
        "name": interface.name,
        "rxBytes": number(interface.rx_bytes),
        "rxErrors": number(interface.rx_errors),
        "txBytes": number(interface.tx_bytes),
        "txErrors": number(interface.tx_errors),
    })
}

/// A volume, or a file system of the node.
fn file_system(usage: &Usage, now: &Time) -> Value {
    json!({
        "time": now,
        "availableBytes": usage.bytes.available,
        "capacityBytes": usage.bytes.total,
        "usedBytes": usage.bytes.used,
        "inodesFree": usage.inodes.and_then(|inodes| inodes.available),
        "inodes": usage.inodes.map(|inodes| inodes.total),
        "inodesUsed": usage.inodes.and_then(|inodes| inodes.used),
    })
}

fn volume_stats(volume: &VolumeUsage, namespace: &str) -> Value {
    let mut stats = file_system(&volume.usage, &Time(volume.at));
    stats["name"] = json!(volume.name);
    stats["pvcRef"] = json!(
        volume
            .claim
            .as_ref()
            .map(|name| json!({"name": name, "namespace": namespace}))
    );
    stats
}

/// Upstream omits unknown values.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
