//! Pod affinity and topology spread constraints: four nodes in two zones.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::handle::Handle;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::testing::{self, choices, choices_of, node, profile_with};

fn pod(name: &str, namespace: &str, labels: &Value, spec: &Value) -> PodInfo {
    testing::pod(
        name,
        "0",
        &json!({"metadata": {"namespace": namespace, "labels": labels}, "spec": spec}),
    )
}

/// `a` and `b` are in zone 1, `c` in zone 2, and `d` in none. A pod with the label `app: db` is on
/// `a`. The nodes are so large that pods change no other score.
fn snapshot() -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (name, labels) in [
        ("a", json!({"host": "a", "zone": "1"})),
        ("b", json!({"host": "b", "zone": "1"})),
        ("c", json!({"host": "c", "zone": "2"})),
        ("d", json!({"host": "d"})),
    ] {
        let status = json!({"allocatable": {"memory": "10Ti"}});
        snapshot.set_node(&node(
            name,
            "1000",
            &json!({"metadata": {"labels": labels}, "status": status}),
        ));
    }
    snapshot.assume(
        &pod("db", "default", &json!({"app": "db"}), &json!({})),
        "a",
    );
    snapshot
}

fn term(key: &str, app: &str) -> Value {
    json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}})
}

fn required(kind: &str, term: &Value) -> Value {
    json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

fn preferred(kind: &str, term: &Value) -> Value {
    let weighted = json!([{"weight": 100, "podAffinityTerm": term}]);
    json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": weighted}}})
}

#[test]
fn pods_run_near_or_apart_from_others() {
    let mut snapshot = snapshot();
    let mut elsewhere = term("zone", "db");
    elsewhere["namespaces"] = json!(["other"]);
    let mut by_labels = term("zone", "db");
    by_labels["namespaceSelector"] = json!({"matchLabels": {"team": "x"}});
    let none_near = "0/4 nodes are available: 4 node(s) didn't match pod affinity rules.";
    for (expected, spec) in [
        ("a b", required("podAffinity", &term("zone", "db"))),
        ("a", required("podAffinity", &term("host", "db"))),
        ("c d", required("podAntiAffinity", &term("zone", "db"))),
        ("a b", preferred("podAffinity", &term("zone", "db"))),
        ("b c d", preferred("podAntiAffinity", &term("host", "db"))),
        (none_near, required("podAffinity", &elsewhere)),
        (none_near, required("podAffinity", &by_labels)),
        (none_near, required("podAffinity", &term("host", "unknown"))),
        // No existing pod matches its affinity, but it matches itself.
        ("a b c", required("podAffinity", &term("zone", "web"))),
    ] {
        let pod = pod(
            "web",
            "default",
            &json!({"app": "web", "release": "2"}),
            &spec,
        );
        assert_eq!(choices(&snapshot, &pod), expected, "{spec}");
    }
    snapshot.set_namespace(
        "default",
        Some([("team".to_owned(), "x".to_owned())].into()),
    );
    let near = pod(
        "web",
        "default",
        &json!({}),
        &required("podAffinity", &by_labels),
    );
    assert_eq!(choices(&snapshot, &near), "a b");
}

#[test]
fn terms_of_existing_pods_apply() {
    let mut snapshot = snapshot();
    let web = json!({"app": "web"});
    snapshot.assume(
        &pod(
            "alone",
            "default",
            &json!({}),
            &required("podAntiAffinity", &term("zone", "web")),
        ),
        "b",
    );
    assert_eq!(
        choices(&snapshot, &pod("web", "default", &web, &json!({}))),
        "c d"
    );
    assert_eq!(
        choices(&snapshot, &pod("web", "other", &web, &json!({}))),
        "a b c d"
    );
    snapshot.assume(
        &pod(
            "alone-2",
            "default",
            &json!({}),
            &required("podAntiAffinity", &term("host", "web")),
        ),
        "c",
    );
    snapshot.assume(
        &pod(
            "alone-3",
            "default",
            &json!({}),
            &required("podAntiAffinity", &term("host", "web")),
        ),
        "d",
    );
    assert_eq!(
        choices(&snapshot, &pod("web", "default", &web, &json!({}))),
        "0/4 nodes are available: 4 node(s) didn't satisfy existing pods anti-affinity rules."
    );
    snapshot.remove_pod("alone-3");
    assert_eq!(
        choices(&snapshot, &pod("web", "default", &web, &json!({}))),
        "d"
    );
}

#[test]
fn pods_are_spread_over_domains() {
    let mut snapshot = snapshot();
    let spread = |when: &str, more: Value| {
        let mut constraint = term("zone", "db");
        constraint["maxSkew"] = json!(1);
        constraint["whenUnsatisfiable"] = json!(when);
        constraint
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        json!({"topologySpreadConstraints": [constraint]})
    };
    let db = |spec: &Value| pod("db-2", "default", &json!({"app": "db"}), spec);
    let strict = spread("DoNotSchedule", json!({}));
    assert_eq!(choices(&snapshot, &db(&strict)), "c");
    assert_eq!(
        choices(&snapshot, &db(&spread("ScheduleAnyway", json!({})))),
        "c"
    );
    assert_eq!(
        choices(
            &snapshot,
            &db(&spread("DoNotSchedule", json!({"labelSelector": {}})))
        ),
        "c",
        "all pods count"
    );
    assert_eq!(
        choices(
            &snapshot,
            &db(&spread("DoNotSchedule", json!({"labelSelector": null})))
        ),
        "a b c",
        "none does"
    );
    // With the third zone missing, the global minimum is zero.
    let three_zones = spread("DoNotSchedule", json!({"minDomains": 3}));
    assert_eq!(choices(&snapshot, &db(&three_zones)), "c");
    snapshot.assume(
        &pod("db-1", "default", &json!({"app": "db"}), &json!({})),
        "c",
    );
    assert_eq!(choices(&snapshot, &db(&strict)), "a b c");
    assert_eq!(
        choices(&snapshot, &db(&three_zones)),
        "0/4 nodes are available: 1 node(s) didn't match pod topology spread constraints (missing required label), \
         3 node(s) didn't match pod topology spread constraints."
    );
}

#[test]
fn pods_of_a_service_or_a_workload_are_spread_by_default() {
    let mut snapshot = Snapshot::default();
    for (name, zone) in [("a", "1"), ("b", "1"), ("c", "2")] {
        let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone});
        let status = json!({"allocatable": {"memory": "10Ti"}});
        snapshot.set_node(&node(
            name,
            "1000",
            &json!({"metadata": {"labels": labels}, "status": status}),
        ));
    }
    let labels = json!({"app": "db"});
    snapshot.assume(&pod("first", "default", &labels, &json!({})), "a");
    let owner = json!([{
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": "db",
        "uid": "",
        "controller": true,
    }]);
    let second = testing::pod(
        "second",
        "0",
        &json!({"metadata": {"labels": labels, "ownerReferences": owner}}),
    );
    let meta = json!({"namespace": "default", "name": "db", "resourceVersion": "1"});
    let with_service = Handle::default();
    let with_set = Handle::default();
    let service = json!({"metadata": meta, "spec": {"selector": labels}});
    with_service
        .informer::<Service>()
        .record(from_value(service).unwrap());
    let set = json!({"metadata": meta, "spec": {"selector": {"matchLabels": labels}}});
    with_set
        .informer::<ReplicaSet>()
        .record(from_value(set).unwrap());
    let listed = |constraints: Value| {
        let args = json!({"defaultingType": "List", "defaultConstraints": constraints});
        json!({"pluginConfig": [{"name": "PodTopologySpread", "args": args}]})
    };
    let by_host = json!([{
        "topologyKey": "kubernetes.io/hostname",
        "maxSkew": 1,
        "whenUnsatisfiable": "DoNotSchedule",
    }]);
    for (expected, config, handle) in [
        ("a b c", json!({}), &Handle::default()),
        ("c", json!({}), &with_service),
        ("c", json!({}), &with_set),
        ("a b c", listed(json!([])), &with_set),
        ("b c", listed(by_host), &with_set),
    ] {
        assert_eq!(
            choices_of(&profile_with(&config, handle).unwrap(), &snapshot, &second),
            expected,
            "{config}"
        );
    }
}
