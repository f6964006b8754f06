//! The nodes and their pods. Updates are idempotent, and their cost does not depend on cluster
//! size.

mod images;
mod journal;
mod pod_index;
mod views;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::affinity_term::AffinityTerm;
use crate::node_info::{NodeId, NodeInfo};
use crate::pod_info::{PodClass, PodInfo, PodResources};
use crate::selector::token;
use images::{Image, Images};
use journal::Journal;
use pod_index::PodIndex;
pub(crate) use pod_index::PodQuery;
pub(crate) use views::Counts;
use views::Views;

/// A pod on a node, or nominated for one.
#[derive(Clone)]
pub(crate) struct Placed {
    pub(crate) pod: Arc<PodResources>,
    pub(crate) node: NodeId,
    /// The API has not confirmed the binding yet.
    pub(crate) is_assumed: bool,
}

/// The nodes and their pods, as plans see them. It is never copied or rebuilt.
#[derive(Default)]
pub struct Snapshot {
    /// By [`NodeId`].
    slots: Vec<NodeInfo>,
    free_slots: Vec<NodeId>,
    ids: HashMap<Arc<str>, NodeId>,
    /// The existing nodes, shuffled, so that any range of them samples all zones.
    order: Vec<NodeId>,
    /// By UID.
    pods: HashMap<Arc<str>, Placed>,
    nominated: HashMap<Arc<str>, Placed>,
    /// How many pods use each claim.
    claims: HashMap<String, i32>,
    namespaces: HashMap<String, BTreeMap<String, String>>,
    images: Images,
    index: PodIndex,
    /// The nodes that were added, removed or changed.
    node_journal: Journal<NodeId>,
    /// The pods that were added (1) or removed (-1).
    pod_journal: Journal<(Arc<PodClass>, NodeId, i32)>,
    views: Views,
}

impl Snapshot {
    /// All nodes, in no order.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &NodeInfo> {
        self.order.iter().map(|id| &self.slots[*id])
    }

    /// All nodes, beginning with the one at an index.
    pub(crate) fn nodes_from(&self, start: usize) -> impl Iterator<Item = &NodeInfo> {
        let (before, after) = self.order.split_at(start % self.order.len().max(1));
        after.iter().chain(before).map(|id| &self.slots[*id])
    }

    /// Drops the memoized views, which are then recomputed.
    pub(crate) fn clear_views(&mut self) {
        self.views = Views::default();
    }

    /// The node with this name.
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.node_at(*self.ids.get(name)?)
    }

    pub(crate) fn node_at(&self, id: NodeId) -> Option<&NodeInfo> {
        Some(&self.slots[id]).filter(|info| info.node.is_some())
    }

    pub(crate) fn namespace_labels(&self, name: &str) -> Option<&BTreeMap<String, String>> {
        self.namespaces.get(name)
    }

    pub(crate) fn pod(&self, uid: &str) -> Option<&Placed> {
        self.pods.get(uid)
    }

    /// The nominated node of a pending pod.
    pub(crate) fn nominated_node(&self, uid: &str) -> Option<&NodeInfo> {
        self.node_at(self.nominated.get(uid)?.node)
    }

    /// How many pods use the claim `NAMESPACE/NAME`.
    pub(crate) fn claim_users(&self, claim: &str) -> i32 {
        self.claims.get(claim).copied().unwrap_or(0)
    }

    pub(crate) fn image(&self, name: &str) -> Option<&Image> {
        self.images.get(name)
    }

    /// The terms of pods on nodes that select a pod, each once.
    pub(crate) fn terms_selecting<'a>(
        &'a self,
        pod: &'a PodClass,
    ) -> impl Iterator<Item = &'a Arc<AffinityTerm>> {
        self.index
            .terms_for(pod)
            .filter(|term| term.pods.selects(pod, self))
    }

    /// Adds or updates a node. Returns whether anything changed that filters look at.
    pub fn set_node(&mut self, node: &Node) -> bool {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let id = self.slot(name);
        self.images.set(
            id,
            node.status
                .as_ref()
                .and_then(|status| status.images.as_deref())
                .unwrap_or_default(),
        );
        let node = schedulable_part(node);
        match &self.slots[id].node {
            Some(known) if **known == node => return false,
            Some(_) => {}
            None => {
                self.order.push(id);
                let last = self.order.len() - 1;
                self.order.swap(last, token(name) as usize % (last + 1));
            }
        }
        self.slots[id].set_node(Some(Arc::new(node)));
        self.node_journal.push(id);
        true
    }

    /// Removes a node. Its pods stay until they are removed too.
    pub fn remove_node(&mut self, name: &str) {
        let Some(id) = self.node(name).map(|info| info.id) else {
            return;
        };
        self.order.retain(|other| *other != id);
        self.images.set(id, &[]);
        self.slots[id].set_node(None);
        self.node_journal.push(id);
        self.release(id);
    }

    /// Sets the labels of a namespace; `None` removes it.
    pub fn set_namespace(&mut self, name: &str, labels: Option<BTreeMap<String, String>>) {
        if self.namespaces.get(name) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => drop(self.namespaces.insert(name.to_owned(), labels)),
            None => drop(self.namespaces.remove(name)),
        }
        // Terms may select other pods now.
        self.pod_journal.interrupt();
    }

    /// Adds a pod that is about to be bound.
    pub fn assume(&mut self, pod: &PodInfo, node: &str) {
        self.set_pod(pod.resources.as_ref().clone(), node, true);
    }

    /// Adds or updates a pod on a node, and ends its nomination.
    pub(crate) fn set_pod(&mut self, mut pod: PodResources, node: &str, is_assumed: bool) {
        let ids = &self.ids;
        let is_same = |known: &&mut Placed| *known.pod == pod && ids.get(node) == Some(&known.node);
        if let Some(known) = self.pods.get_mut(&pod.uid).filter(is_same) {
            known.is_assumed = is_assumed;
            return;
        }
        self.remove_pod(&pod.uid);
        let node = self.slot(node);
        pod.class = self.index.add(&pod.class, node);
        self.pod_journal.push((Arc::clone(&pod.class), node, 1));
        for claim in &pod.claims {
            *self.claims.entry(claim.clone()).or_default() += 1;
        }
        let pod = Arc::new(pod);
        self.slots[node].add_pod(Arc::clone(&pod));
        self.pods.insert(
            Arc::clone(&pod.uid),
            Placed {
                pod,
                node,
                is_assumed,
            },
        );
    }

    /// Removes a pod from its node, or ends its nomination.
    pub fn remove_pod(&mut self, uid: &str) {
        if let Some(Placed { pod, node, .. }) = self.nominated.remove(uid) {
            self.slots[node]
                .nominated
                .retain(|other| other.uid != pod.uid);
            self.release(node);
        }
        let Some(Placed { pod, node, .. }) = self.pods.remove(uid) else {
            return;
        };
        self.index.remove(&pod.class, node);
        self.pod_journal.push((Arc::clone(&pod.class), node, -1));
        for claim in &pod.claims {
            match self.claims.get_mut(claim) {
                Some(users) if *users > 1 => *users -= 1,
                _ => drop(self.claims.remove(claim)),
            }
        }
        self.slots[node].remove_pod(&pod);
        self.release(node);
    }

    /// Reserves resources for a pending pod on a node, until it is bound or removed.
    pub fn nominate(&mut self, pod: &PodInfo, node: &str) {
        self.remove_pod(pod.uid());
        let pod = Arc::clone(&pod.resources);
        let node = self.slot(node);
        self.slots[node].nominated.push(Arc::clone(&pod));
        self.nominated.insert(
            Arc::clone(&pod.uid),
            Placed {
                pod,
                node,
                is_assumed: false,
            },
        );
    }

    /// The resources that a pod holds, on its node or by its nomination.
    pub(crate) fn room_of(&self, uid: &str) -> Option<&Placed> {
        self.pods.get(uid).or_else(|| self.nominated.get(uid))
    }

    fn slot(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(NodeInfo::default());
            self.slots.len() - 1
        });
        let name: Arc<str> = name.into();
        self.slots[id] = NodeInfo::new(id, Arc::clone(&name));
        self.ids.insert(name, id);
        id
    }

    fn release(&mut self, id: NodeId) {
        if self.slots[id].is_unused() {
            self.ids.remove(self.slots[id].name());
            self.free_slots.push(id);
        }
    }
}

/// The fields of a node that plugins use. Heartbeats change only other fields.
fn schedulable_part(node: &Node) -> Node {
    let ObjectMeta {
        name, uid, labels, ..
    } = &node.metadata;
    Node {
        metadata: ObjectMeta {
            name: name.clone(),
            uid: uid.clone(),
            labels: labels.clone(),
            ..ObjectMeta::default()
        },
        spec: node.spec.clone(),
        status: node.status.as_ref().map(|status| NodeStatus {
            allocatable: status.allocatable.clone(),
            declared_features: status.declared_features.clone(),
            ..NodeStatus::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn updates_are_idempotent_and_leak_nothing() {
        let mut snapshot = Snapshot::default();
        let asking = |name, cpu| pod(name, cpu, &json!({}));
        snapshot.assume(&asking("a", "100m"), "n");
        assert_eq!(snapshot.nodes().len(), 0, "the node is not known yet");
        assert!(snapshot.set_node(&node("n", "2", &json!({}))));
        assert!(
            !snapshot.set_node(&node("n", "2", &json!({"status": {"conditions": []}}))),
            "a heartbeat"
        );
        snapshot.assume(&asking("a", "150m"), "n");
        snapshot.assume(&asking("b", "50m"), "n");
        snapshot.nominate(&asking("c", "1"), "n");
        assert_eq!(snapshot.node("n").unwrap().requested.get("cpu"), 200);
        snapshot.remove_pod("a");
        snapshot.remove_pod("a");
        assert_eq!(snapshot.node("n").unwrap().requested.get("cpu"), 50);
        snapshot.remove_node("n");
        snapshot.remove_pod("b");
        snapshot.remove_pod("c");
        assert!(snapshot.ids.is_empty() && snapshot.index.is_empty());
        assert_eq!(snapshot.free_slots, [0]);
    }
}
