//! The requests and limits that the node has given to its pods. A new pod that the node has no room
//! for is rejected. A pod that is resized gets the new ones as soon as the node has enough. Until
//! then it keeps the old ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::sync::Notify;

use crate::config::{ContainerResources, POD_LEVEL, Requests, pod_requests, qos_class, set_resources};
use crate::quantity;

/// What every pod of the node has been given.
pub(crate) struct Allocations {
    allocatable: Requests,
    pods_max: i64,
    /// By the pods' uids.
    pods: Mutex<BTreeMap<String, Entry>>,
}

/// What one pod has been given.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Allocation {
    pub(crate) resources: ContainerResources,
    /// The pod's generation when it was last resized; 0 if it never was.
    pub(crate) resized: i64,
    /// A resize that has to wait.
    pub(crate) deferred: Option<Deferred>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Deferred {
    /// The pod's generation.
    pub(crate) generation: i64,
    /// What the node lacks.
    pub(crate) message: String,
}

/// What the node lacks for a pod. Cores are counted in thousandths.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    /// As in the Node's status, e.g. `memory`.
    resource: &'static str,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    /// The reason in the status of a pod that is rejected.
    pub(crate) fn reason(&self) -> &'static str {
        match self.resource {
            "cpu" => "OutOfcpu",
            "memory" => "OutOfmemory",
            _ => "OutOfpods",
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, requested, used, capacity } = self;
        write!(
            f,
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

struct Entry {
    /// The node has room for the pod. What the others request does not count.
    is_admitted: bool,
    allocation: Allocation,
    requests: Requests,
    wanted: Option<Wanted>,
    /// Wakes the pod's worker.
    wake: Arc<Notify>,
}

struct Wanted {
    resources: ContainerResources,
    requests: Requests,
    generation: i64,
    priority: i32,
    guaranteed: bool,
    since: Instant,
}

impl Entry {
    /// A pod that this agent sees for the first time. Its status tells what an earlier agent has
    /// given to it.
    fn adopt(pod: &Pod, wanted: &ContainerResources, wake: &Arc<Notify>) -> Self {
        let mut resources = wanted.clone();
        let status = pod.status.clone().unwrap_or_default();
        if let (Some(own), Some(held)) = (resources.get_mut(POD_LEVEL), status.resources) {
            (own.limits, own.requests) = (held.limits, status.allocated_resources);
        }
        let statuses = status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
        for status in statuses {
            if let (Some(own), Some(held)) = (resources.get_mut(&status.name), status.resources) {
                own.limits = held.limits;
                own.requests = status.allocated_resources;
            }
        }
        let requests = requests(pod, &resources);
        let allocation = Allocation { resources, ..Allocation::default() };
        Self { is_admitted: false, allocation, requests, wanted: None, wake: Arc::clone(wake) }
    }
}

fn requests(pod: &Pod, resources: &ContainerResources) -> Requests {
    let mut spec = pod.spec.clone().unwrap_or_default();
    set_resources(&mut spec, resources);
    pod_requests(&spec)
}

impl Allocations {
    pub(crate) fn new(allocatable: &BTreeMap<String, Quantity>) -> Self {
        let pods_max = allocatable.get("pods").and_then(quantity::whole).unwrap_or(i64::MAX);
        Self { allocatable: Requests::of(allocatable), pods_max, pods: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the pod what it wants, if the node has enough. Returns what the pod has now.
    pub(crate) fn update(&self, pod: &Pod, wanted: &ContainerResources, wake: &Arc<Notify>) -> Allocation {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let mut pods = self.lock();
        let entry = pods.entry(uid.clone()).or_insert_with(|| Entry::adopt(pod, wanted, wake));
        if entry.allocation.resources == *wanted {
            entry.wanted = None;
            entry.allocation.deferred = None;
            return entry.allocation.clone();
        }
        entry.wanted = Some(Wanted {
            resources: wanted.clone(),
            requests: requests(pod, wanted),
            generation: pod.metadata.generation.unwrap_or(0),
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            guaranteed: pod.spec.as_ref().is_some_and(|spec| qos_class(spec) == "Guaranteed"),
            since: entry.wanted.as_ref().map_or_else(Instant::now, |wanted| wanted.since),
        });
        self.resize(&mut pods);
        pods.get(&uid).map(|entry| entry.allocation.clone()).unwrap_or_default()
    }

    /// Admits a pod that [`Allocations::update`] knows, if the node has room for it. A pod that
    /// already runs keeps its place.
    ///
    /// # Errors
    /// What the node lacks.
    pub(crate) fn admit(&self, uid: &str, is_running: bool) -> Result<(), Shortage> {
        let mut pods = self.lock();
        let Some(entry) = pods.get(uid).filter(|entry| !entry.is_admitted) else { return Ok(()) };
        let shortage = if is_running { None } else { self.shortage(&pods, uid, Requests::default(), entry.requests) };
        let others = pods.values().filter(|other| other.is_admitted).count();
        let others = i64::try_from(others).unwrap_or(i64::MAX);
        if !is_running && others >= self.pods_max {
            return Err(Shortage { resource: "pods", requested: 1, used: others, capacity: self.pods_max });
        }
        match (shortage, pods.get_mut(uid)) {
            (Some(shortage), _) => Err(shortage),
            (None, entry) => {
                entry.into_iter().for_each(|entry| entry.is_admitted = true);
                Ok(())
            }
        }
    }

    /// Frees what an ended pod had.
    pub(crate) fn remove(&self, uid: &str) {
        let mut pods = self.lock();
        if pods.remove(uid).is_some() {
            self.resize(&mut pods);
        }
    }

    /// Resizes the pods that wait for it, as far as the node has enough: first those that need no
    /// more than before, then by priority and class, then those that have waited longest.
    fn resize(&self, pods: &mut BTreeMap<String, Entry>) {
        let mut waiting: Vec<String> =
            pods.iter().filter(|(_, held)| held.wanted.is_some()).map(|(uid, _)| uid.clone()).collect();
        waiting.sort_by_key(|uid| {
            let entry = pods.get(uid);
            entry.and_then(|entry| Some((entry.requests, entry.wanted.as_ref()?))).map(|(held, wanted)| {
                let grows = wanted.requests.cpu > held.cpu || wanted.requests.memory > held.memory;
                (grows, Reverse(wanted.priority), Reverse(wanted.guaranteed), wanted.since)
            })
        });
        // A pod that shrinks can make room for one before it.
        while let Some(i) = waiting.iter().position(|uid| self.shortage_for_resize(pods, uid).is_none()) {
            let Some(entry) = pods.get_mut(&waiting.remove(i)) else { continue };
            let Some(wanted) = entry.wanted.take() else { continue };
            entry.requests = wanted.requests;
            entry.allocation = Allocation { resources: wanted.resources, resized: wanted.generation, deferred: None };
            entry.wake.notify_one();
        }
        for uid in waiting {
            let message = self.shortage_for_resize(pods, &uid).map(|shortage| shortage.to_string());
            let Some(entry) = pods.get_mut(&uid) else { continue };
            let generation = entry.wanted.as_ref().map_or(0, |wanted| wanted.generation);
            entry.allocation.deferred = message.map(|message| Deferred { generation, message });
        }
    }

    fn shortage_for_resize(&self, pods: &BTreeMap<String, Entry>, uid: &str) -> Option<Shortage> {
        let entry = pods.get(uid)?;
        self.shortage(pods, uid, entry.requests, entry.wanted.as_ref()?.requests)
    }

    /// What the node lacks to give a pod more than it has.
    fn shortage(
        &self,
        pods: &BTreeMap<String, Entry>,
        uid: &str,
        held: Requests,
        wanted: Requests,
    ) -> Option<Shortage> {
        let others = || pods.iter().filter(|(other, entry)| *other != uid && entry.is_admitted);
        let lacks = |resource: &'static str, of: fn(&Requests) -> i64| {
            let used = others().map(|(_, other)| of(&other.requests)).sum::<i64>();
            let (requested, capacity) = (of(&wanted), of(&self.allocatable));
            (requested > of(&held) && requested.saturating_add(used) > capacity).then_some(Shortage {
                resource,
                requested,
                used,
                capacity,
            })
        };
        lacks("cpu", |requests| requests.cpu).or_else(|| lacks("memory", |requests| requests.memory))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::config::resources_of;

    struct Node(Allocations);

    fn node(cpu: &str) -> Node {
        Node(Allocations::new(&BTreeMap::from([("cpu".to_owned(), Quantity(cpu.to_owned()))])))
    }

    fn pod(name: &str, cpu: &str, more: &Value) -> Pod {
        let resources = json!({"requests": {"cpu": cpu}});
        let mut pod = json!({"metadata": {"uid": name, "generation": 2},
            "spec": {"containers": [{"name": "c", "resources": resources}]}});
        pod["spec"]["priority"] = more["priority"].clone();
        pod["status"] = more["status"].clone();
        from_value(pod).unwrap()
    }

    impl Node {
        /// What the pod gets: an amount, with a mark if it has to wait for what it wants.
        fn update(&self, name: &str, cpu: &str, more: &Value) -> String {
            let pod = pod(name, cpu, more);
            let held = self.0.update(&pod, &resources_of(pod.spec.as_ref().unwrap()), &Arc::default());
            self.0.admit(name, true).unwrap();
            let cpu = held.resources["c"].requests.as_ref().unwrap()["cpu"].0.clone();
            if held.deferred.is_some() { format!("{cpu} waits") } else { cpu }
        }
    }

    #[test]
    fn a_pod_without_room_is_rejected() {
        let allocatable = [("cpu", "1"), ("memory", "1Ki"), ("pods", "2")];
        let allocatable = allocatable.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
        let node = Allocations::new(&allocatable.into());
        let admit = |name: &str, cpu: &str, is_running: bool| {
            let pod = pod(name, cpu, &Value::Null);
            node.update(&pod, &resources_of(pod.spec.as_ref().unwrap()), &Arc::default());
            node.admit(name, is_running).map_err(|shortage| (shortage.reason(), shortage.to_string()))
        };
        let text = "Node didn't have enough resource: cpu, requested: 2000, used: 0, capacity: 1000";
        assert_eq!(admit("large", "2", false), Err(("OutOfcpu", text.to_owned())));
        assert_eq!(admit("a", "600m", false), Ok(()), "what the other wanted does not count");
        assert_eq!(admit("a", "600m", false), Ok(()));
        assert_eq!(admit("b", "600m", false).unwrap_err().0, "OutOfcpu");
        assert_eq!(admit("b", "600m", true), Ok(()), "it runs since before the agent's start");
        let text = "Node didn't have enough resource: pods, requested: 1, used: 2, capacity: 2";
        assert_eq!(admit("c", "0", false), Err(("OutOfpods", text.to_owned())));
        node.remove("a");
        assert_eq!(admit("c", "0", false), Ok(()));
    }

    #[test]
    fn a_resize_waits_until_the_node_has_enough() {
        let node = node("1");
        let none = Value::Null;
        assert_eq!(node.update("a", "600m", &none), "600m");
        assert_eq!(node.update("b", "300m", &none), "300m");
        assert_eq!(node.update("b", "500m", &none), "300m waits");
        let pod = pod("b", "500m", &none);
        let held = node.0.update(&pod, &resources_of(pod.spec.as_ref().unwrap()), &Arc::default());
        let text = "Node didn't have enough resource: cpu, requested: 500, used: 600, capacity: 1000";
        assert_eq!(held.deferred, Some(Deferred { generation: 2, message: text.to_owned() }));
        assert_eq!(node.update("a", "500m", &none), "500m");
        assert_eq!(node.update("b", "500m", &none), "500m", "the other pod has shrunk");
        assert_eq!(node.update("b", "600m", &none), "500m waits");
        assert_eq!(node.update("b", "500m", &none), "500m", "the resize was taken back");
    }

    #[test]
    fn the_most_important_pod_is_resized_first() {
        let node = node("1");
        let important = json!({"priority": 1000});
        for (name, cpu) in [("big", "600m"), ("a", "100m"), ("b", "100m")] {
            node.update(name, cpu, if name == "b" { &important } else { &Value::Null });
        }
        assert_eq!(node.update("a", "600m", &Value::Null), "100m waits");
        assert_eq!(node.update("b", "600m", &important), "100m waits");
        node.0.remove("big");
        assert_eq!(node.update("a", "600m", &Value::Null), "100m waits");
        assert_eq!(node.update("b", "600m", &important), "600m");
    }

    #[test]
    fn the_status_tells_a_new_agent_what_a_pod_has() {
        let node = node("1");
        let held = json!({"name": "c", "allocatedResources": {"cpu": "200m"}, "resources": {"requests": {"cpu": "200m"}},
            "image": "", "imageID": "", "ready": true, "restartCount": 0});
        node.update("big", "700m", &Value::Null);
        assert_eq!(node.update("a", "400m", &json!({"status": {"containerStatuses": [held]}})), "200m waits");
    }
}
