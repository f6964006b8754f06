use serde_json::{Value, json};

use super::*;
use crate::handle::Handle;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::testing::{self, choices, choices_of, node, profile, profile_with};

fn pod(name: &str, spec: &Value) -> PodInfo {
    testing::pod(name, "500m", &json!({"spec": spec}))
}

/// Nodes with their CPUs and other fields. Each has its name as the label `zone`.
fn cluster(nodes: &[(&str, &str, Value)]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (name, cpu, more) in nodes {
        snapshot.set_node(&node(
            name,
            cpu,
            &testing::merged(json!({"metadata": {"labels": {"zone": name}}}), more),
        ));
    }
    snapshot
}

fn with_args(plugin: &str, args: &Value) -> Profile {
    profile_with(
        &json!({"pluginConfig": [{"name": plugin, "args": args}]}),
        &Handle::default(),
    )
    .unwrap()
}

fn decide(
    profile: &Profile,
    snapshot: &Snapshot,
    pod: &PodInfo,
    hints: Hints,
) -> Result<ScheduleResult, FitError> {
    plan(
        profile,
        Cycle {
            pod,
            state: &profile.observe(pod),
            snapshot,
        },
        hints,
    )
}

#[test]
fn the_error_matches_upstream_and_lists_the_plugins() {
    let tainted = json!({
        "spec": {"taints": [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]},
    });
    let snapshot = cluster(&[
        ("a", "100m", Value::Null),
        (
            "b",
            "200m",
            json!({"status": {"allocatable": {"pods": "0"}}}),
        ),
        ("c", "8", tainted),
        ("d", "8", json!({"spec": {"unschedulable": true}})),
    ]);
    let error = decide(
        &profile(),
        &snapshot,
        &pod("p", &json!({})),
        Hints::default(),
    )
    .unwrap_err();
    assert_eq!(
        error.to_string(),
        "0/4 nodes are available: 1 Too many pods, 1 node(s) had untolerated taint(s), \
         1 node(s) were unschedulable, 2 Insufficient cpu."
    );
    assert_eq!(
        error.plugins,
        ["NodeResourcesFit", "NodeUnschedulable", "TaintToleration"].into()
    );
    assert_eq!(
        choices(&Snapshot::default(), &pod("p", &json!({}))),
        "no nodes available to schedule pods"
    );
}

#[test]
fn ports_and_disks_are_kept_apart() {
    let port =
        json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 8080}]}]});
    let disk = |read_only: bool| {
        json!({
            "volumes": [{
                "name": "v",
                "iscsi": {"iqn": "one", "lun": 0, "targetPortal": "p", "readOnly": read_only},
            }],
        })
    };
    for (expected, first, second) in [
        (
            "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.",
            &port,
            &port,
        ),
        (
            "0/1 nodes are available: 1 node(s) had no available disk.",
            &disk(true),
            &disk(false),
        ),
        ("a", &disk(true), &disk(true)),
    ] {
        let mut snapshot = cluster(&[("a", "4", Value::Null)]);
        snapshot.assume(&pod("first", first), "a");
        assert_eq!(choices(&snapshot, &pod("second", second)), expected);
    }
}

#[test]
fn selectors_names_features_and_affinity() {
    let features =
        json!({"status": {"declaredFeatures": ["RestartAllContainersOnContainerExits"]}});
    let snapshot = cluster(&[("a", "4", Value::Null), ("b", "4", features)]);
    let affinity = |term: Value| {
        json!({
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]},
        })
    };
    let required = |term: Value| json!({"affinity": {"nodeAffinity": affinity(term)}});
    let named = |name: &str| json!({"key": "metadata.name", "operator": "In", "values": [name]});
    let not_a =
        json!({"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["a"]}]});
    let preferred = json!({
        "preferredDuringSchedulingIgnoredDuringExecution": [{
            "weight": 10,
            "preference": not_a,
        }],
    });
    for (expected, spec) in [
        ("a b", json!({})),
        ("b", json!({"nodeSelector": {"zone": "b"}})),
        ("b", required(not_a.clone())),
        ("b", required(json!({"matchFields": [named("b")]}))),
        ("b", json!({"affinity": {"nodeAffinity": preferred}})),
        (
            "b",
            json!({
                "initContainers": [{
                    "name": "i",
                    "restartPolicyRules": [{"action": "RestartAllContainers"}],
                }],
            }),
        ),
        (
            "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.",
            json!({"nodeSelector": {"zone": "x"}}),
        ),
        (
            "0/2 nodes are available: 2 node(s) didn't satisfy plugin(s) [NodeAffinity].",
            required(json!({"matchFields": [named("x")]})),
        ),
        (
            "0/2 nodes are available: pod affinity terms conflict.",
            required(json!({"matchFields": [named("a"), named("b")]})),
        ),
    ] {
        assert_eq!(choices(&snapshot, &pod("p", &spec)), expected, "{spec}");
    }
    for added in [affinity(not_a), preferred] {
        let profile = with_args("NodeAffinity", &json!({"addedAffinity": added}));
        assert_eq!(choices_of(&profile, &snapshot, &pod("p", &json!({}))), "b");
    }
}

#[test]
fn the_strategy_says_how_full_the_best_node_is() {
    let mut snapshot = cluster(&[
        ("empty", "10", Value::Null),
        ("half", "10", Value::Null),
        ("full", "10", Value::Null),
    ]);
    snapshot.assume(&testing::pod("a", "5", &Value::Null), "half");
    snapshot.assume(&testing::pod("b", "9", &Value::Null), "full");
    let point = |utilization: i32, score: i32| json!({"utilization": utilization, "score": score});
    let peak = json!({"shape": [point(0, 1), point(60, 10), point(100, 0)]});
    for (expected, mut strategy) in [
        ("empty", json!({"type": "LeastAllocated"})),
        ("full", json!({"type": "MostAllocated"})),
        (
            "half",
            json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": peak}),
        ),
    ] {
        strategy["resources"] = json!([{"name": "cpu"}]);
        let profile = with_args("NodeResourcesFit", &json!({"scoringStrategy": strategy}));
        assert_eq!(
            choices_of(&profile, &snapshot, &pod("p", &json!({}))),
            expected
        );
    }
    let gpu = pod(
        "p",
        &json!({
            "containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}}],
        }),
    );
    assert_eq!(
        choices(&snapshot, &gpu),
        "0/3 nodes are available: 3 Insufficient example.com/gpu."
    );
    let ignoring = with_args(
        "NodeResourcesFit",
        &json!({"ignoredResourceGroups": ["example.com"]}),
    );
    assert_eq!(choices_of(&ignoring, &snapshot, &gpu), "empty");
}

#[test]
fn a_node_with_the_image_comes_first() {
    let images = json!({"status": {"images": [{"names": ["app:latest"], "sizeBytes": 500 << 20}]}});
    let mut snapshot = cluster(&[("a", "4", Value::Null), ("b", "4", images)]);
    assert_eq!(choices(&snapshot, &pod("p", &json!({}))), "b");
    snapshot.set_node(&node("b", "4", &Value::Null));
    assert_eq!(choices(&snapshot, &pod("p", &json!({}))), "a b");
}

#[test]
fn a_rotating_share_of_a_large_cluster_is_evaluated() {
    let mut snapshot = Snapshot::default();
    for number in 0..1000 {
        snapshot.set_node(&node(&format!("n{number}"), "4", &Value::Null));
    }
    let new = pod("p", &json!({}));
    for (percentage, evaluated) in [(0, 420), (1, 100), (25, 250), (100, 1000)] {
        let profile = profile_with(
            &json!({"percentageOfNodesToScore": percentage}),
            &Handle::default(),
        )
        .unwrap();
        let first = decide(&profile, &snapshot, &new, Hints::default()).unwrap();
        assert_eq!(first.evaluated, evaluated);
        let second = decide(
            &profile,
            &snapshot,
            &new,
            Hints {
                start: evaluated,
                seed: 0,
            },
        )
        .unwrap();
        assert_eq!(first.node == second.node, evaluated == 1000);
    }
}
