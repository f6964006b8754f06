//! TaintToleration.

use k8s_openapi::api::core::v1::{Taint, Toleration};
use skep_kubernetes::tolerates;

use crate::framework::{
    ClusterEvent, Cycle, NodeScore, Plugin, PreFilterResult, Refusal, SCORE_MAX, filter_by,
    scale_to_highest,
};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

/// Filters out nodes with taints that the pod does not tolerate, and prefers nodes with fewer
/// `PreferNoSchedule` taints.
pub(super) struct TaintToleration;

impl Plugin for TaintToleration {
    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        matches!(event, ClusterEvent::Node(node) if tolerates_node(tolerations(pod), node))
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let tolerations = tolerations(cycle.pod);
        filter_by(
            Refusal::unresolvable("node(s) had untolerated taint(s)"),
            |node| tolerates_node(tolerations, node),
        )
    }

    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, _: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        let tolerations = tolerations(cycle.pod);
        Some(Box::new(|node| {
            untolerated(tolerations, node)
                .map(|taint| i64::from(taint.effect == "PreferNoSchedule"))
                .sum()
        }))
    }

    /// Fewer is better.
    fn normalize(&self, scores: &mut [i64]) {
        scale_to_highest(scores);
        scores
            .iter_mut()
            .for_each(|score| *score = SCORE_MAX - *score);
    }
}

/// Whether these tolerations cover every taint of a node that blocks scheduling.
pub(crate) fn tolerates_node(tolerations: &[Toleration], node: &NodeInfo) -> bool {
    !untolerated(tolerations, node)
        .any(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
}

pub(super) fn tolerations(pod: &PodInfo) -> &[Toleration] {
    pod.spec()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default()
}

fn untolerated<'a>(
    tolerations: &'a [Toleration],
    node: &'a NodeInfo,
) -> impl Iterator<Item = &'a Taint> {
    node.taints().iter().filter(|taint| {
        !tolerations
            .iter()
            .any(|toleration| tolerates(toleration, taint))
    })
}
