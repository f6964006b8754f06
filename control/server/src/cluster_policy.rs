//! The definition of ClusterNetworkPolicy, with the fields and limits of the experimental channel
//! of network-policy-api 0.2.

use kube::{Api, Client};
use serde_json::{Value, from_value, json};

use crate::definition::{define, list, list_by, number, object, one_of, port, selector, text, with};

const GROUP: &str = "policy.networking.k8s.io";
/// Definitions in Kubernetes' own groups must say where their API was approved.
const APPROVAL: &str = "https://github.com/kubernetes-sigs/network-policy-api/pull/347";
const LABEL: &str = "[a-zA-Z0-9]([-a-zA-Z0-9_]*[a-zA-Z0-9])?";
/// Of rules, and of the peers, networks and protocols in one.
const ITEMS_MAX: u32 = 25;

/// Creates the CRD if it is missing. A failure is not fatal: it may come from a webhook whose pods
/// need a running cluster.
pub(crate) async fn publish(client: &Client) {
    let create = || async { define(&Api::all(client.clone()), &from_value(definition())?).await };
    if let Err(error) = crate::startup::retry(create).await {
        tracing::error!(
            error = format!("{error:#}"),
            "failed to create the ClusterNetworkPolicy CRD; the resource is not served until restart"
        );
    }
}

fn definition() -> Value {
    let columns = json!([
        {"name": "Tier", "type": "string", "jsonPath": ".spec.tier"},
        {"name": "Priority", "type": "integer", "jsonPath": ".spec.priority"},
        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
    ]);
    let condition = json!({"type": text(), "status": one_of(&["True", "False", "Unknown"]), "reason": text(),
        "message": text(), "lastTransitionTime": with(text(), "format", "date-time"),
        "observedGeneration": {"type": "integer"}});
    let status = object(&[], json!({"conditions": list_by("type", 64, object(&["type", "status"], condition))}));
    let schema = object(&["spec"], json!({"spec": spec(), "status": status}));
    let schema =
        described(schema, "Rules for the connections of pods in any namespace, before or after NetworkPolicies.");
    json!({
        "metadata": {"name": format!("clusternetworkpolicies.{GROUP}"), "annotations": {"api-approved.kubernetes.io": APPROVAL}},
        "spec": {
            "group": GROUP,
            "scope": "Cluster",
            "names": {"kind": "ClusterNetworkPolicy", "plural": "clusternetworkpolicies", "shortNames": ["cnp"]},
            "versions": [{"name": "v1alpha2", "served": true, "storage": true, "subresources": {"status": {}},
                "additionalPrinterColumns": columns, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

fn spec() -> Value {
    let pods = object(&["podSelector"], json!({"namespaceSelector": selector(), "podSelector": selector()}));
    let of_pods = json!({"namespaces": selector(), "pods": pods});
    let cidr = checked(with(text(), "maxLength", 43), "isCIDR(self)", "must be a CIDR, such as 10.0.0.0/8");
    let mut any = with(with(of_pods.clone(), "networks", some(cidr)), "nodes", selector());
    let domain = with(with(text(), "maxLength", 254), "pattern", format!(r"^(\*\.)?({LABEL}\.)+{LABEL}\.?$"));
    any["domainNames"] = some(domain);
    let checks = json!([
        {"rule": "self.action == 'Accept' || self.to.all(peer, !has(peer.domainNames))",
            "message": "domainNames needs the action Accept"},
        {"rule": "!has(self.protocols) || self.protocols.all(it, !has(it.destinationNamedPort)) \
            || self.to.all(peer, has(peer.namespaces) || has(peer.pods))",
            "message": "destinationNamedPort needs peers that are namespaces or pods"},
    ]);
    let egress = with(rule("to", union(any)), "x-kubernetes-validations", checks);
    let ingress = list(ITEMS_MAX, rule("from", union(of_pods.clone())));
    let fields = json!({
        "tier": described(one_of(&["Admin", "Baseline"]),
            "Admin is evaluated before NetworkPolicies, and Baseline only for pods that none isolates."),
        "priority": described(number(0, 1_000), "Within a tier, lower numbers are evaluated first."),
        "subject": described(union(of_pods), "The pods whose connections the rules apply to."),
        "ingress": described(ingress, "Rules for connections to the pods. The first match applies."),
        "egress": described(list(ITEMS_MAX, egress), "Rules for connections from the pods. The first match applies."),
    });
    object(&["priority", "subject", "tier"], fields)
}

fn rule(field: &str, peer: Value) -> Value {
    let range = object(&["start", "end"], json!({"start": port(), "end": port()}));
    let range = checked(range, "self.start < self.end", "start must be less than end");
    let ports = union(json!({"destinationPort": union(json!({"number": port(), "range": range}))}));
    let protocol = union(json!({"tcp": ports, "udp": ports, "sctp": ports, "destinationNamedPort": text()}));
    let fields = json!({
        "name": with(text(), "maxLength", 100),
        "action": described(one_of(&["Accept", "Deny", "Pass"]), "Accept and Deny are final. Pass leaves the tier."),
        "protocols": described(some(protocol), "Defaults to all traffic."),
    });
    object(&["action", field], with(fields, field, some(peer)))
}

/// An object with exactly one of these fields.
fn union(fields: Value) -> Value {
    with(with(object(&[], fields), "minProperties", 1), "maxProperties", 1)
}

/// A list that is not empty.
fn some(items: Value) -> Value {
    with(list(ITEMS_MAX, items), "minItems", 1)
}

fn checked(schema: Value, rule: &str, message: &str) -> Value {
    with(schema, "x-kubernetes-validations", json!([{"rule": rule, "message": message}]))
}

fn described(schema: Value, description: &str) -> Value {
    with(schema, "description", description)
}
