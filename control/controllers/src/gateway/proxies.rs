//! Selects the proxy nodes. Only they may read routes and certificates.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::{RoleBinding, RoleRef, Subject};
use kube::ResourceExt as _;
use skep_httproute::{NAMESPACE, PROXY_ANNOTATION, REPORT_ANNOTATION, Report};

use super::caches::{Caches, MADE};
use super::key::Key;
use super::write::{Change, Write};
use crate::node::{internal_addresses, is_ready, takes_load_balancers};
use crate::objects::{ObjectKey, name};
use crate::service::is_endpoint_address;

/// Nodes with this label, if any, are the proxies. A node cannot set it on itself.
const LABEL: &str = "node-role.kubernetes.io/ingress";
/// The number of proxies if no node has the label.
const COUNT: usize = 3;
/// The ClusterRole, and its binding in the namespace.
const ROLE: &str = "skep:ingress-proxy";
const RBAC: &str = "rbac.authorization.k8s.io";
const USER_PREFIX: &str = "system:node:";

fn is_cordoned(node: &Node) -> bool {
    node.spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true))
}

/// The node fields that the plans read.
pub(super) fn facts(node: &Node) -> impl PartialEq + '_ {
    let annotations = (node.annotations().get(PROXY_ANNOTATION), report(node));
    let provider = node.spec.as_ref().map(|spec| &spec.provider_id);
    (
        is_ready(node),
        is_cordoned(node),
        takes_load_balancers(node),
        node.labels().get(LABEL),
        annotations,
        provider,
    )
}

/// The listen addresses that a node reports, limited to its InternalIPs, which admission checks.
/// Those that would make an EndpointSlice or the Service invalid are left out.
pub(super) fn report(node: &Node) -> Report {
    let text = node.annotations().get(REPORT_ANNOTATION);
    let mut report: Report = text
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let own = BTreeSet::from_iter(internal_addresses(node));
    for addresses in report.values_mut() {
        let mut unused = own.clone();
        addresses.retain(|it| {
            it.port() != 0 && is_endpoint_address(it.ip()) && unused.remove(&it.ip().to_string())
        });
    }
    report.retain(|_, addresses| !addresses.is_empty());
    report
}

/// The nodes that are proxies now.
pub(super) fn current(caches: &Caches) -> Vec<Arc<Node>> {
    let binding = caches.bindings.get(&ObjectKey::new(NAMESPACE, ROLE));
    let subjects = binding
        .iter()
        .flat_map(|binding| binding.subjects.iter().flatten());
    let names = subjects.filter_map(|subject| subject.name.strip_prefix(USER_PREFIX));
    names
        .filter_map(|name| caches.nodes.get(&ObjectKey::new("", name)))
        .collect()
}

/// The keys of a node in [`Caches::proxy_roles`].
pub(super) fn roles(node: &Node) -> Vec<String> {
    let roles = [
        (LABEL, node.labels()),
        (PROXY_ANNOTATION, node.annotations()),
    ];
    roles
        .into_iter()
        .filter(|(key, it)| it.contains_key(*key))
        .map(|(key, _)| key.to_owned())
        .collect()
}

/// Keeps the current proxies while no other node is more suitable. Only then are `all` nodes read.
fn choose(
    labelled: Vec<Arc<Node>>,
    current: Vec<Arc<Node>>,
    all: impl FnOnce() -> Vec<Arc<Node>>,
) -> Vec<Arc<Node>> {
    if !labelled.is_empty() {
        return labelled;
    }
    let is_fit =
        |node: &Arc<Node>| takes_load_balancers(node) && is_ready(node) && !is_cordoned(node);
    if current.len() == COUNT && current.iter().all(is_fit) {
        return current;
    }
    let mut chosen: Vec<Arc<Node>> = all()
        .into_iter()
        .filter(|node| takes_load_balancers(node))
        .collect();
    let is_new = |node: &Node| {
        current
            .iter()
            .all(|it| it.metadata.name != node.metadata.name)
    };
    chosen.sort_by_cached_key(|node| {
        (
            !is_ready(node),
            is_cordoned(node),
            is_new(node),
            node.name_any(),
        )
    });
    chosen.truncate(COUNT);
    chosen
}

pub(super) fn plan(caches: &Caches) -> Vec<Write> {
    let is_needed = caches.services_made.len(MADE) > 0;
    let nodes = match is_needed {
        true => choose(caches.proxy_roles.get(LABEL), current(caches), || {
            caches.nodes.all()
        }),
        false => Vec::new(),
    };
    let chosen: BTreeSet<String> = nodes.iter().map(|node| node.name_any()).collect();
    let subject = |name: &String| Subject {
        api_group: Some(RBAC.to_owned()),
        kind: "User".to_owned(),
        name: format!("{USER_PREFIX}{name}"),
        namespace: None,
    };
    let key = ObjectKey::new(NAMESPACE, ROLE);
    let wanted = (!chosen.is_empty()).then(|| RoleBinding {
        metadata: Key::Proxies.mark(&key),
        role_ref: RoleRef {
            api_group: Some(RBAC.to_owned()),
            kind: "ClusterRole".to_owned(),
            name: ROLE.to_owned(),
        },
        subjects: Some(chosen.iter().map(subject).collect()),
    });
    let binding = Change::plan(caches.bindings.get(&key), wanted, |wanted, it| {
        it.subjects = wanted.subjects;
    });
    let added = nodes
        .into_iter()
        .filter(|node| !node.annotations().contains_key(PROXY_ANNOTATION));
    let removed = caches
        .proxy_roles
        .get(PROXY_ANNOTATION)
        .into_iter()
        .filter(|node| !chosen.contains(name(&**node)));
    let told = added
        .map(|node| Write::Node(node, true))
        .chain(removed.map(|node| Write::Node(node, false)));
    // Grant the permission first.
    binding
        .map(Write::Binding)
        .into_iter()
        .chain(told)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn three_fit_nodes_are_chosen_unless_some_have_the_label() {
        let node = |name: &str, ready: &str, label: &str| -> Arc<Node> {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            from_value(json!({"metadata": {"name": name, "labels": {label: ""}}, "status": status}))
                .unwrap()
        };
        let mut nodes = ["a", "b", "c", "d", "e"].map(|name| node(name, "True", "x"));
        let chosen = |nodes: &[Arc<Node>]| {
            let labelled = nodes
                .iter()
                .filter(|node| roles(node) == [LABEL])
                .cloned()
                .collect();
            let chosen = choose(labelled, nodes[2..].to_vec(), || nodes.to_vec());
            chosen
                .iter()
                .map(|node| node.name_any())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect::<String>()
        };
        assert_eq!(
            choose(Vec::new(), nodes[2..].to_vec(), || unreachable!(
                "all nodes are read"
            ))
            .len(),
            COUNT
        );
        assert_eq!(chosen(&nodes), "cde", "a new node gets no certificates");
        nodes[3] = node("d", "Unknown", "x");
        assert_eq!(chosen(&nodes), "ace");
        nodes[1] = node("b", "True", LABEL);
        assert_eq!(chosen(&nodes), "b");
    }

    #[test]
    fn a_node_reports_only_its_own_addresses() {
        let text = json!({"a": ["192.0.2.1:1", "192.0.2.2:2"], "b": ["192.0.2.2:3"]}).to_string();
        let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
        let node = from_value(
            json!({"metadata": {"annotations": {REPORT_ANNOTATION: text}}, "status": status}),
        )
        .unwrap();
        assert_eq!(json!(report(&node)), json!({"a": ["192.0.2.1:1"]}));
    }
}
