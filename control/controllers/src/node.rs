//! The properties of a node that several controllers use.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use skep_informer::{Index, Informers};

/// The taint with which an administrator declares that the node is shut down (KEP-2268).
pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Whether the Ready condition is true.
pub(crate) fn is_ready(node: &Node) -> bool {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether load balancers may send connections to the node.
pub(crate) fn takes_load_balancers(node: &Node) -> bool {
    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
    !node
        .metadata
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(excluded))
}

pub(crate) fn is_out_of_service(node: &Node) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == OUT_OF_SERVICE)
}

/// The InternalIPs, in their canonical text.
pub(crate) fn internal_addresses(node: &Node) -> Vec<String> {
    let all = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let internal = all
        .filter(|one| one.type_ == "InternalIP")
        .filter_map(|one| one.address.parse::<IpAddr>().ok());
    internal.map(|ip| ip.to_string()).collect()
}

pub(crate) fn by_internal_address(informers: &Informers) -> Index<Node> {
    informers
        .get()
        .index("internal-address", internal_addresses)
}
