//! Exclusive CPUs: the `static` CPU manager policy (KEP-3570, `pkg/kubelet/cm/cpumanager`). All
//! other containers share the remaining CPUs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_cri::v1;
use tokio::sync::Notify;

use crate::config::{LABEL, exclusive_cpus};
use crate::context::SharedContext;
use crate::pod_records::PodRecords;

/// A container created during a reassignment keeps a stale cpuset for at most this long.
const RECONCILE: Duration = Duration::from_secs(10);

type Set = BTreeSet<u32>;

/// The hardware threads of each core, by socket and core.
type Topology = BTreeMap<(u32, u32), Set>;

/// The node's CPUs and their assignments.
pub(crate) struct Cpus {
    /// Empty if the policy is `none`.
    topology: Topology,
    /// Reserved CPUs, which stay in the shared pool.
    reserved: Set,
    assignments: PodRecords<Assignment>,
    /// Held from the choice of CPUs until they are assigned.
    choosing: Mutex<()>,
    changed: Notify,
}

#[derive(Clone, Serialize, Deserialize)]
struct Assignment {
    container: String,
    cpus: Set,
}

impl Cpus {
    /// `reserved` is the number of CPUs that are never exclusive; `None` for all.
    pub(super) fn open(root_dir: &Path, reserved: Option<usize>) -> io::Result<Self> {
        let topology = if reserved.is_some() {
            read_topology()?
        } else {
            Topology::new()
        };
        let all: Set = topology.values().flatten().copied().collect();
        let reserved = choose(&topology, &all, reserved.unwrap_or(0)).unwrap_or(all);
        let (choosing, changed) = Default::default();
        Ok(Self {
            topology,
            reserved,
            assignments: PodRecords::open(root_dir, "cpus.json")?,
            choosing,
            changed,
        })
    }

    fn shared(&self) -> Set {
        let taken: Set = self
            .assignments
            .all()
            .values()
            .flatten()
            .flat_map(|it| it.cpus.clone())
            .collect();
        self.topology
            .values()
            .flatten()
            .copied()
            .filter(|cpu| !taken.contains(cpu))
            .collect()
    }

    /// The CPUs that containers can get exclusively, whether they are free or not.
    pub(super) fn allocatable(&self) -> Set {
        self.topology
            .values()
            .flatten()
            .copied()
            .filter(|cpu| !self.reserved.contains(cpu))
            .collect()
    }

    /// A container's exclusive CPUs.
    pub(super) fn own(&self, uid: &str, container: &str) -> Option<Set> {
        self.assignments
            .of(uid)
            .into_iter()
            .find(|it| it.container == container)
            .map(|it| it.cpus)
    }

    /// Assigns exclusive CPUs to a pod's containers: to all of them, or to none.
    pub(super) fn assign(&self, pod: &Pod, uid: &str) -> Result<(), String> {
        let _alone = self.choosing.lock();
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|_| !self.topology.is_empty() && !self.assignments.has(uid))
        else {
            return Ok(());
        };
        let mut free = without(&self.shared(), &self.reserved);
        let mut new = Vec::new();
        for (container, requested) in exclusive_cpus(spec) {
            let cpus = choose(&self.topology, &free, requested).ok_or_else(|| {
                format!(
                    "not enough cpus available to satisfy request: requested={requested}, \
                     available={}",
                    free.len()
                )
            })?;
            free = without(&free, &cpus);
            new.push(Assignment {
                container: container.to_owned(),
                cpus,
            });
        }
        self.change(uid, new)
    }

    pub(super) fn release(&self, uid: &str) -> Result<(), String> {
        self.change(uid, Vec::new())
    }

    fn change(&self, uid: &str, new: Vec<Assignment>) -> Result<(), String> {
        if self.assignments.has(uid) || !new.is_empty() {
            self.assignments.change(uid, |it| *it = new)?;
            self.changed.notify_one();
        }
        Ok(())
    }

    /// The container's `cpuset.cpus`. Empty if it may run anywhere.
    pub(super) fn cpuset(&self, uid: &str, container: &str) -> String {
        text(&self.own(uid, container).unwrap_or_else(|| self.shared()))
    }
}

/// Keeps running containers off the exclusive CPUs of others. Returns at once if the policy is
/// `none`.
pub(crate) async fn reconcile(context: SharedContext) {
    let cpus = &context.devices.cpus;
    let mut applied = HashMap::<String, String>::new();
    while !cpus.topology.is_empty() {
        let listed = context
            .cri
            .list_containers(v1::ListContainersRequest::default())
            .await;
        let mut containers = listed.map(|listed| listed.containers).unwrap_or_default();
        containers.retain(|container| container.state() == v1::ContainerState::ContainerRunning);
        applied.retain(|id, _| containers.iter().any(|container| container.id == *id));
        for v1::Container { id, labels, .. } in containers {
            let Some((uid, name)) = labels.get(LABEL.pod_uid).zip(labels.get(LABEL.container))
            else {
                continue;
            };
            let cpuset = cpus.cpuset(uid, name);
            if applied.get(&id) == Some(&cpuset) {
                continue;
            }
            let linux = Some(v1::LinuxContainerResources {
                cpuset_cpus: cpuset.clone(),
                ..Default::default()
            });
            let request = v1::UpdateContainerResourcesRequest {
                container_id: id.clone(),
                linux,
                ..Default::default()
            };
            match context.cri.update_container_resources(request).await {
                Ok(_) => drop(applied.insert(id, cpuset)),
                Err(error) => {
                    tracing::warn!(
                        container = name,
                        %error,
                        "failed to update the container's cpuset"
                    );
                }
            }
        }
        let _either = tokio::time::timeout(RECONCILE, cpus.changed.notified()).await;
    }
}

fn text(cpus: &Set) -> String {
    cpus.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// Offline CPUs have no topology.
fn read_topology() -> io::Result<Topology> {
    let mut topology = Topology::new();
    for entry in fs::read_dir("/sys/devices/system/cpu")?.flatten() {
        let number = |file| {
            fs::read_to_string(entry.path().join("topology").join(file))
                .ok()?
                .trim()
                .parse()
                .ok()
        };
        let cpu = entry
            .file_name()
            .to_str()
            .and_then(|name| name.strip_prefix("cpu")?.parse().ok());
        if let Some((cpu, core)) = cpu.zip(number("core_id")) {
            topology
                .entry((number("physical_package_id").unwrap_or(0), core))
                .or_default()
                .insert(cpu);
        }
    }
    Ok(topology)
}

/// Chooses among the free CPUs: from the fullest socket that has enough, else from the emptiest
/// ones. Whole cores come first, then threads of cores that are in use.
fn choose(topology: &Topology, free: &Set, count: usize) -> Option<Set> {
    let mut sockets: BTreeMap<u32, usize> = BTreeMap::new();
    for ((socket, _), threads) in topology {
        *sockets.entry(*socket).or_default() += (threads & free).len();
    }
    let rank = |socket: &u32| {
        if sockets[socket] >= count {
            (0, sockets[socket])
        } else {
            (1, count - sockets[socket])
        }
    };
    let mut chosen = Set::new();
    let mut left = free.clone();
    while chosen.len() < count {
        let needed = count - chosen.len();
        let cores = topology
            .iter()
            .map(|((socket, _), threads)| (socket, threads.len(), threads & &left));
        let (.., threads) =
            cores
                .filter(|(.., free)| !free.is_empty())
                .min_by_key(|(socket, all, free)| {
                    let is_whole = free.len() == *all && *all <= needed;
                    (rank(socket), **socket, !is_whole, free.len())
                })?;
        chosen.extend(threads.into_iter().take(needed));
        left = without(&left, &chosen);
    }
    Some(chosen)
}

fn without(all: &Set, taken: &Set) -> Set {
    all.difference(taken).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_get_whole_cores_of_one_socket() {
        // Two sockets with two cores each. CPUs n and n + 4 are the threads of a core.
        let topology: Topology = (0..4)
            .map(|core| ((core / 2, core), Set::from([core, core + 4])))
            .collect();
        let free = Set::from([1, 2, 3, 4, 5, 6, 7]);
        let chosen = |count| choose(&topology, &free, count).as_ref().map(text);
        assert_eq!(
            chosen(1).as_deref(),
            Some("4"),
            "the thread of a core that is in use"
        );
        assert_eq!(chosen(2).as_deref(), Some("1,5"));
        assert_eq!(
            chosen(4).as_deref(),
            Some("2,3,6,7"),
            "only the other socket has enough"
        );
        assert_eq!(chosen(6).as_deref(), Some("1,2,3,5,6,7"));
        assert_eq!(chosen(8), None);
    }
}
