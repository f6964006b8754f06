//! A node and the resources that its pods use.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::pod_info::PodResources;
use crate::resources::Resources;

/// The index of a node in the snapshot. The index of a removed node can be reused.
pub(crate) type NodeId = usize;

/// A node and the resources that its pods use.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// The node, with only `allocatable` and `declaredFeatures` in its status. `None` while only
    /// its pods are known; plugins never see such a node.
    pub node: Option<Arc<Node>>,
    /// `status.allocatable`.
    pub allocatable: Resources,
    /// The sum of its pods' requests.
    pub requested: Resources,
    /// The sums of its pods' `cpu` and `memory` for scoring.
    pub(crate) non_zero_requested: [i64; 2],
    pub(crate) id: NodeId,
    name: Arc<str>,
    pub(crate) is_unschedulable: bool,
    /// Avoids a cache miss on the Node object.
    has_taints: bool,
    pods: Vec<Arc<PodResources>>,
    /// Pending pods that are nominated for this node.
    pub(crate) nominated: Vec<Arc<PodResources>>,
    simulated: Vec<(Arc<PodResources>, i32)>,
}

impl NodeInfo {
    pub(crate) fn new(id: NodeId, name: Arc<str>) -> Self {
        Self {
            id,
            name,
            ..Self::default()
        }
    }

    pub(crate) fn set_node(&mut self, node: Option<Arc<Node>>) {
        let status = node.as_ref().and_then(|node| node.status.as_ref());
        let spec = node.as_ref().and_then(|node| node.spec.as_ref());
        self.allocatable = Resources::of(status.and_then(|status| status.allocatable.as_ref()));
        self.is_unschedulable = spec.is_some_and(|spec| spec.unschedulable == Some(true));
        self.has_taints = spec.is_some_and(|spec| spec.taints.is_some());
        self.node = node;
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<PodResources>) {
        self.requested.add(&pod.requests);
        for (sum, amount) in self
            .non_zero_requested
            .iter_mut()
            .zip(pod.non_zero_requests)
        {
            *sum = sum.saturating_add(amount);
        }
        self.pods.push(pod);
    }

    pub(crate) fn remove_pod(&mut self, pod: &Arc<PodResources>) {
        let Some(at) = self.pods.iter().rposition(|it| Arc::ptr_eq(it, pod)) else {
            return;
        };
        self.pods.swap_remove(at);
        // A sum that has saturated cannot be undone by subtraction.
        if self
            .requested
            .iter()
            .map(|(_, sum)| sum)
            .chain(self.non_zero_requested)
            .any(|sum| sum == i64::MAX)
        {
            (self.requested, self.non_zero_requested) = Default::default();
            return std::mem::take(&mut self.pods)
                .into_iter()
                .for_each(|pod| self.add_pod(pod));
        }
        self.requested.subtract(&pod.requests);
        for (sum, amount) in self
            .non_zero_requested
            .iter_mut()
            .zip(pod.non_zero_requests)
        {
            *sum = sum.saturating_sub(amount);
        }
    }

    /// Adds a pod to a copy of the node (1), or removes one (-1).
    pub(crate) fn simulate(&mut self, pod: &Arc<PodResources>, change: i32) {
        if change > 0 {
            self.add_pod(Arc::clone(pod));
        } else {
            self.remove_pod(pod);
        }
        match self
            .simulated
            .iter()
            .rposition(|(it, _)| Arc::ptr_eq(it, pod))
        {
            Some(at) => drop(self.simulated.swap_remove(at)),
            None => self.simulated.push((Arc::clone(pod), change)),
        }
    }

    /// The pods added to (1) or removed from (-1) this copy of the node. A filter that has counted
    /// the snapshot's pods adjusts its count by these.
    pub fn simulated(&self) -> impl Iterator<Item = (&PodResources, i32)> {
        self.simulated
            .iter()
            .map(|(pod, change)| (pod.as_ref(), *change))
    }

    /// The nominated pods that a pod must leave room for: the others with at least its priority.
    pub(crate) fn nominated_before<'a>(
        &'a self,
        pod: &'a PodResources,
    ) -> impl Iterator<Item = &'a Arc<PodResources>> {
        self.nominated
            .iter()
            .filter(|other| other.priority >= pod.priority && other.uid != pod.uid)
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.node.is_none() && self.pods.is_empty() && self.nominated.is_empty()
    }

    /// The pods on the node, in no order.
    pub fn pods(&self) -> &[Arc<PodResources>] {
        &self.pods
    }

    /// `NAMESPACE/NAME` of the claims that its pods use.
    pub(crate) fn claims(&self) -> impl Iterator<Item = &String> {
        self.pods.iter().flat_map(|pod| &pod.claims)
    }

    /// The name of the node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The value of a label of the node.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.node
            .as_ref()?
            .metadata
            .labels
            .as_ref()?
            .get(key)
            .map(String::as_str)
    }

    pub(crate) fn taints(&self) -> &[Taint] {
        let spec = self
            .node
            .as_ref()
            .filter(|_| self.has_taints)
            .and_then(|node| node.spec.as_ref());
        spec.and_then(|spec| spec.taints.as_deref())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_huge_request_leaves_no_trace() {
        let pod = |memory: i64| {
            let container = json!({"resources": {"requests": {"memory": memory.to_string()}}});
            Arc::new(PodResources::new(
                &from_value(json!({"spec": {"containers": [container]}})).unwrap(),
            ))
        };
        let mut node = NodeInfo::default();
        let huge = pod(i64::MAX);
        node.add_pod(pod(1000));
        node.add_pod(Arc::clone(&huge));
        node.remove_pod(&huge);
        assert_eq!(
            (node.requested.get("memory"), node.non_zero_requested[1]),
            (1000, 1000)
        );
    }
}
