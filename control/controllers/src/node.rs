//! The properties of a node that several controllers use.

use k8s_openapi::api::core::v1::Node;

/// The taint with which an administrator declares that the node is shut down (KEP-2268).
pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Whether the Ready condition is true.
pub(crate) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether load balancers may send connections to the node.
pub(crate) fn takes_load_balancers(node: &Node) -> bool {
    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
    !node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(excluded))
}

pub(crate) fn is_out_of_service(node: &Node) -> bool {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == OUT_OF_SERVICE)
}
