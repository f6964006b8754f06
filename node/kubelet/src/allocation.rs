//! The requests and limits allocated to the node's pods. A new pod that does not fit is rejected. A
//! resized pod keeps its old allocation until the new one fits. A critical pod preempts others.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::config::{
    ContainerResources, POD_LEVEL, Requests, exclusive_cpus, pod_requests, qos_class, set_resources,
};
use crate::eviction::CRITICAL;
use crate::quantity;

/// The allocations of all pods on the node.
pub(crate) struct Allocations {
    allocatable: Requests,
    pods_max: i64,
    /// Whether containers can have exclusive CPUs, whose number cannot change.
    has_static_cpus: bool,
    /// Keyed by pod UID.
    pods: Mutex<BTreeMap<String, Entry>>,
    /// The CPU requests of all admitted Burstable pods, in millicores.
    burstable_cpu: watch::Sender<i64>,
}

/// The resources allocated to one pod.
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
    /// `Deferred`, or `Infeasible` if waiting does not help.
    pub(crate) reason: &'static str,
    /// A description of the missing resource.
    pub(crate) message: String,
}

/// A resource that is insufficient for a pod. CPU is in millicores.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    /// As in the Node's status, e.g. `memory`.
    resource: &'static str,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    /// A pod's amount of this resource.
    fn part_of(&self, requests: Requests) -> i64 {
        match self.resource {
            "cpu" => requests.cpu,
            "memory" => requests.memory,
            _ => 1,
        }
    }

    /// The status reason of a rejected pod.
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
        let Self {
            resource,
            requested,
            used,
            capacity,
        } = self;
        write!(
            f,
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

struct Entry {
    /// The pod fits on the node. Only the requests of admitted pods count.
    is_admitted: bool,
    /// The pod must terminate; a critical pod already has its resources.
    is_preempted: bool,
    priority: i32,
    guaranteed: bool,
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
    since: Instant,
}

impl Entry {
    /// Adopts a pod that is new to this process. Its status holds the allocation from before a
    /// kubelet restart.
    fn adopt(pod: &Pod, wanted: &ContainerResources, wake: &Arc<Notify>) -> Self {
        let mut resources = wanted.clone();
        let status = pod.status.clone().unwrap_or_default();
        if let (Some(own), Some(current)) = (resources.get_mut(POD_LEVEL), status.resources) {
            (own.limits, own.requests) = (current.limits, status.allocated_resources);
        }
        let statuses = status
            .init_container_statuses
            .into_iter()
            .chain(status.container_statuses)
            .flatten();
        for status in statuses {
            if let (Some(own), Some(current)) = (resources.get_mut(&status.name), status.resources)
            {
                own.limits = current.limits;
                own.requests = status.allocated_resources;
            }
        }
        let requests = requests(pod, &resources);
        let allocation = Allocation {
            resources,
            ..Allocation::default()
        };
        Self {
            is_admitted: false,
            is_preempted: false,
            priority: pod
                .spec
                .as_ref()
                .and_then(|spec| spec.priority)
                .unwrap_or(0),
            guaranteed: pod
                .spec
                .as_ref()
                .is_some_and(|spec| qos_class(spec) == "Guaranteed"),
            allocation,
            requests,
            wanted: None,
            wake: Arc::clone(wake),
        }
    }

    fn has_room(&self) -> bool {
        self.is_admitted && !self.is_preempted
    }
}

fn own_cpus(pod: &Pod, resources: &ContainerResources) -> Vec<(String, usize)> {
    let mut spec = pod.spec.clone().unwrap_or_default();
    set_resources(&mut spec, resources);
    exclusive_cpus(&spec)
        .into_iter()
        .map(|(container, cpus)| (container.to_owned(), cpus))
        .collect()
}

fn requests(pod: &Pod, resources: &ContainerResources) -> Requests {
    let mut spec = pod.spec.clone().unwrap_or_default();
    set_resources(&mut spec, resources);
    pod_requests(&spec)
}

impl Allocations {
    pub(crate) fn new(allocatable: &BTreeMap<String, Quantity>, has_static_cpus: bool) -> Self {
        let pods_max = allocatable
            .get("pods")
            .and_then(quantity::whole)
            .unwrap_or(i64::MAX);
        Self {
            allocatable: Requests::of(allocatable),
            pods_max,
            has_static_cpus,
            pods: Mutex::default(),
            burstable_cpu: watch::Sender::new(0),
        }
    }

    /// Follows the CPU requests of all admitted Burstable pods, in millicores.
    pub(crate) fn burstable_cpu(&self) -> watch::Receiver<i64> {
        self.burstable_cpu.subscribe()
    }

    fn publish_burstable_cpu(&self, pods: &BTreeMap<String, Entry>) {
        // BestEffort pods request nothing.
        let burstable = pods.values().filter(|it| it.is_admitted && !it.guaranteed);
        let sum = burstable
            .map(|it| it.requests.cpu)
            .fold(0, i64::saturating_add);
        self.burstable_cpu
            .send_if_modified(|cpu| std::mem::replace(cpu, sum) != sum);
    }

    /// Allocates the desired resources if they fit. Returns the pod's current allocation.
    pub(crate) fn update(
        &self,
        pod: &Pod,
        wanted: &ContainerResources,
        wake: &Arc<Notify>,
    ) -> Allocation {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let mut pods = self.pods.lock();
        let entry = pods
            .entry(uid.clone())
            .or_insert_with(|| Entry::adopt(pod, wanted, wake));
        if entry.allocation.resources == *wanted {
            entry.wanted = None;
            entry.allocation.deferred = None;
            return entry.allocation.clone();
        }
        let generation = pod.metadata.generation.unwrap_or(0);
        if self.has_static_cpus
            && own_cpus(pod, &entry.allocation.resources) != own_cpus(pod, wanted)
        {
            let message =
                "Exclusive CPUs cannot be resized with the static CPU manager policy".to_owned();
            entry.wanted = None;
            entry.allocation.deferred = Some(Deferred {
                generation,
                reason: "Infeasible",
                message,
            });
            return entry.allocation.clone();
        }
        entry.wanted = Some(Wanted {
            resources: wanted.clone(),
            requests: requests(pod, wanted),
            generation,
            since: entry
                .wanted
                .as_ref()
                .map_or_else(Instant::now, |wanted| wanted.since),
        });
        self.resize(&mut pods);
        pods.get(&uid)
            .map(|entry| entry.allocation.clone())
            .unwrap_or_default()
    }

    /// Admits a pod that [`Allocations::update`] knows, if it fits. A running pod is always
    /// admitted.
    ///
    /// # Errors
    /// The insufficient resource.
    pub(crate) fn admit(&self, uid: &str, is_running: bool) -> Result<(), Shortage> {
        let mut pods = self.pods.lock();
        let Some(entry) = pods.get(uid).filter(|entry| !entry.is_admitted) else {
            return Ok(());
        };
        let requests = entry.requests;
        let is_critical = entry.priority >= CRITICAL;
        let mut victims = Vec::new();
        while !is_running && let Some(shortage) = self.shortage_for_new(&pods, uid, requests) {
            // Pick the least important pod that uses the resource; among equals, the largest user.
            let others = pods
                .iter_mut()
                .filter(|(_, other)| is_critical && other.has_room() && other.priority < CRITICAL);
            let victim = others
                .filter(|(_, other)| shortage.part_of(other.requests) > 0)
                .min_by_key(|(_, other)| {
                    (
                        other.guaranteed,
                        other.priority,
                        Reverse(shortage.part_of(other.requests)),
                    )
                });
            let Some((victim, entry)) = victim else {
                pods.iter_mut()
                    .filter(|(uid, _)| victims.contains(*uid))
                    .for_each(|(_, it)| it.is_preempted = false);
                return Err(shortage);
            };
            entry.is_preempted = true;
            entry.wake.notify_one();
            victims.push(victim.clone());
        }
        pods.get_mut(uid)
            .into_iter()
            .for_each(|entry| entry.is_admitted = true);
        self.publish_burstable_cpu(&pods);
        Ok(())
    }

    /// Whether a critical pod has preempted this one.
    pub(crate) fn is_preempted(&self, uid: &str) -> bool {
        self.pods
            .lock()
            .get(uid)
            .is_some_and(|entry| entry.is_preempted)
    }

    fn shortage_for_new(
        &self,
        pods: &BTreeMap<String, Entry>,
        uid: &str,
        requests: Requests,
    ) -> Option<Shortage> {
        let used = i64::try_from(pods.values().filter(|other| other.has_room()).count())
            .unwrap_or(i64::MAX);
        let full = Shortage {
            resource: "pods",
            requested: 1,
            used,
            capacity: self.pods_max,
        };
        (used >= self.pods_max)
            .then_some(full)
            .or_else(|| self.shortage(pods, uid, Requests::default(), requests))
    }

    /// Frees the allocation of a terminated pod.
    pub(crate) fn remove(&self, uid: &str) {
        let mut pods = self.pods.lock();
        if pods.remove(uid).is_some() {
            self.resize(&mut pods);
        }
    }

    /// Applies pending resizes that fit: first those that need no more than before, then by
    /// priority and QoS class, then those that have waited longest.
    fn resize(&self, pods: &mut BTreeMap<String, Entry>) {
        let mut waiting: Vec<String> = pods
            .iter()
            .filter(|(_, it)| it.wanted.is_some())
            .map(|(uid, _)| uid.clone())
            .collect();
        waiting.sort_by_key(|uid| {
            pods.get(uid)
                .and_then(|entry| Some((entry, entry.wanted.as_ref()?)))
                .map(|(it, wanted)| {
                    let grows = wanted.requests.cpu > it.requests.cpu
                        || wanted.requests.memory > it.requests.memory;
                    (
                        grows,
                        Reverse(it.priority),
                        Reverse(it.guaranteed),
                        wanted.since,
                    )
                })
        });
        // A pod that shrinks can make room for one before it.
        while let Some(i) = waiting
            .iter()
            .position(|uid| self.shortage_for_resize(pods, uid).is_none())
        {
            let Some(entry) = pods.get_mut(&waiting.remove(i)) else {
                continue;
            };
            let Some(wanted) = entry.wanted.take() else {
                continue;
            };
            entry.requests = wanted.requests;
            entry.allocation = Allocation {
                resources: wanted.resources,
                resized: wanted.generation,
                deferred: None,
            };
            entry.wake.notify_one();
        }
        self.publish_burstable_cpu(pods);
        for uid in waiting {
            let message = self
                .shortage_for_resize(pods, &uid)
                .map(|shortage| shortage.to_string());
            let Some(entry) = pods.get_mut(&uid) else {
                continue;
            };
            let generation = entry.wanted.as_ref().map_or(0, |wanted| wanted.generation);
            entry.allocation.deferred = message.map(|message| Deferred {
                generation,
                reason: "Deferred",
                message,
            });
        }
    }

    fn shortage_for_resize(&self, pods: &BTreeMap<String, Entry>, uid: &str) -> Option<Shortage> {
        let entry = pods.get(uid)?;
        self.shortage(pods, uid, entry.requests, entry.wanted.as_ref()?.requests)
    }

    /// The resource that is insufficient to grow a pod's allocation.
    fn shortage(
        &self,
        pods: &BTreeMap<String, Entry>,
        uid: &str,
        allocated: Requests,
        wanted: Requests,
    ) -> Option<Shortage> {
        let others = || {
            pods.iter()
                .filter(|(other, entry)| *other != uid && entry.has_room())
        };
        let lacks = |resource: &'static str, of: fn(&Requests) -> i64| {
            let used = others()
                .map(|(_, other)| of(&other.requests))
                .fold(0, i64::saturating_add);
            let requested = of(&wanted);
            let capacity = of(&self.allocatable);
            (requested > of(&allocated) && requested.saturating_add(used) > capacity).then_some(
                Shortage {
                    resource,
                    requested,
                    used,
                    capacity,
                },
            )
        };
        lacks("cpu", |requests| requests.cpu)
            .or_else(|| lacks("memory", |requests| requests.memory))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;
    use crate::config::resources_of;

    struct Node(Allocations);

    fn node(cpu: &str) -> Node {
        Node(Allocations::new(
            &BTreeMap::from([("cpu".to_owned(), Quantity(cpu.to_owned()))]),
            true,
        ))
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
        /// The pod's allocated amount, marked if a resize is pending.
        fn update(&self, name: &str, cpu: &str, more: &Value) -> String {
            let pod = pod(name, cpu, more);
            let allocated = self.0.update(
                &pod,
                &resources_of(pod.spec.as_ref().unwrap()),
                &Arc::default(),
            );
            self.0.admit(name, true).unwrap();
            let cpu = allocated.resources["c"].requests.as_ref().unwrap()["cpu"]
                .0
                .clone();
            if allocated.deferred.is_some() {
                format!("{cpu} waits")
            } else {
                cpu
            }
        }
    }

    #[test]
    fn a_pod_without_room_is_rejected() {
        let allocatable = [("cpu", "1"), ("memory", "1Ki"), ("pods", "2")];
        let allocatable =
            allocatable.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
        let node = Allocations::new(&allocatable.into(), false);
        let admit = |name: &str, cpu: &str, is_running: bool| {
            let pod = pod(name, cpu, &Value::Null);
            node.update(
                &pod,
                &resources_of(pod.spec.as_ref().unwrap()),
                &Arc::default(),
            );
            node.admit(name, is_running)
                .map_err(|shortage| (shortage.reason(), shortage.to_string()))
        };
        let text =
            "Node didn't have enough resource: cpu, requested: 2000, used: 0, capacity: 1000";
        assert_eq!(
            admit("large", "2", false),
            Err(("OutOfcpu", text.to_owned()))
        );
        assert_eq!(
            admit("a", "600m", false),
            Ok(()),
            "what the other wanted does not count"
        );
        assert_eq!(admit("a", "600m", false), Ok(()));
        assert_eq!(admit("b", "600m", false).unwrap_err().0, "OutOfcpu");
        assert_eq!(
            admit("b", "600m", true),
            Ok(()),
            "it runs since before the kubelet's start"
        );
        let text = "Node didn't have enough resource: pods, requested: 1, used: 2, capacity: 2";
        assert_eq!(admit("c", "0", false), Err(("OutOfpods", text.to_owned())));
        node.remove("a");
        assert_eq!(admit("c", "0", false), Ok(()));
    }

    #[test]
    fn a_critical_pod_preempts_others_if_that_is_enough() {
        let node = node("1");
        for (name, cpu, priority) in [
            ("idle", "0", -1),
            ("small", "100m", 0),
            ("big", "400m", 0),
            ("high", "500m", 9),
        ] {
            node.update(name, cpu, &json!({"priority": priority}));
        }
        let admit = |name: &str, cpu: &str| {
            let pod = pod(name, cpu, &json!({"priority": CRITICAL}));
            node.0.update(
                &pod,
                &resources_of(pod.spec.as_ref().unwrap()),
                &Arc::default(),
            );
            (
                node.0.admit(name, false).is_ok(),
                ["idle", "small", "big", "high"].map(|uid| node.0.is_preempted(uid)),
            )
        };
        assert_eq!(admit("huge", "2"), (false, [false; 4]));
        assert_eq!(admit("fits", "300m"), (true, [false, false, true, false]));
    }

    #[test]
    fn exclusive_cpus_cannot_be_resized() {
        let node = node("4").0;
        let refusal = |cpu: &str, memory: &str| {
            let mut pod = pod("a", cpu, &Value::Null);
            let amounts = json!({"cpu": cpu, "memory": memory});
            let spec = pod.spec.as_mut().unwrap();
            spec.containers[0].resources =
                from_value(json!({"requests": amounts, "limits": amounts})).unwrap();
            let wanted = resources_of(spec);
            node.update(&pod, &wanted, &Arc::default())
                .deferred
                .map(|deferred| deferred.reason)
        };
        assert_eq!(
            [
                refusal("1", "2Ki"),
                refusal("100m", "2Ki"),
                refusal("1", "1Ki")
            ],
            [None, Some("Infeasible"), None]
        );
    }

    #[test]
    fn a_resize_waits_until_the_node_has_enough() {
        let node = node("1");
        let none = Value::Null;
        assert_eq!(node.update("a", "600m", &none), "600m");
        assert_eq!(node.update("b", "300m", &none), "300m");
        assert_eq!(node.update("b", "500m", &none), "300m waits");
        let pod = pod("b", "500m", &none);
        let allocated = node.0.update(
            &pod,
            &resources_of(pod.spec.as_ref().unwrap()),
            &Arc::default(),
        );
        let text =
            "Node didn't have enough resource: cpu, requested: 500, used: 600, capacity: 1000";
        assert_eq!(
            allocated.deferred,
            Some(Deferred {
                generation: 2,
                reason: "Deferred",
                message: text.to_owned()
            })
        );
        assert_eq!(node.update("a", "500m", &none), "500m");
        assert_eq!(
            node.update("b", "500m", &none),
            "500m",
            "the other pod has shrunk"
        );
        assert_eq!(node.update("b", "600m", &none), "500m waits");
        assert_eq!(
            node.update("b", "500m", &none),
            "500m",
            "the resize was taken back"
        );
    }

    #[test]
    fn the_most_important_pod_is_resized_first() {
        let node = node("1");
        let important = json!({"priority": 1000});
        for (name, cpu) in [("big", "600m"), ("a", "100m"), ("b", "100m")] {
            node.update(
                name,
                cpu,
                if name == "b" {
                    &important
                } else {
                    &Value::Null
                },
            );
        }
        assert_eq!(node.update("a", "600m", &Value::Null), "100m waits");
        assert_eq!(node.update("b", "600m", &important), "100m waits");
        node.0.remove("big");
        assert_eq!(node.update("a", "600m", &Value::Null), "100m waits");
        assert_eq!(node.update("b", "600m", &important), "600m");
    }

    #[test]
    fn allocations_are_restored_from_pod_status() {
        let node = node("1");
        let status = json!({
            "name": "c",
            "allocatedResources": {"cpu": "200m"},
            "resources": {"requests": {"cpu": "200m"}},
            "image": "",
            "imageID": "",
            "ready": true,
            "restartCount": 0,
        });
        node.update("big", "700m", &Value::Null);
        assert_eq!(
            node.update(
                "a",
                "400m",
                &json!({"status": {"containerStatuses": [status]}})
            ),
            "200m waits"
        );
    }
}
