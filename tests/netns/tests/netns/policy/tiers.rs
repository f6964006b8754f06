//! ClusterNetworkPolicies around NetworkPolicies, with real connections.

use std::net::{IpAddr, SocketAddrV4};

use serde_json::{Value, json};
use skep_abi::{IDENTITIES, Ip, Peer, Versioned};
use skep_bpf::{ExplainContext, Explainer};
use skep_netns::{Try, write_element};

use super::Stage;
use super::explained::question;

fn namespace(label: &str) -> Value {
    json!({"namespaces": {"matchLabels": {"ns": label}}})
}

/// A policy for connections to the namespace `x`, from the namespaces of its rules.
fn ingress(tier: &str, priority: u16, rules: &[(&str, &str)]) -> Value {
    let rules: Vec<_> = rules
        .iter()
        .map(|(action, from)| json!({"action": action, "from": [namespace(from)]}))
        .collect();
    json!({"tier": tier, "priority": priority, "subject": namespace("x"), "ingress": rules})
}

/// Checks all connections, and explains the one from `y/a` to `x/a`.
fn decision(stage: &mut Stage) -> (bool, String) {
    let one = Try {
        from: stage.address("y", "a"),
        to: SocketAddrV4::new(stage.address("x", "a"), 80),
        udp: false,
    };
    let reached = stage.check("tiers")[&one];
    let netns = stage
        .world
        .pods
        .iter()
        .map(|pod| (pod.address.into(), pod.netns.path()))
        .collect();
    let inspector = stage.world.datapath().inspect();
    let around = ExplainContext {
        netns,
        ..ExplainContext::default()
    };
    let explain = || {
        Explainer::open(&inspector, &around)
            .unwrap()
            .explain(&question(&one))
            .unwrap()
    };
    let steps = stage.world.node.enter(explain).unwrap().steps;
    (
        reached,
        steps
            .into_iter()
            .find(|step| step.at.starts_with("ingress policy"))
            .unwrap()
            .decision,
    )
}

#[test]
fn tiers_decide_in_their_order() {
    let mut stage = Stage::new();
    stage.set_cluster_policy("base", &ingress("Baseline", 0, &[("Deny", "z")]));
    assert_eq!(
        decision(&mut stage),
        (true, "allowed by default".to_owned())
    );
    stage.set_cluster_policy(
        "base",
        &ingress("Baseline", 0, &[("Accept", "z"), ("Deny", "y")]),
    );
    assert_eq!(
        decision(&mut stage),
        (false, "denied by Baseline:base ingress[1]".to_owned())
    );
    stage.set_policy(
        "x",
        "web",
        &json!({"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]}),
    );
    assert_eq!(
        decision(&mut stage),
        (true, "allowed by x/web ingress[0]".to_owned())
    );
    stage.set_cluster_policy(
        "late",
        &ingress("Admin", 1_000, &[("Deny", "y"), ("Accept", "z")]),
    );
    assert_eq!(
        decision(&mut stage),
        (false, "denied by Admin:late ingress[0]".to_owned())
    );
    stage.set_cluster_policy(
        "early",
        &ingress("Admin", 5, &[("Deny", "x"), ("Pass", "y")]),
    );
    let expected = "passed by Admin:early ingress[1]; allowed by x/web ingress[0]";
    assert_eq!(decision(&mut stage), (true, expected.to_owned()));

    let rows = stage.world.datapath().inspect().policy().unwrap();
    let hits = |rule: &str| rows.iter().find(|row| row.rule == rule).unwrap().hits;
    assert!(hits("Admin:early ingress[1]") > 0 && hits("Admin:late ingress[1]") > 0);
}

#[test]
fn a_new_daemon_does_not_commit_what_its_predecessor_has_staged() {
    let mut stage = Stage::new();
    stage.set_cluster_policy("deny", &ingress("Admin", 0, &[("Deny", "y")]));
    stage.write();
    let version = stage
        .world
        .datapath()
        .inspect()
        .entries("POLICY_VERSION")
        .unwrap()
        .unwrap()
        .remove(0)
        .value;
    let address = stage.address("y", "a");
    let other = IpAddr::V4(stage.address("z", "a"));
    let ids = |address: IpAddr| stage.model.state().peers[&address];
    let [before, after] = [address.into(), other].map(ids).map(|it| Peer {
        identity: it.identity,
        namespace: it.namespace,
        is_deleted: 0,
    });
    let staged = Versioned {
        since: version.parse::<u64>().unwrap() + 1,
        before,
        after,
    };
    write_element(
        stage.world.pin_dir(),
        &IDENTITIES,
        &Ip::from(IpAddr::V4(address)),
        &staged,
    )
    .unwrap();
    stage.world.datapath = None;
    stage.world.open().unwrap();
    stage.set_pod("z", "c", json!({}));
    assert!(!decision(&mut stage).0);
}
