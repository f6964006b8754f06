//! One namespace's objects cost only that namespace.

use super::model::admit::{
    CLUSTER_POLICY_NAMESPACE_ROWS_MAX, NAMESPACE_POLICY_PEERS_MAX, NAMESPACE_POLICY_ROWS_MAX,
    NAMESPACE_SELECTOR_PEERS,
};
use super::*;

fn enters(model: &PolicyModel, from: u8, port: u16) -> bool {
    verdict(model.state(), address(from), address(1), 6, port)
}

fn labeled() -> Value {
    json!({
        "namespaceSelector": {},
        "podSelector": {"matchExpressions": [{"key": "app", "operator": "Exists"}]},
    })
}

fn requirements(len: usize) -> Value {
    json!({"matchLabels": Value::from_iter((0..len).map(|number| (format!("k{number}"), "v")))})
}

/// The local pod 1 of `x`, pod 2 of `w`, and the pods 10 to 24 of `y`, each with its own identity.
fn with_peers() -> PolicyModel {
    let mut model = with_pod();
    model.upsert_pod(&pod(2, "w", "a", 80));
    (10..25).for_each(|number| model.upsert_pod(&pod(number, "y", &number.to_string(), 80)));
    model
}

proptest! {
    #[test]
    fn batches_give_the_same_verdicts(batches in prop::collection::vec(prop::collection::vec(event(), 1..8), 1..6)) {
        let mut both = Both::new();
        for events in batches {
            let mut model = std::mem::replace(&mut both.model, PolicyModel::new([]));
            model.batch(|model| {
                std::mem::swap(model, &mut both.model);
                let rows = both.model.state().rows.clone();
                events.into_iter().for_each(|event| both.take(event));
                assert_eq!(both.model.state().rows, rows, "nothing is compiled yet");
                std::mem::swap(model, &mut both.model);
            });
            both.model = model;
        }
        both.check(false);
    }
}

#[test]
fn address_blocks_add_no_rows_to_another_namespace() {
    for (wide, narrow) in [
        ("198.18.0.0/16", "198.18.0.1/32"),
        ("2001:db8::/32", "2001:db8::1/128"),
    ] {
        let mut model = with_pod();
        let from = narrow.parse::<IpNet>().unwrap().addr();
        model.upsert_policy(&allowing("wide", [json!({"ipBlock": {"cidr": wide}})], 1));
        let before = model.state().clone();
        let mut other = allowing(
            "narrow",
            [json!({"ipBlock": {"cidr": wide, "except": [narrow]}})],
            1,
        );
        other.metadata.namespace = Some("y".to_owned());
        model.upsert_policy(&other);
        assert!(
            model.state().rows == before.rows && verdict(model.state(), from, address(1), 6, 1)
        );
        model.remove_policy("y", "narrow");
        assert_eq!(*model.state(), before);
    }
}

#[test]
fn a_namespace_with_too_many_identities_loses_only_its_own_access() {
    let mut model = with_peers();
    model.upsert_policy(&allowing(
        "all",
        vec![labeled(); 64],
        NAMESPACE_POLICY_ROWS_MAX / 64 / 16,
    ));
    assert!(refused(&mut model).is_empty() && enters(&model, 10, 1));
    model.upsert_pod(&pod(25, "y", "25", 80));
    assert_eq!(refused(&mut model), ["all"]);
    model.upsert_pod(&pod(26, "y", "26", 80));
    assert_eq!(
        [2, 10, 26].map(|from| enters(&model, from, 1)),
        [true, false, false]
    );
    ["p25", "p26"]
        .into_iter()
        .for_each(|name| model.remove_pod("y", name));
    assert!(enters(&model, 10, 1));
    let mut audited = allowing(
        "audited",
        vec![labeled(); 64],
        NAMESPACE_POLICY_ROWS_MAX / 64 / 16 + 1,
    );
    audited.metadata.annotations = Some([(AUDIT.to_owned(), "true".to_owned())].into());
    model.upsert_policy(&audited);
    assert!(refused(&mut model) == ["audited"] && enters(&model, 10, 1));
}

#[test]
fn a_namespace_with_too_many_identities_is_denied_alone() {
    let mut model = with_peers();
    model.upsert_pod(&pod(25, "y", "25", 80));
    let ports = vec![json!({"tcp": {"destinationPort": {"number": 1}}}); 256];
    let peers =
        vec![json!({"pods": labeled()}); CLUSTER_POLICY_NAMESPACE_ROWS_MAX as usize / 256 / 16];
    let rule = json!({"action": "Deny", "from": peers, "protocols": ports});
    let spec = json!({"tier": "Admin", "subject": {"namespaces": {}}, "ingress": [rule]});
    model.upsert_cluster_policy(
        &skep_codec::from_value(json!({"metadata": {"name": "admin"}, "spec": spec})).unwrap(),
    );
    assert_eq!(refused(&mut model), ["admin"]);
    assert_eq!([1, 2].map(|port| enters(&model, 2, port)), [false, true]);
    assert_eq!([1, 2].map(|port| enters(&model, 10, port)), [false, false]);
    model.upsert_pod(&pod(26, "y", "26", 80));
    assert!(!enters(&model, 26, 1) && enters(&model, 2, 2));
}

#[test]
fn selectors_count_by_their_requirements() {
    let mut model = with_peers();
    let most = NAMESPACE_POLICY_PEERS_MAX as usize / NAMESPACE_SELECTOR_PEERS;
    for extra in [0, 1] {
        model.upsert_policy(&allowing(
            "a",
            [json!({"namespaceSelector": requirements(most + extra)})],
            1,
        ));
        assert_eq!(refused(&mut model).len(), extra);
        let mut policy = allowing("a", [], 1);
        let subjects = requirements(parse::SUBJECT_REQUIREMENTS_MAX + extra);
        policy.spec.as_mut().unwrap().pod_selector = skep_codec::from_value(subjects).unwrap();
        model.upsert_policy(&policy);
        assert_eq!(
            (refused(&mut model).len(), enters(&model, 2, 1)),
            (extra, extra == 0)
        );
    }
}

#[test]
fn a_sandbox_does_not_take_the_identity_of_a_pod_on_another_node() {
    let mut model = with_pod();
    let mut own = namespace("x", "a");
    let mut remote = pod(2, "x", "a", 80);
    own.metadata.annotations = Some([(HAS_POLICIES.to_owned(), String::new())].into());
    model.upsert_namespace(&own);
    remote.metadata.name = Some("p1".to_owned());
    remote.metadata.annotations = Some([(ON_OTHER_NODE.to_owned(), String::new())].into());
    model.upsert_pod(&remote);
    assert!(!enters(&model, 9, 1));
    assert_eq!(Vec::from_iter(model.state().peers.keys()), [&address(2)]);
    model.upsert_pod(&pod(1, "x", "a", 80));
    assert!(enters(&model, 9, 1));
}
