//! TaintToleration.

use k8s_openapi::api::core::v1::{Taint, Toleration};

use crate::framework::{
    ClusterEvent, Cycle, NodeScore, Plugin, PreFilterResult, Refusal, SCORE_MAX, filter_by, scale_to_highest,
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
        filter_by(Refusal::unresolvable("node(s) had untolerated taint(s)"), |node| tolerates_node(tolerations, node))
    }

    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, _: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        let tolerations = tolerations(cycle.pod);
        Some(Box::new(|node| {
            untolerated(tolerations, node).map(|taint| i64::from(taint.effect == "PreferNoSchedule")).sum()
        }))
    }

    /// Fewer is better.
    fn normalize(&self, scores: &mut [i64]) {
        scale_to_highest(scores);
        scores.iter_mut().for_each(|score| *score = SCORE_MAX - *score);
    }
}

/// Whether a toleration matches a taint.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let Toleration { key, operator, value, effect, .. } = toleration;
    let [key, operator, value, effect, taint_value] =
        [key, operator, value, effect, &taint.value].map(|text| text.as_deref().unwrap_or_default());
    (effect.is_empty() || effect == taint.effect)
        && match operator {
            // Without a key it matches every taint.
            "Exists" => key.is_empty() || key == taint.key,
            "" | "Equal" => key == taint.key && value == taint_value,
            _ => false,
        }
}

/// Whether no taint of a node keeps a pod with these tolerations away.
pub(crate) fn tolerates_node(tolerations: &[Toleration], node: &NodeInfo) -> bool {
    !untolerated(tolerations, node).any(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
}

pub(super) fn tolerations(pod: &PodInfo) -> &[Toleration] {
    pod.spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

fn untolerated<'a>(tolerations: &'a [Toleration], node: &'a NodeInfo) -> impl Iterator<Item = &'a Taint> {
    node.taints().iter().filter(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn tolerations_cover_taints_as_upstream_says() {
        let taint: Taint = from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"})).unwrap();
        for (expected, toleration) in [
            (true, json!({"key": "k", "value": "v", "effect": "NoSchedule"})),
            (true, json!({"key": "k", "operator": "Equal", "value": "v"})),
            (true, json!({"key": "k", "operator": "Exists"})),
            (true, json!({"operator": "Exists"})),
            (false, json!({"key": "k", "value": "w"})),
            (false, json!({"key": "other", "operator": "Exists"})),
            (false, json!({"key": "k", "operator": "Exists", "effect": "NoExecute"})),
            (false, json!({"value": "v"})),
        ] {
            let parsed: Toleration = from_value(toleration.clone()).unwrap();
            assert_eq!(tolerates(&parsed, &taint), expected, "{toleration}");
        }
    }
}
