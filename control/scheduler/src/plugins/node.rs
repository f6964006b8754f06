//! NodeName, NodeUnschedulable and NodeDeclaredFeatures.

use k8s_openapi::api::core::v1::Taint;
use skep_kubernetes::tolerates;

use super::taints::tolerations;
use crate::framework::{ClusterEvent, Cycle, Plugin, PreFilterResult, Refusal, filter_by};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

/// Filters out all nodes but the one in `spec.nodeName`.
pub(super) struct NodeName;

impl Plugin for NodeName {
    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let wanted = cycle
            .pod
            .spec()
            .and_then(|spec| spec.node_name.as_deref())
            .filter(|name| !name.is_empty());
        let Some(wanted) = wanted else {
            return Ok(None);
        };
        filter_by(
            Refusal::unresolvable("node(s) didn't match the requested node name"),
            move |node| node.name() == wanted,
        )
    }
}

/// Filters out cordoned nodes, unless the pod tolerates the taint.
pub(super) struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    fn is_helped_by(&self, _: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        matches!(event, ClusterEvent::Node(node) if !node.is_unschedulable)
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let key = "node.kubernetes.io/unschedulable".to_owned();
        let effect = "NoSchedule".to_owned();
        let taint = Taint {
            key,
            effect,
            ..Taint::default()
        };
        if tolerations(cycle.pod)
            .iter()
            .any(|toleration| tolerates(toleration, &taint))
        {
            return Ok(None);
        }
        filter_by(
            Refusal::unresolvable("node(s) were unschedulable"),
            |node| !node.is_unschedulable,
        )
    }
}

/// Filters out nodes whose `status.declaredFeatures` lack one that the pod uses (KEP-5328).
pub(super) struct NodeDeclaredFeatures;

impl Plugin for NodeDeclaredFeatures {
    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let mut needed = Vec::new();
        let mut rules = cycle
            .pod
            .containers()
            .flat_map(|container| container.restart_policy_rules.iter().flatten());
        if rules.any(|rule| rule.action == "RestartAllContainers") {
            needed.push("RestartAllContainersOnContainerExits");
        }
        if needed.is_empty() {
            return Ok(None);
        }
        filter_by(
            Refusal::unresolvable("node(s) didn't match Pod's required features"),
            move |node| {
                needed.iter().all(|needed| {
                    declared_features(node)
                        .iter()
                        .any(|feature| feature == needed)
                })
            },
        )
    }
}

fn declared_features(node: &NodeInfo) -> &[String] {
    let status = node.node.as_ref().and_then(|node| node.status.as_ref());
    status
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default()
}
