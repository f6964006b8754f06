//! ClusterNetworkPolicies: random ones, and those that cannot be applied.

use super::*;

fn pods() -> impl Strategy<Value = Value> {
    prop_oneof![
        selector("team").prop_map(|namespaces| json!({"namespaces": namespaces})),
        (selector("team"), selector("app")).prop_map(|(namespaces, pods)| json!({
            "pods": {"namespaceSelector": namespaces, "podSelector": pods},
        })),
    ]
}

fn rules(is_egress: bool) -> impl Strategy<Value = Value> {
    let network = (0u8..16, 22u8..=32)
        .prop_map(|(low, bits)| IpNet::new(address(low), bits).unwrap().to_string());
    let peer = (pods(), prop::option::weighted(0.3, network)).prop_map(move |(pods, network)| {
        network
            .filter(|_| is_egress)
            .map_or(pods, |network| json!({"networks": [network]}))
    });
    let port = prop_oneof![
        (79u16..83).prop_map(|port| json!({"number": port})),
        (60u16..81, 81u16..99)
            .prop_map(|(start, end)| json!({"range": {"start": start, "end": end}})),
    ];
    let protocol = prop_oneof![
        4 => (prop::sample::select(vec!["tcp", "udp", "sctp"]), port).prop_map(|(name, port)| json!({
            name: {"destinationPort": port}
        })),
        1 => Just(json!({"destinationNamedPort": "web"})),
    ];
    let action = prop::sample::select(vec!["Accept", "Deny", "Pass"]);
    let rule = (
        action,
        prop::collection::vec(peer, 1..3),
        prop::collection::vec(protocol, 0..3),
    );
    let rule = rule.prop_map(move |(action, peers, mut protocols)| {
        let has_network = peers.iter().any(|peer| peer.get("networks").is_some());
        protocols.retain(|protocol| !has_network || protocol.get("destinationNamedPort").is_none());
        json!({
            "action": action,
            if is_egress { "to" } else { "from" }: peers,
            "protocols": protocols,
        })
    });
    prop::collection::vec(rule, 0..4).prop_map(Value::from)
}

pub(super) fn policy() -> impl Strategy<Value = ClusterNetworkPolicy> {
    let parts = (
        0u8..5,
        prop::sample::select(vec!["Admin", "Baseline"]),
        0..3,
        pods(),
        rules(false),
        rules(true),
    );
    parts.prop_map(|(number, tier, priority, subject, ingress, egress)| {
        let spec = json!({
            "tier": tier,
            "priority": priority,
            "subject": subject,
            "ingress": ingress,
            "egress": egress,
        });
        skep_codec::from_value(json!({
            "metadata": {"name": format!("c{number}"), "annotations": audit(number)},
            "spec": spec,
        }))
        .unwrap()
    })
}

/// A policy of the tier Admin with egress rules for all pods.
fn admin(egress: Value) -> ClusterNetworkPolicy {
    let spec = json!({"tier": "Admin", "subject": {"namespaces": {}}, "egress": egress});
    skep_codec::from_value(json!({"metadata": {"name": "admin"}, "spec": spec})).unwrap()
}

fn reaches(model: &PolicyModel, number: u64) -> bool {
    verdict(model.state(), address(1), host(number).into(), 6, 1)
}

fn to_host(action: &str, number: u64) -> Value {
    json!({"action": action, "to": [{"networks": [format!("{}/32", host(number))]}]})
}

#[test]
fn a_rule_that_is_not_understood_fails_closed() {
    let known = json!({"networks": ["0.0.0.0/0"]});
    let unknown = json!({"matchExpressions": [{"key": "a", "operator": "in"}]});
    for (field, mut rule) in [
        (
            "to[1]",
            json!({"to": [known, {"domainNames": ["www.*.com"]}]}),
        ),
        ("to[0]", json!({"to": [{"nodes": {}}]})),
        ("to[0]", json!({"to": [{"namespaces": unknown}]})),
        (
            "to[0]",
            json!({"to": [{"networks": ["::ffff:198.18.0.0/112"]}]}),
        ),
        ("to", json!({})),
        (
            "protocols[0]",
            json!({"to": [known], "protocols": [{"icmp": {}}]}),
        ),
        (
            "protocols[0]",
            json!({"to": [known], "protocols": [{"tcp": {"destinationPort": {"number": 65_537}}}]}),
        ),
    ] {
        for action in ["Accept", "Pass", "Deny"] {
            rule["action"] = action.into();
            let mut model = with_pod();
            model.upsert_cluster_policy(&admin(json!([
                to_host("Accept", 0),
                rule,
                to_host("Deny", 1)
            ])));
            assert_eq!(
                [0, 1, 2].map(|host| reaches(&model, host)),
                [true, false, action == "Accept"],
                "{rule}"
            );
            let fields: Vec<_> = model
                .take_delta()
                .problems
                .into_iter()
                .map(|problem| problem.field)
                .collect();
            assert_eq!(fields, [format!("spec.egress[1].{field}")]);
        }
    }
}

#[test]
fn a_policy_with_too_many_rows_fails_closed_for_the_namespace_that_needs_them() {
    let mut model = with_pod();
    for (number, namespace, label) in [(2, "x", "b"), (3, "y", "a")] {
        model.upsert_pod(&pod(number, namespace, label, 80));
        model.attach(address(number), namespace, &format!("p{number}"));
    }
    // Equal peers count like different ones, and keep this test fast.
    let peers = vec![json!({"networks": [format!("{}/32", host(0))]}); 1_024];
    let ports = vec![
        json!({"tcp": {"destinationPort": {"number": 1}}});
        model::admit::CLUSTER_POLICY_NAMESPACE_ROWS_MAX as usize / 2_048
    ];
    model.upsert_cluster_policy(&admin(
        json!([to_host("Accept", 1), {"action": "Pass", "to": peers, "protocols": ports}]),
    ));
    assert_eq!(refused(&mut model), ["admin"]);
    assert_eq!([0, 1, 2].map(|host| reaches(&model, host)), [false; 3]);
    assert!(verdict(model.state(), address(3), host(2).into(), 6, 1));
    model.detach(address(2));
    assert_eq!([0, 1, 2].map(|host| reaches(&model, host)), [true; 3]);
}

#[test]
fn a_tenants_blocks_add_no_rows_to_a_cluster_policy() {
    let mut model = with_pod();
    model.upsert_cluster_policy(&admin(
        json!([{"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]}]),
    ));
    let mut tenants = allowing("hosts", hosts(100), 1);
    tenants.metadata.namespace = Some("y".to_owned());
    model.upsert_policy(&tenants);
    assert_eq!((rules_len(&model), reaches(&model, 5)), (1, false));
}

#[test]
fn domain_names_are_only_for_accept_rules() {
    let mut model = with_pod();
    let names = |action: &str| {
        admin(json!([{
            "action": action,
            "to": [{"domainNames": ["*.Example.com.", "*.example.com"]}],
        }]))
    };
    model.upsert_cluster_policy(&names("Accept"));
    assert_eq!(
        (
            Vec::from_iter(model.state().domains.keys()),
            rules_len(&model)
        ),
        (vec![&"*.example.com".to_owned()], 1)
    );
    model.upsert_cluster_policy(&names("Deny"));
    assert!(model.state().domains.is_empty() && !reaches(&model, 0));
}

#[test]
fn selected_nodes_become_networks() {
    let node = |role: &str, number| {
        (
            [("role".to_owned(), role.to_owned())].into(),
            vec![host(number).into()],
        )
    };
    let deny = |role: &str| {
        admin(json!([{"action": "Deny", "to": [{"nodes": {"matchLabels": {"role": role}}}]}]))
    };
    let mut model = with_pod();
    let nodes = [node("server", 0), node("worker", 1)];
    for (role, expected) in [("server", [false, true]), ("none", [true, true])] {
        model.upsert_cluster_policy(&deny(role).with_nodes(nodes.iter()));
        assert_eq!([0, 1].map(|host| reaches(&model, host)), expected, "{role}");
    }
}
