//! Pods that are deleted by force.

use super::*;
use crate::{ObjectName, tombstone_name};

/// The local pods 1 and 2 of `x`, with the labels a and b. A policy isolates the first.
fn with_pods() -> PolicyModel {
    let mut model = PolicyModel::new([]);
    model.set_complete();
    for (number, label) in [(1, "a"), (2, "b")] {
        model.attach(address(number), "x", &format!("p{number}"));
        model.upsert_pod(&pod(number, "x", label, 80));
    }
    let app = |label| json!({"matchLabels": {"app": label}});
    let policy = json!({
        "metadata": {"namespace": "x", "name": "p"},
        "spec": {"podSelector": app("a"), "ingress": [{"from": [{"podSelector": app("b")}]}]},
    });
    model.upsert_policy(&skep_codec::from_value(policy).unwrap());
    model
}

fn tombstone(mut pod: Pod) -> Pod {
    pod.metadata.name = Some(tombstone_name(&ObjectName::of(&pod.metadata), 7).name);
    pod
}

fn remove(model: &mut PolicyModel, pod: &Pod) {
    model.remove_pod("x", pod.metadata.name.as_deref().unwrap());
}

/// The labels of the identity at an address, and whether it is for open connections only.
fn identity(model: &PolicyModel, number: u8) -> Option<(&str, bool)> {
    let state = model.state();
    let ids = state.peers.get(&address(number))?;
    let labels = state.names[&ids.identity].split(['{', '}']).nth(1)?;
    Some((labels, ids.is_deleted))
}

#[test]
fn a_sandbox_keeps_its_identity_and_its_policies_until_the_tombstone_ends() {
    let mut model = with_pods();
    let before = model.state().clone();
    let pods = [pod(1, "x", "a", 80), pod(2, "x", "b", 80)];
    for pod in &pods {
        model.upsert_pod(&tombstone(pod.clone()));
        remove(&mut model, pod);
    }
    assert_eq!(*model.state(), before);
    assert_eq!(model.pod_at(address(1)), Some(ObjectName::new("x", "p1")));

    // A new daemon finds the sandbox again.
    model.attach(address(2), "x", "p2");
    assert_eq!(*model.state(), before);

    remove(&mut model, &tombstone(pods[1].clone()));
    assert_eq!(identity(&model, 2), None);
    assert_eq!(model.state().endpoints[&address(2)], Enforcement::BOTH);
}

#[test]
fn a_replacement_and_the_sandbox_that_it_replaces_have_their_own_identities() {
    let old = tombstone(pod(2, "x", "b", 80));
    let mut new = pod(3, "x", "c", 80);
    new.metadata.name = Some("p2".to_owned());
    for order in [[&old, &new], [&new, &old]] {
        let mut model = with_pods();
        model.attach(address(3), "x", "p2");
        for pod in order {
            model.upsert_pod(pod);
        }
        assert_eq!(identity(&model, 2), Some(("app=b", false)));
        assert_eq!(identity(&model, 3), Some(("app=c", false)));
    }
}

#[test]
fn the_next_pod_at_the_address_inherits_nothing() {
    let mut model = with_pods();
    let deleted = pod(2, "x", "b", 80);
    model.upsert_pod(&tombstone(deleted.clone()));
    remove(&mut model, &deleted);
    model.detach(address(2));
    for name in ["other", "p2"] {
        model.attach(address(2), "x", name);
        assert_eq!(identity(&model, 2), None, "{name}");
    }
}

#[test]
fn a_tombstone_of_another_node_is_for_open_connections_and_yields_to_any_pod() {
    let mut model = with_pods();
    let old = tombstone(pod(9, "x", "b", 80));
    let new = pod(9, "x", "c", 80);
    model.upsert_pod(&new);
    model.upsert_pod(&old);
    assert_eq!(identity(&model, 9), Some(("app=c", false)));

    remove(&mut model, &new);
    assert_eq!(identity(&model, 9), Some(("app=b", true)));
    assert_eq!(model.pod_at(address(9)), None);
}
