//! `/stats/summary`: the Summary API, `stats/v1alpha1` of `k8s.io/kubelet`.

mod api;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::process;
use super::rates::Sample;
use super::runtime::{self, Storage, Used};
use super::snapshot::{Cgroup, ContainerStats, PodStats, Snapshot, log_usage};
use super::{Detail, blocking};
use crate::context::{Context, SharedContext};
use crate::volume::{self, Usage, VolumeUsage, file_system_usage};

/// How long a request measures CPU usage if no recent request has left a sample.
const FIRST_WINDOW: Duration = Duration::from_millis(500);

/// The volumes of a pod, and the bytes in the other files that its containers can write.
type PodFiles = (Vec<VolumeUsage>, u64);

struct Encoder<'a> {
    context: &'a Context,
    snapshot: &'a Snapshot,
    baseline: &'a Sample,
    time: &'a str,
    /// `None` if only CPU and memory were requested.
    disks: Option<Disks<'a>>,
}

struct Disks<'a> {
    node: Usage,
    images: Usage,
    storage: &'a Storage,
}

/// The summary as JSON.
pub(crate) async fn summary(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
    only_cpu_and_memory: bool,
) -> Vec<u8> {
    let baseline = baseline(context, &pods).await;
    let mut snapshot = Snapshot::take(context, pods, Detail::Summary).await;
    snapshot.pods.retain(|pod| !pod.containers.is_empty());
    context.stats.rates.lock().add(sample(&snapshot));

    let mut storage = None;
    let mut files = Vec::new();
    if !only_cpu_and_memory {
        let of_pods = snapshot.pods.iter().map(|it| {
            let mounted = volume::bytes_of_mounted_files(context, &it.key.uid);
            join(volume::usage(context, &it.pod), mounted)
        });
        files = join_all(of_pods).await;
        storage = Some(runtime::storage(context, &snapshot).await);
    }

    blocking(context, move |context| {
        let disks = storage.as_deref().map(|storage| {
            let node = file_system_usage(&context.options.root_dir).unwrap_or_default();
            let images = storage.dir.as_deref().and_then(file_system_usage);
            Disks {
                node,
                images: images.unwrap_or(node),
                storage,
            }
        });
        let encoder = Encoder {
            context,
            snapshot: &snapshot,
            baseline: &baseline,
            time: &time(snapshot.at),
            disks,
        };
        serde_json::to_vec(&encoder.summary(&files)).expect("all keys are strings")
    })
    .await
}

async fn baseline(context: &SharedContext, pods: &[Arc<Pod>]) -> Arc<Sample> {
    loop {
        let known = context.stats.rates.lock().baseline(Instant::now());
        if let Some(known) = known {
            let rest = FIRST_WINDOW.saturating_sub(known.at.elapsed());
            if !rest.is_zero() {
                tokio::time::sleep(rest).await;
            }
            return known;
        }
        let first = Snapshot::take(context, pods.to_vec(), Detail::Cpu).await;
        context.stats.rates.lock().add(sample(&first));
    }
}

fn sample(snapshot: &Snapshot) -> Sample {
    let times = snapshot
        .summarized()
        .filter_map(|cgroup| Some((cgroup.path.clone(), cgroup.stats.cpu?.total_ns)));
    Sample {
        at: snapshot.instant,
        cpu_ns: times.collect(),
    }
}

/// API times have whole seconds.
fn time(at: Timestamp) -> String {
    format!("{at:.0}")
}

impl<'a> Encoder<'a> {
    fn summary(&self, files: &'a [PodFiles]) -> api::Summary<'a> {
        let pods = self.snapshot.pods.iter().enumerate();
        api::Summary {
            node: self.node(),
            pods: Vec::from_iter(pods.map(|(index, pod)| self.pod(pod, files.get(index)))),
        }
    }

    fn node(&self) -> api::Node<'a> {
        let root = &self.snapshot.root;
        let system = self.snapshot.system.iter();
        let system = system.map(|(name, cgroup)| api::Container {
            name,
            usage: self.usage(cgroup, cgroup.started),
            rootfs: None,
            logs: None,
        });

        let mut usage = self.usage(root, root.created);
        // Huge pages are reserved, and no cgroup counts them as used.
        let huge_bytes = self.context.stats.machine.huge_pages.values().sum();
        if let Some(available) = usage
            .memory
            .as_mut()
            .and_then(|it| it.available_bytes.as_mut())
        {
            *available = available.saturating_sub(huge_bytes);
        }

        let disks = self.disks.as_ref();
        let runtime = disks.map(|disks| {
            let images = || self.file_system(&disks.images, disks.storage.images);
            api::Runtime {
                image_fs: images(),
                container_fs: images(),
            }
        });
        let rlimit = disks.and_then(|_| process::tasks());
        api::Node {
            node_name: &self.context.options.node_name,
            system_containers: system.collect(),
            usage,
            network: self.network(root),
            fs: disks.map(|disks| self.file_system(&disks.node, None)),
            runtime,
            rlimit: rlimit.map(|(curproc, maxpid)| api::Rlimit {
                time: self.time,
                maxpid,
                curproc,
            }),
        }
    }

    fn pod(&self, pod: &'a PodStats, files: Option<&'a PodFiles>) -> api::Pod<'a> {
        let key = &pod.key;
        let mut stats = api::Pod {
            pod_ref: api::PodRef {
                name: &key.name,
                namespace: &key.namespace,
                uid: &key.uid,
            },
            containers: Vec::from_iter(pod.containers.iter().map(|it| self.container(pod, it))),
            usage: self.usage(&pod.cgroup, pod.cgroup.created),
            network: self.network(&pod.sandbox.cgroup),
            volume: Vec::new(),
            ephemeral_storage: None,
            process_stats: None,
        };
        let (Some(disks), Some((volumes, mounted_bytes))) = (&self.disks, files) else {
            return stats;
        };

        // The inode is that of `/etc/hosts`.
        let mut used = Used {
            bytes: *mounted_bytes,
            inodes: 1,
        };
        let mut add = |usage: &api::FileSystem<'_>| {
            used.bytes += usage.used_bytes.unwrap_or(0);
            used.inodes += usage.inodes_used.unwrap_or(0);
        };
        for container in &stats.containers {
            container
                .rootfs
                .iter()
                .chain(&container.logs)
                .for_each(&mut add);
        }
        for volume in volumes {
            let mut usage = self.file_system(&volume.usage, None);
            usage.time = time(volume.at).into();
            if volume.is_ephemeral {
                add(&usage);
            }
            stats.volume.push(api::Volume {
                usage,
                name: &volume.name,
                pvc_ref: volume.claim.as_deref().map(|name| api::ClaimRef {
                    name,
                    namespace: &key.namespace,
                }),
            });
        }
        stats.ephemeral_storage = Some(self.file_system(&disks.node, Some(used)));

        let processes = pod.containers.iter().map(|it| it.cgroup.stats.pids.len());
        stats.process_stats = Some(api::Processes {
            process_count: processes.sum(),
        });
        stats
    }

    fn container(&self, pod: &PodStats, container: &'a ContainerStats) -> api::Container<'a> {
        let disks = self.disks.as_ref();
        let rootfs = disks.map(|disks| {
            let layer = disks.storage.layers.get(&container.id).copied();
            self.file_system(&disks.images, Some(layer.unwrap_or_default()))
        });
        let logs = disks.map(|disks| {
            let key = &pod.key;
            let dir = self
                .context
                .options
                .log_dir(&key.namespace, &key.name, &key.uid);
            self.file_system(&disks.node, Some(log_usage(&dir.join(&container.name))))
        });
        api::Container {
            name: &container.name,
            usage: self.usage(&container.cgroup, container.cgroup.created),
            rootfs,
            logs,
        }
    }

    fn usage(&self, cgroup: &Cgroup, started: Timestamp) -> api::Usage<'a> {
        let Snapshot { at, instant, .. } = *self.snapshot;
        let stats = &cgroup.stats;
        let cpu = stats.cpu.map(|cpu| api::Cpu {
            time: self.time,
            usage_nano_cores: self.baseline.nanocores(
                &cgroup.path,
                cpu.total_ns,
                cgroup.age(at),
                instant,
            ),
            usage_core_nano_seconds: cpu.total_ns,
            psi: stats.cpu_pressure,
        });
        let memory = stats.memory.map(|memory| api::Memory {
            time: self.time,
            available_bytes: memory
                .limit
                .map(|limit| limit.saturating_sub(memory.working_set())),
            usage_bytes: memory.usage,
            working_set_bytes: memory.working_set(),
            rss_bytes: memory.rss,
            page_faults: memory.page_faults,
            major_page_faults: memory.major_page_faults,
            psi: stats.memory_pressure,
        });
        let swap = stats.memory.map(|memory| api::Swap {
            time: self.time,
            swap_available_bytes: memory
                .swap_limit
                .map(|limit| limit.saturating_sub(memory.swap)),
            swap_usage_bytes: memory.swap,
        });
        api::Usage {
            start_time: time(started),
            cpu,
            memory,
            io: self
                .disks
                .as_ref()
                .and(stats.io_pressure)
                .map(|psi| api::Io {
                    time: self.time,
                    psi,
                }),
            swap,
        }
    }

    fn network(&self, cgroup: &'a Cgroup) -> Option<api::Network<'a>> {
        if cgroup.interfaces.is_empty() || self.disks.is_none() {
            return None;
        }
        let interfaces = cgroup.interfaces.iter().map(|it| api::Interface {
            name: &it.name,
            rx_bytes: Some(it.received.bytes),
            rx_errors: Some(it.received.errors),
            tx_bytes: Some(it.transmitted.bytes),
            tx_errors: Some(it.transmitted.errors),
        });
        let interfaces: Vec<_> = interfaces.collect();
        let default = interfaces.iter().find(|it| it.name == "eth0");
        Some(api::Network {
            time: self.time,
            default: default.copied().unwrap_or_default(),
            interfaces,
        })
    }

    /// A whole file system, or the `part` of it that something uses.
    fn file_system(&self, usage: &Usage, part: Option<Used>) -> api::FileSystem<'a> {
        let Usage { bytes, inodes } = *usage;
        api::FileSystem {
            time: self.time.into(),
            available_bytes: bytes.available,
            capacity_bytes: bytes.total,
            used_bytes: part.map(|it| it.bytes).or(bytes.used),
            inodes_free: inodes.and_then(|it| it.available),
            inodes: inodes.map(|it| it.total),
            inodes_used: part.map(|it| it.inodes).or(inodes.and_then(|it| it.used)),
        }
    }
}
