//! A simulated DaemonSet with nodes and pods. Each [`World::step`] checks that the plan stays
//! within its bounds and touches only its own pods.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::*;
use crate::daemonset::pods::is_updated;
use crate::owner::is_controlled_by;

/// Pods with this image never become ready.
pub(super) const BROKEN: &str = "broken";

pub(super) struct World {
    pub(super) set: DaemonSet,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) backoff: HashMap<String, SignedDuration>,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    clock: Timestamp,
    created: usize,
}

impl World {
    pub(super) fn new(nodes: usize, strategy: Value) -> Self {
        let set = json!({
            "metadata": {"name": "logs", "namespace": "default", "uid": "d", "generation": 1},
            "spec": {
                "revisionHistoryLimit": 2,
                "updateStrategy": strategy,
                "selector": {"matchLabels": {"app": "logs"}},
                "template": {
                    "metadata": {"labels": {"app": "logs"}},
                    "spec": {"containers": [{"name": "c", "image": "a"}]},
                },
            },
        });
        // A pod with the same labels and another owner.
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "x",
            "uid": "x",
            "controller": true,
        });
        let foreign = json!({
            "metadata": {
                "name": "foreign",
                "uid": "foreign",
                "labels": {"app": "logs"},
                "ownerReferences": [owner],
            },
            "spec": {"containers": [{"name": "c", "image": "a"}], "nodeName": "node-0"},
        });
        let mut world = Self {
            set: from_value(set).unwrap(),
            nodes: Vec::new(),
            backoff: HashMap::new(),
            pods: vec![Arc::new(from_value(foreign).unwrap())],
            revisions: Vec::new(),
            clock: "2026-01-01T00:00:00Z".parse().unwrap(),
            created: 0,
        };
        (0..nodes).for_each(|_| world.add_node());
        world
    }

    pub(super) fn plan(&self) -> Plan {
        plan(&Observed {
            daemon_set: Arc::new(self.set.clone()),
            pods: self.pods.clone(),
            revisions: self.revisions.clone(),
            nodes: self.nodes.clone(),
            backoff: self.backoff.clone(),
            now: self.clock,
        })
    }

    /// The pods for a node that are not being deleted.
    fn pods_of(&self, node: &str) -> Vec<&Arc<Pod>> {
        let own = self
            .pods
            .iter()
            .filter(|pod| is_controlled_by(&pod.metadata, "d") && !is_terminating(pod));
        own.filter(|pod| target_node(pod) == Some(node) && !pod::is_terminal(pod))
            .collect()
    }

    fn available(&self) -> usize {
        let names = self.nodes.iter().map(|node| name(node.as_ref()));
        names
            .filter(|node| self.pods_of(node).iter().any(|pod| pod::is_ready(pod)))
            .count()
    }

    /// One reconcile. Returns whether it changed anything.
    pub(super) fn step(&mut self) -> bool {
        self.step_until(usize::MAX)
    }

    /// One reconcile that is killed after some writes.
    pub(super) fn step_until(&mut self, writes: usize) -> bool {
        let mut left = 0..writes;
        let mut is_killed = || left.next().is_none();
        let plan = self.plan();
        let available = self.available();
        let pairs = self.pairs();
        let revision = DaemonSet::pod_label(&plan.history.update).to_owned();
        let spec = pod_spec(&self.set);
        let is_wanted = |pod: &Pod| {
            let mut nodes = self.nodes.iter();
            nodes.any(|node| {
                Some(name(node.as_ref())) == target_node(pod)
                    && Placement::of(&spec, node) != Placement::Leave
            })
        };
        // Only a rolling update deletes ready pods that are alone on a node that wants them.
        let updates = plan
            .delete
            .iter()
            .all(|pod| is_wanted(pod) && !is_updated(&self.set, pod, &revision));
        if is_killed() {
            return true;
        }
        let mut changed = plan.history.play(&mut self.revisions)
            || !plan.create.is_empty()
            || !plan.delete.is_empty();
        for gone in &plan.delete {
            if is_killed() {
                return true;
            }
            assert!(
                is_controlled_by(&gone.metadata, "d"),
                "deletes what it does not own: {gone:?}"
            );
            let pod = self
                .pods
                .iter_mut()
                .find(|pod| pod.metadata.uid == gone.metadata.uid)
                .unwrap();
            Arc::make_mut(pod).metadata.deletion_timestamp = Some(Time(self.clock));
        }
        for mut pod in plan.create {
            if is_killed() {
                return true;
            }
            self.created += 1;
            pod.metadata.name = Some(format!("pod-{}", self.created));
            pod.metadata.uid.clone_from(&pod.metadata.name);
            pod.metadata.creation_timestamp = Some(Time(self.clock));
            self.pods.push(Arc::new(pod));
        }
        let desired = self
            .nodes
            .iter()
            .filter(|node| Placement::of(&spec, node) == Placement::Run)
            .count();
        let rolling = self
            .set
            .spec
            .update_strategy
            .as_ref()
            .unwrap()
            .rolling_update
            .clone()
            .unwrap_or_default();
        let bound = |value: Option<_>| {
            usize::try_from(
                value.map_or(0, |value| crate::deployment::scaled_value(&value, 0, true)),
            )
            .unwrap()
        };
        let surge = bound(rolling.max_surge);
        let unavailable = bound(rolling.max_unavailable);
        assert!(
            self.pairs() <= pairs.max(surge),
            "{} nodes with two pods, at most {surge}",
            self.pairs()
        );
        if updates {
            let least = desired.saturating_sub(unavailable);
            assert!(
                self.available() >= available.min(least),
                "{} available, at least {least}",
                self.available()
            );
        }
        if is_killed() {
            return true;
        }
        changed |= self.set.status.as_ref() != Some(&plan.status);
        self.set.status = Some(plan.status);
        changed
    }

    /// Nodes with two pods of which the old one is ready.
    fn pairs(&self) -> usize {
        let pods = self
            .nodes
            .iter()
            .map(|node| self.pods_of(name(node.as_ref())));
        pods.filter(|pods| pods.len() > 1 && pods.iter().any(|pod| pod::is_ready(pod)))
            .count()
    }

    /// The scheduler binds a pod; the kubelet makes it ready or removes it. Returns whether
    /// anything changed.
    pub(super) fn step_pod(&mut self, index: usize) -> bool {
        let Some(pod) = self
            .pods
            .get(index)
            .filter(|pod| is_controlled_by(&pod.metadata, "d"))
        else {
            return false;
        };
        let node = target_node(pod).unwrap().to_owned();
        let exists = self.nodes.iter().any(|it| name(it.as_ref()) == node);
        let broken = pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(BROKEN);
        // The pod garbage collector deletes bound pods of a node that is gone.
        if is_terminating(pod) || !exists && pod::node_name(pod).is_some() {
            self.pods.remove(index);
        } else if exists && pod::node_name(pod).is_none() {
            Arc::make_mut(&mut self.pods[index])
                .spec
                .as_mut()
                .unwrap()
                .node_name = Some(node);
        } else if exists && !broken && !pod::is_terminal(pod) && !pod::is_ready(pod) {
            self.set_ready(index, "True");
        } else {
            return false;
        }
        true
    }

    /// Runs the controller and the pods until nothing changes.
    pub(super) fn run(&mut self) {
        for _ in 0..200 {
            let mut changed = self.step();
            for index in (0..self.pods.len()).rev() {
                changed |= self.step_pod(index);
            }
            if !changed {
                return;
            }
        }
        panic!("does not converge: {:?}", self.images());
    }

    /// The image of the pod on each node. There must be at most one.
    pub(super) fn images(&self) -> Vec<Option<String>> {
        let image = |pod: &Arc<Pod>| {
            pod.spec.as_ref().unwrap().containers[0]
                .image
                .clone()
                .unwrap()
        };
        let pods = self
            .nodes
            .iter()
            .map(|node| self.pods_of(name(node.as_ref())));
        pods.map(|pods| pods.first().map(|pod| image(pod)))
            .collect()
    }

    pub(super) fn pod_of(&self, node: &str) -> &Pod {
        self.pods_of(node).first().unwrap()
    }

    pub(super) fn set_image(&mut self, image: &str) {
        self.set.spec.template.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }

    pub(super) fn set_strategy(&mut self, strategy: Value) {
        self.set.spec.update_strategy = Some(from_value(strategy).unwrap());
    }

    pub(super) fn add_node(&mut self) {
        let number = self.nodes.last().map_or(0, |node| {
            name(node.as_ref())["node-".len()..]
                .parse::<usize>()
                .unwrap()
                + 1
        });
        self.nodes.push(Arc::new(
            from_value(json!({"metadata": {"name": format!("node-{number}")}})).unwrap(),
        ));
    }

    pub(super) fn remove_node(&mut self, index: usize) {
        if index < self.nodes.len() {
            self.nodes.remove(index);
        }
    }

    /// Taints a node, or removes the taint if the effect is empty.
    pub(super) fn taint(&mut self, index: usize, effect: &str) {
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        let taints = (!effect.is_empty()).then(|| json!([{"key": "k", "effect": effect}]));
        Arc::make_mut(node).spec = Some(from_value(json!({"taints": taints})).unwrap());
    }

    /// Deletes a pod externally.
    pub(super) fn delete(&mut self, index: usize) {
        let own = self
            .pods
            .iter_mut()
            .filter(|pod| is_controlled_by(&pod.metadata, "d"));
        if let Some(pod) = own.into_iter().nth(index) {
            Arc::make_mut(pod).metadata.deletion_timestamp = Some(Time(self.clock));
        }
    }

    pub(super) fn set_phase(&mut self, index: usize, phase: &str) {
        let own = self
            .pods
            .iter_mut()
            .filter(|pod| is_controlled_by(&pod.metadata, "d"));
        if let Some(pod) = own.into_iter().nth(index) {
            Arc::make_mut(pod).status = Some(from_value(json!({"phase": phase})).unwrap());
        }
    }

    /// Sets the condition Ready of a running pod.
    pub(super) fn set_ready(&mut self, index: usize, ready: &str) {
        let Some(pod) = self
            .pods
            .get_mut(index)
            .filter(|pod| !pod::is_terminal(pod))
        else {
            return;
        };
        let condition =
            json!({"type": "Ready", "status": ready, "lastTransitionTime": Time(self.clock)});
        Arc::make_mut(pod).status =
            Some(from_value(json!({"phase": "Running", "conditions": [condition]})).unwrap());
    }
}
