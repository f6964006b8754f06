//! The stats of the node and of all running pods at one time.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::cgroup::{CgroupStats, Controllers, Memory};
use super::files::{Dir, Files};
use super::process::{self, Descriptors, Interface, STATS_INTERFACES_MAX};
use super::runtime::{self, Used};
use super::{Detail, blocking};
use crate::context::{Context, SharedContext};
use crate::node::meminfo;
use crate::pod::{PodKey, Runtime, State, container_cgroup, host_network};

pub(super) struct Snapshot {
    pub(super) at: Timestamp,
    pub(super) instant: Instant,
    pub(super) root: Cgroup,
    /// The system containers of the Summary API, by name.
    pub(super) system: Vec<(&'static str, Cgroup)>,
    /// The cgroups of the QoS classes.
    pub(super) classes: Vec<Cgroup>,
    pub(super) pods: Vec<PodStats>,
}

/// A pod with a running sandbox.
pub(super) struct PodStats {
    pub(super) pod: Arc<Pod>,
    pub(super) key: PodKey,
    pub(super) cgroup: Cgroup,
    pub(super) sandbox: ContainerStats,
    pub(super) containers: Vec<ContainerStats>,
}

/// A running container, or a sandbox, which has no name.
pub(super) struct ContainerStats {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) image: String,
    pub(super) cgroup: Cgroup,
}

#[derive(Default)]
pub(super) struct Cgroup {
    pub(super) path: String,
    pub(super) created: Timestamp,
    pub(super) started: Timestamp,
    pub(super) stats: CgroupStats,
    pub(super) descriptors: Descriptors,
    /// The soft limit of the first process. Only containers and the root have it.
    pub(super) open_files_max: Option<i64>,
    /// Only sandboxes and the root have interfaces.
    pub(super) interfaces: Vec<Interface>,
}

struct Reader<'a> {
    context: &'a Context,
    controllers: Controllers,
    files: Files,
    detail: Detail,
}

impl Cgroup {
    pub(super) fn age(&self, now: Timestamp) -> Duration {
        Duration::try_from(now.duration_since(self.started)).unwrap_or_default()
    }
}

impl Snapshot {
    pub(super) async fn take(context: &SharedContext, pods: Vec<Arc<Pod>>, detail: Detail) -> Self {
        let mut snapshot = blocking(context, move |context| {
            let reader = Reader {
                context,
                controllers: Controllers::new(context.cgroups.hierarchies()),
                files: Files::new(),
                detail,
            };
            reader.read(pods)
        })
        .await;
        runtime::add_virtual_containers(context, &mut snapshot).await;
        snapshot
    }

    /// All cgroups but those of sandboxes and QoS classes.
    pub(super) fn summarized(&self) -> impl Iterator<Item = &Cgroup> {
        let system = self.system.iter().map(|(_, cgroup)| cgroup);
        let pods = self.pods.iter().flat_map(|pod| {
            let containers = pod.containers.iter().map(|it| &it.cgroup);
            containers.chain([&pod.cgroup])
        });
        system.chain(pods).chain([&self.root])
    }
}

impl Reader<'_> {
    fn read(mut self, pods: Vec<Arc<Pod>>) -> Snapshot {
        let observed = self.context.stats.observed.lock().clone();
        let at = Timestamp::now();
        let instant = Instant::now();
        let root = self.root();
        let system = self.system();

        let mut classes = Vec::new();
        if self.detail == Detail::All {
            let parent = self.context.options.pods_cgroup();
            let paths = ["burstable", "besteffort"].map(|it| skep_cri::child_cgroup(&parent, it));
            classes.extend(paths.into_iter().filter_map(|path| self.group(path)));
        }

        let pods = pods.into_iter().filter_map(|pod| {
            let runtime = observed.get(pod.metadata.uid.as_deref()?)?;
            self.pod(pod, runtime, &root)
        });
        Snapshot {
            pods: pods.collect(),
            at,
            instant,
            root,
            system,
            classes,
        }
    }

    fn root(&mut self) -> Cgroup {
        let machine = &self.context.stats.machine;
        let mut root = self.cgroup("/".to_owned(), machine.booted);
        let bytes = |key: &str| meminfo(key).map_or(0, i64::cast_unsigned);
        let total = bytes("MemTotal:");
        let swap = bytes("SwapTotal:");
        // The kernel may have been booted without the memory controller.
        let memory = root.stats.memory.get_or_insert_with(|| Memory {
            usage: total.saturating_sub(bytes("MemFree:")),
            inactive_file: bytes("Inactive(file):"),
            ..Memory::default()
        });
        memory.limit = Some(total);
        memory.swap_limit = Some(swap);
        memory.swap = swap.saturating_sub(bytes("SwapFree:"));

        // In version 2, the root has no files for limits, and cAdvisor reports zeros.
        root.stats.cpu_limits.get_or_insert_default();

        if let Some(own) = Dir::open("/proc/self").filter(|_| self.detail >= Detail::Summary) {
            root.interfaces = process::interfaces(&mut self.files, &own, usize::MAX);
        }
        let init = Dir::open("/proc/1");
        root.open_files_max = init.and_then(|it| process::open_files_max(&mut self.files, &it));
        root
    }

    fn system(&mut self) -> Vec<(&'static str, Cgroup)> {
        let options = &self.context.options;
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let own = own.lines().find_map(|line| line.strip_prefix("0::"));
        let paths = [
            ("kubelet", own.unwrap_or("/").to_owned()),
            ("runtime", format!("{}/containerd", options.cgroup_parent)),
            ("pods", options.pods_cgroup()),
        ];

        let mut system = Vec::new();
        for (name, path) in paths.into_iter().filter(|(_, path)| path != "/") {
            let Some(mut cgroup) = self.group(path) else {
                continue;
            };
            // With cgroup v1, the daemons share their memory cgroup with other processes.
            if cgroup.stats.memory.is_none() && !cgroup.stats.pids.is_empty() {
                let page_bytes = self.context.host.memory.page_bytes.cast_unsigned();
                let rss = process::anonymous_bytes(&mut self.files, &cgroup.stats.pids, page_bytes);
                cgroup.stats.memory = Some(Memory {
                    usage: rss,
                    rss,
                    ..Memory::default()
                });
            }
            if name == "kubelet" {
                cgroup.started = self.context.stats.started;
            }
            system.push((name, cgroup));
        }
        system
    }

    /// A cgroup that belongs to no single pod, if it exists.
    fn group(&mut self, path: String) -> Option<Cgroup> {
        let dir = self.context.cgroups.unified().dir(&path);
        // The kernel dates a file by its first lookup, and a directory by its last change.
        let modified = |path: &Path| Some(fs::metadata(path).ok()?.mtime());
        let created = modified(&dir)?.min(modified(&dir.join("cgroup.procs"))?);
        let created = Timestamp::from_second(created).ok()?;
        Some(self.cgroup(path, created))
    }

    fn pod(&mut self, pod: Arc<Pod>, runtime: &Runtime, root: &Cgroup) -> Option<PodStats> {
        let key = PodKey::of(&pod);
        let ready = runtime.ready_sandbox()?;
        let path = self.context.pod_cgroup(&key.uid);

        let containers = runtime.containers.iter().filter_map(|container| {
            let State::Running { started } = container.state else {
                return None;
            };
            let path = container_cgroup(&path, &container.id);
            let mut cgroup = self.container(path, container.created);
            cgroup.started = started;
            Some(ContainerStats {
                id: container.id.clone(),
                name: container.name.clone(),
                image: container.image.clone(),
                cgroup,
            })
        });
        let mut containers: Vec<_> = containers.collect();
        // The newest instance is first, and the sort is stable.
        containers.sort_by(|a, b| a.name.cmp(&b.name));
        containers.dedup_by(|a, b| a.name == b.name);

        let sandbox_path = container_cgroup(&path, &ready.id);
        let mut sandbox = match self.detail {
            Detail::All => self.container(sandbox_path, ready.created),
            Detail::Summary => Cgroup {
                stats: CgroupStats {
                    pids: self.controllers.pids(&mut self.files, &sandbox_path),
                    ..CgroupStats::default()
                },
                ..Cgroup::default()
            },
            Detail::Cpu | Detail::Memory => Cgroup::default(),
        };
        sandbox.interfaces = if host_network(&pod) {
            root.interfaces.clone()
        } else {
            // CRI-O's sandboxes may have no process.
            let all = [&sandbox]
                .into_iter()
                .chain(containers.iter().map(|it| &it.cgroup));
            let process = all.filter_map(first_process).next();
            let read = |it| process::interfaces(&mut self.files, &it, STATS_INTERFACES_MAX);
            process.map(read).unwrap_or_default()
        };

        Some(PodStats {
            cgroup: self.cgroup(path, ready.created),
            sandbox: ContainerStats {
                id: ready.id.clone(),
                name: String::new(),
                image: String::new(),
                cgroup: sandbox,
            },
            containers,
            pod,
            key,
        })
    }

    fn container(&mut self, path: String, created: Timestamp) -> Cgroup {
        let mut cgroup = self.cgroup(path, created);
        if self.detail == Detail::All
            && let Some(process) = first_process(&cgroup)
        {
            cgroup.open_files_max = process::open_files_max(&mut self.files, &process);
        }
        cgroup
    }

    fn cgroup(&mut self, path: String, created: Timestamp) -> Cgroup {
        let stats = self.controllers.read(&mut self.files, &path, self.detail);
        Cgroup {
            descriptors: match self.detail {
                Detail::All => process::descriptors(&stats.pids),
                _ => Descriptors::default(),
            },
            path,
            created,
            started: created,
            stats,
            ..Cgroup::default()
        }
    }
}

fn first_process(cgroup: &Cgroup) -> Option<Dir> {
    Dir::open(format!("/proc/{}", cgroup.stats.pids.first()?))
}

/// The size and the number of the log files in a container's directory, which only the node writes.
pub(super) fn log_usage(dir: &Path) -> Used {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter_map(|entry| entry.metadata().ok());
    files.fold(Used::default(), |used, file| Used {
        bytes: used.bytes + file.blocks() * 512,
        inodes: used.inodes + 1,
    })
}
