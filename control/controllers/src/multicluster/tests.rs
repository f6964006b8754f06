//! The plans for hostile and for conflicting clusters. `tests/e2e` has real ones.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};
use skep_multicluster::{ClusterLink, LinkPath, LinkedNode, Reserved, ServiceExport};

use super::endpoints::reachable;
use super::export::{Export, merge};
use super::link::plan_nodes;
use super::plan::{Linked, Observed, Plan, Source, plan, plan_import, source_of};
use crate::objects::ObjectKey;

fn service(mut spec: Value) -> Service {
    let defaults = json!({"ipFamilies": ["IPv4"], "ports": [{"name": "http", "port": 80}]});
    for (key, value) in defaults.as_object().unwrap() {
        let fields = spec.as_object_mut().unwrap();
        fields.entry(key).or_insert_with(|| value.clone());
    }
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.244.255.1"}]}});
    skep_codec::from_value(json!({"spec": spec, "status": status})).unwrap()
}

fn try_export(cluster: &str, year: u32, own: Value, spec: Value) -> Result<Export, String> {
    let metadata = json!({"name": "web", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    let export: ServiceExport =
        serde_json::from_value(json!({"metadata": metadata, "spec": own})).unwrap();
    Export::new(cluster, &export, Some(&service(spec))).map_err(|invalid| invalid.message)
}

fn export(cluster: &str, year: u32, spec: Value) -> Export {
    try_export(cluster, year, json!({}), spec).unwrap()
}

fn source(export: Export, endpoints: Value) -> Source {
    let port = |it: &skep_multicluster::ImportPort| json!({"name": it.name, "port": 8080});
    let ports = Value::from_iter(export.spec.ports.iter().map(port));
    let slice =
        json!({"metadata": {}, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
    let slices = vec![Arc::new(skep_codec::from_value(slice).unwrap())];
    Source { export, slices }
}

fn link() -> ClusterLink {
    let spec =
        json!({"addresses": ["0.0.0.0/1", "169.0.0.0/8"], "nodeAddresses": ["192.0.2.0/24"]});
    serde_json::from_value(json!({"metadata": {"name": "old"}, "spec": spec})).unwrap()
}

fn reserved() -> Reserved {
    let addresses = json!([
        {"type": "InternalIP", "address": "10.0.0.1"},
        {"type": "ExternalIP", "address": "192.0.2.1"},
    ]);
    let node = skep_codec::from_value(json!({"status": {"addresses": addresses}})).unwrap();
    let [pods, services] = ["10.42.0.0/16", "10.96.0.0/16"].map(|it| vec![it.parse().unwrap()]);
    Reserved::new([&node], pods, services)
}

fn observed(local: Option<Source>, linked: Linked) -> Observed {
    Observed {
        key: ObjectKey::new("shop", "web"),
        export: None,
        local: local.map(Ok),
        linked: vec![(Arc::new(link()), linked)],
        import: None,
        derived: None,
        slices: Vec::new(),
        reserved: Arc::new(reserved()),
        now: Timestamp::UNIX_EPOCH,
    }
}

fn exported(source: Source, granted: usize) -> Linked {
    Linked::Exported(Box::new(source), granted)
}

/// Each imported backend, as `CLUSTER PORT ADDRESS:NUMBER`.
fn backends(plan: &Plan) -> Vec<String> {
    let mut all = Vec::new();
    for slice in &plan.slices {
        for port in slice.ports.iter().flatten() {
            let name = port.name.as_deref().unwrap();
            all.extend(slice.endpoints.iter().flatten().map(|it| {
                let address = it.addresses.join("+");
                format!(
                    "{} {name} {address}:{}",
                    source_of(slice),
                    port.port.unwrap()
                )
            }));
        }
    }
    all
}

#[test]
fn a_linked_cluster_claims_no_address_but_its_own() {
    for (address, cause) in [
        ("10.42.0.7", "belongs to this cluster's pods"),
        ("10.96.0.1", "belongs to this cluster's cluster IPs"),
        ("10.0.0.1", "belongs to this cluster's nodes"),
        ("169.254.0.1", "belongs to link-local addresses"),
        ("127.0.0.1", "belongs to loopback addresses"),
        ("198.51.100.1", "is outside spec.addresses"),
        ("fd00::1", "is not an IP address of the slice's type"),
        ("db.example", "is not an IP address of the slice's type"),
    ] {
        let endpoints = json!([{"addresses": [address]}, {"addresses": ["10.244.0.1", address]}]);
        let linked = exported(source(export("old", 2026, json!({})), endpoints), 9);
        let plan = plan(&observed(None, linked));
        assert_eq!(backends(&plan), ["old http 10.244.0.1:8080"]);
        assert!(plan.skipped[0].1.contains(cause), "{}", plan.skipped[0].1);
    }
}

#[test]
fn a_linked_endpoint_is_on_no_node_and_within_the_quota() {
    let hints = json!({"forZones": [{"name": "a"}]});
    let endpoint = |ip| json!({"addresses": [ip], "nodeName": "node-1", "hints": hints});
    let endpoints = Value::from_iter(["10.244.0.1", "10.244.0.2"].map(endpoint));
    let linked = exported(source(export("old", 2026, json!({})), endpoints), 1);

    let plan = plan(&observed(None, linked));
    let [only] = plan.slices[0].endpoints.as_deref().unwrap() else {
        panic!("{plan:?}")
    };
    assert_eq!((&only.node_name, &only.hints), (&None, &None));
    assert!(
        plan.skipped[0]
            .1
            .contains("10.244.0.2, which exceeds the quota")
    );
}

#[test]
fn invalid_exports_name_their_field() {
    let twice = json!([{"name": "a", "port": 1}, {"name": "b", "port": 1}]);
    for (own, spec, field) in [
        (json!({}), json!({"ports": []}), "spec.ports:"),
        (
            json!({}),
            json!({"ports": [{"port": 65_536}]}),
            "spec.ports[0]",
        ),
        (json!({}), json!({"ports": twice}), "spec.ports[1]"),
        (
            json!({}),
            json!({"sessionAffinity": "x"}),
            "spec.sessionAffinity",
        ),
        (
            json!({}),
            json!({"ipFamilies": ["IPv5"]}),
            "spec.ipFamilies",
        ),
        (
            json!({"exportedLabels": {"a": "b c"}}),
            json!({}),
            "spec.exportedLabels[a]",
        ),
        (
            json!({"exportedAnnotations": {"a": "b".repeat(1 << 14)}}),
            json!({}),
            "spec:",
        ),
    ] {
        let message = try_export("old", 2026, own, spec).unwrap_err();
        assert!(message.starts_with(field), "{message}");
    }
}

#[test]
fn the_oldest_export_wins_and_a_port_leads_only_to_those_that_have_it() {
    let ports = json!([{"name": "http", "port": 81}, {"name": "admin", "port": 90}]);
    let young = export("new", 2027, json!({"ports": ports, "clusterIP": "None"}));
    let old = export("old", 2026, json!({}));
    let merged = merge(vec![&young, &old]).unwrap();
    assert_eq!(merged.winner.spec.type_, old.spec.type_);
    assert_eq!(merged.conflicts, ["PortConflict", "TypeConflict"].into());

    let local = source(young, json!([{"addresses": ["10.42.0.1"]}]));
    let linked = exported(source(old, json!([{"addresses": ["10.244.0.1"]}])), 9);
    assert_eq!(
        backends(&plan(&observed(Some(local), linked))),
        ["new admin 10.42.0.1:8080", "old http 10.244.0.1:8080"]
    );
}

#[test]
fn a_cluster_that_cannot_be_read_keeps_only_what_it_had() {
    let linked = source(
        export("old", 2026, json!({})),
        json!([{"addresses": ["10.244.0.1"]}]),
    );
    let before = plan(&observed(None, exported(linked, 9)));
    let mut restarted = observed(None, Linked::Unknown);
    let import = plan_import(&restarted.key, before.merged.as_ref().unwrap(), None, None);
    restarted.import = Some(Arc::new(import.clone()));
    assert!(plan(&restarted).merged.is_none());

    restarted.slices = before.slices.into_iter().map(Arc::new).collect();
    let after = plan(&restarted);
    assert_eq!(after.assumed, ["old".to_owned()].into());
    assert_eq!(
        plan_import(&restarted.key, &after.merged.unwrap(), None, None),
        import
    );
}

#[test]
fn a_load_balancer_stands_for_the_ready_pods_behind_it() {
    for (is_ready, expected) in [(true, &["old http 10.244.255.1:80"][..]), (false, &[])] {
        let pod = json!({"addresses": ["10.42.0.1"], "conditions": {"ready": is_ready}});
        let mut source = source(export("old", 2026, json!({})), json!([pod]));
        source.slices =
            reachable(LinkPath::LoadBalancer, &service(json!({})), source.slices).unwrap();
        assert_eq!(
            backends(&plan(&observed(None, exported(source, 9)))),
            expected
        );
    }
}

#[test]
fn the_tunnel_ends_only_at_the_linked_clusters_own_nodes() {
    for (address, pods, cause) in [
        ("192.0.2.2", "10.43.0.0/24", ""),
        ("192.0.2.1", "10.43.0.0/24", "overlaps this cluster's nodes"),
        ("198.51.100.1", "10.43.0.0/24", "outside spec.nodeAddresses"),
        (
            "192.0.2.2",
            "10.42.9.128/25",
            "overlaps this cluster's pods",
        ),
        ("192.0.2.2", "203.0.113.0/24", "outside spec.addresses"),
    ] {
        let node = LinkedNode {
            name: "node-1".to_owned(),
            addresses: vec![address.to_owned()],
            pod_cidrs: vec![pods.to_owned()],
            keys: Vec::new(),
        };
        let (admitted, skipped) = plan_nodes(&link().spec, &reserved(), vec![node]);
        assert_eq!(admitted.is_empty(), !cause.is_empty());
        assert!(skipped.unwrap_or_default().contains(cause), "{cause}");
    }
}
