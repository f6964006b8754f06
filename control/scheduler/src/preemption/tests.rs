use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;
use crate::plan::{Hints, plan};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::testing::{self, choices, merged, node, profile};

fn pod(name: &str, priority: i32, cpu: i32, more: Value) -> PodInfo {
    let own = json!({"metadata": {"labels": {"app": name}}, "spec": {"priority": priority}});
    testing::pod(name, &cpu.to_string(), &merged(own, &more))
}

/// Nodes with four CPUs each, and the pods on them.
fn cluster(nodes: &[&[PodInfo]]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (number, pods) in nodes.iter().enumerate() {
        let name = format!("n{number}");
        snapshot.set_node(&node(&name, "4", &Value::Null));
        pods.iter().for_each(|pod| snapshot.assume(pod, &name));
    }
    snapshot
}

fn budget(app: &str, allowed: i32) -> PodDisruptionBudget {
    let spec = json!({"selector": {"matchLabels": {"app": app}}});
    from_value(json!({"spec": spec, "status": {"disruptionsAllowed": allowed}})).unwrap()
}

fn preempt(
    snapshot: &Snapshot,
    pod: &PodInfo,
    objects: &[PodDisruptionBudget],
) -> Result<Candidate, String> {
    let profile = profile();
    let mut budgets = Budgets::default();
    objects
        .iter()
        .enumerate()
        .for_each(|(name, budget)| budgets.set("default", &name.to_string(), Some(budget)));
    let cycle = Cycle {
        pod,
        state: &profile.observe(pod),
        snapshot,
    };
    let failed = plan(&profile, cycle, Hints::default()).unwrap_err();
    let candidates =
        plan_preemption(&profile, cycle, &failed, &budgets, 0).map_err(|why| why.to_string())?;
    Ok(candidates.into_iter().min_by_key(Candidate::cost).unwrap())
}

/// The node, and the names of the victims.
fn decide(
    snapshot: &Snapshot,
    pod: &PodInfo,
    budgets: &[PodDisruptionBudget],
) -> Option<(String, Vec<String>)> {
    let found = preempt(snapshot, pod, budgets).ok()?;
    Some((
        found.node,
        found
            .victims
            .iter()
            .map(|victim| victim.name.clone())
            .collect(),
    ))
}

fn some(node: &str, victims: &[&str]) -> Option<(String, Vec<String>)> {
    Some((
        node.to_owned(),
        victims.iter().map(|name| (*name).to_owned()).collect(),
    ))
}

#[test]
fn the_fewest_and_lowest_pods_are_preempted() {
    let [low, middle, high] = [
        pod("low", 1, 2, Value::Null),
        pod("middle", 5, 1, Value::Null),
        pod("high", 9, 1, Value::Null),
    ];
    let snapshot = cluster(&[&[low, middle, high]]);
    assert_eq!(
        decide(&snapshot, &pod("p", 7, 2, Value::Null), &[]),
        some("n0", &["low"])
    );
    assert_eq!(
        decide(&snapshot, &pod("p", 7, 3, Value::Null), &[]),
        some("n0", &["middle", "low"])
    );
    assert_eq!(
        decide(&snapshot, &pod("p", 7, 4, Value::Null), &[]),
        None,
        "the high one stays"
    );
    assert_eq!(
        decide(&snapshot, &pod("p", 1, 2, Value::Null), &[]),
        None,
        "nobody is lower"
    );
    let never = json!({"spec": {"preemptionPolicy": "Never"}});
    assert_eq!(decide(&snapshot, &pod("p", 7, 2, never), &[]), None);
}

#[test]
fn the_node_that_loses_least_is_chosen() {
    let on = |name: &str, priority| pod(name, priority, 4, Value::Null);
    let new = pod("p", 9, 2, Value::Null);
    assert_eq!(
        decide(&cluster(&[&[on("a", 3)], &[on("b", 2)]]), &new, &[]),
        some("n1", &["b"])
    );
    // A budget protects more than a low priority.
    let two = cluster(&[&[on("a", 3)], &[on("b", 2)]]);
    assert_eq!(decide(&two, &new, &[budget("b", 0)]), some("n0", &["a"]));
    assert_eq!(decide(&two, &new, &[budget("b", 1)]), some("n1", &["b"]));
    assert_eq!(
        decide(&two, &new, &[budget("a", 0), budget("b", 0)]),
        some("n1", &["b"]),
        "but not from everything"
    );
    let half = |name: &str| pod(name, 2, 2, Value::Null);
    let fewer = cluster(&[&[half("a"), half("b")], &[on("c", 2)]]);
    assert_eq!(
        decide(&fewer, &pod("p", 9, 4, Value::Null), &[]),
        some("n1", &["c"])
    );
    let since = |name: &str, second| {
        pod(
            name,
            2,
            4,
            json!({"status": {"startTime": format!("2026-01-01T00:00:0{second}Z")}}),
        )
    };
    assert_eq!(
        decide(
            &cluster(&[&[since("old", 1)], &[since("new", 2)]]),
            &new,
            &[]
        ),
        some("n1", &["new"])
    );
}

#[test]
fn a_pod_waits_for_its_victims_and_nobody_takes_its_room() {
    let condition =
        json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    let ends = json!({
        "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"},
        "status": {"conditions": [condition]},
    });
    let mut snapshot = cluster(&[
        &[pod("victim", 1, 4, ends)],
        &[pod("other", 1, 4, Value::Null)],
    ]);
    let new = pod("p", 5, 3, Value::Null);
    snapshot.nominate(&new, "n0");
    let why = "preemption: not eligible due to a terminating pod on the nominated node.";
    assert_eq!(preempt(&snapshot, &new, &[]).unwrap_err(), why);
    snapshot.remove_pod("victim");
    assert_eq!(choices(&snapshot, &new), "n0");
    assert_eq!(
        choices(&snapshot, &pod("equal", 5, 2, Value::Null)),
        "0/2 nodes are available: 2 Insufficient cpu."
    );
    assert_eq!(choices(&snapshot, &pod("higher", 6, 2, Value::Null)), "n0");
    snapshot.remove_pod("other");
    snapshot.assume(&pod("small", 9, 1, Value::Null), "n0");
    assert_eq!(
        choices(&snapshot, &new),
        "n0",
        "though the other node is emptier"
    );
    snapshot.remove_pod("p");
    assert_eq!(choices(&snapshot, &new), "n1");
}

#[test]
fn the_message_says_why_preemption_helps_on_no_node() {
    let mut snapshot = cluster(&[
        &[pod("high", 9, 4, Value::Null)],
        &[pod("a", 9, 3, Value::Null), pod("b", 0, 1, Value::Null)],
    ]);
    snapshot.set_node(&node("small", "1", &Value::Null));
    assert_eq!(
        preempt(&snapshot, &pod("p", 5, 2, Value::Null), &[]).unwrap_err(),
        "preemption: 0/3 nodes are available: 1 Insufficient cpu, 1 No preemption victims found for incoming pod, \
         1 Preemption is not helpful for scheduling."
    );
}

#[test]
fn an_empty_selector_protects_the_whole_namespace_and_a_missing_one_nothing() {
    let elsewhere = pod("a", 3, 4, json!({"metadata": {"namespace": "other"}}));
    let snapshot = cluster(&[&[elsewhere], &[pod("b", 2, 4, Value::Null)]]);
    for (selector, expected) in [
        (json!({}), some("n0", &["a"])),
        (Value::Null, some("n1", &["b"])),
    ] {
        let budget = from_value(
            json!({"spec": {"selector": selector}, "status": {"disruptionsAllowed": 0}}),
        )
        .unwrap();
        assert_eq!(
            decide(&snapshot, &pod("p", 9, 2, Value::Null), &[budget]),
            expected
        );
    }
}
