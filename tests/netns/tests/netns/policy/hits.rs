//! Rule hit counters, and drop events.

use std::collections::BTreeMap;
use std::net::{SocketAddrV4, TcpStream};
use std::time::Duration;

use serde_json::json;
use skep_abi::{Metric, REASON_ALLOWED};
use skep_bpf::{FlowVerdict, FlowWatch};
use skep_netmodel::AUDIT;
use skep_netns::{call_tcp, counter};

use super::Stage;
use crate::events::{ip, next, watch};

/// Hits by rule.
fn hits(stage: &Stage) -> BTreeMap<String, u64> {
    let rows = stage.world.datapath().inspect().policy().unwrap();
    rows.into_iter().map(|row| (row.rule, row.hits)).collect()
}

#[test]
fn rules_count_their_look_ups_and_drops_are_reported() {
    let mut stage = Stage::new();
    let a = json!({"matchLabels": {"pod": "a"}});
    let b = json!({"matchLabels": {"pod": "b"}});
    let by_peer = json!({"from": [{"podSelector": b}], "ports": [{"port": 80}]});
    stage.set_policy(
        "x",
        "web",
        &json!({"podSelector": a, "ingress": [by_peer, {"ports": [{"port": 81}]}]}),
    );
    stage.write();
    let counts = |first, second| {
        BTreeMap::from([
            ("x/web ingress[0]".to_owned(), first),
            ("x/web ingress[1]".to_owned(), second),
        ])
    };
    assert_eq!(hits(&stage), counts(0, 0));

    let target = |port| SocketAddrV4::new(stage.address("x", "a"), port);
    call_tcp(&stage.world.pods[1].netns, target(80)).unwrap();
    assert_eq!(hits(&stage), counts(1, 0));
    let followed = FlowWatch {
        verdicts: FlowVerdict::DECIDED.into(),
        ..FlowWatch::default()
    };
    let mut events = watch(&stage.world, &[followed]);
    call_tcp(&stage.world.pods[2].netns, target(81)).unwrap();
    assert_eq!(hits(&stage), counts(1, 1));
    let event = next(&mut events, |event| event.reason == REASON_ALLOWED);
    assert_eq!(
        (event.src, event.dst_port.get()),
        (ip(stage.address("x", "c")), 81)
    );

    let drops = FlowWatch {
        verdicts: FlowVerdict::DROPPED.into(),
        ..FlowWatch::default()
    };
    let mut events = watch(&stage.world, &[drops]);
    let connect = || TcpStream::connect_timeout(&target(80).into(), Duration::from_millis(200));
    stage.world.pods[2]
        .netns
        .enter(connect)
        .unwrap()
        .unwrap_err();
    let event = next(&mut events, |_| true);
    assert_eq!(
        (event.src, event.dst),
        (ip(stage.address("x", "c")), ip(stage.address("x", "a")))
    );
    assert_eq!(
        (event.dst_port.get(), event.reason),
        (80, Metric::DropIngressPolicy as u32)
    );
    assert_eq!(hits(&stage), counts(1, 1), "no rule allowed it");

    // The counts of a policy end with it.
    stage.remove_policy("x", "web");
    stage.write();
    stage.set_policy("x", "web", &json!({"podSelector": {}, "ingress": [{}]}));
    stage.write();
    assert_eq!(hits(&stage).into_values().collect::<Vec<_>>(), [0]);
}

#[test]
fn a_policy_in_audit_mode_reports_what_it_would_deny() {
    let mut stage = Stage::new();
    let spec = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]});
    let metadata = json!({"namespace": "x", "name": "web", "annotations": {AUDIT: "true"}});
    stage.model.upsert_policy(
        &skep_codec::from_value(json!({"metadata": metadata, "spec": spec})).unwrap(),
    );
    stage.write();
    let mut events = watch(
        &stage.world,
        &[FlowWatch {
            verdicts: FlowVerdict::AUDITED.into(),
            ..FlowWatch::default()
        }],
    );
    for port in [80, 81] {
        call_tcp(
            &stage.world.pods[1].netns,
            SocketAddrV4::new(stage.address("x", "a"), port),
        )
        .unwrap();
    }
    let event = next(&mut events, |_| true);
    assert_eq!(
        (event.dst_port.get(), event.reason),
        (81, Metric::DropIngressPolicy as u32)
    );
    assert_eq!(
        hits(&stage),
        [("x/web".to_owned(), 1), ("x/web ingress[0]".to_owned(), 1)].into()
    );
    assert_eq!(counter(&stage.world, Metric::PolicyAudited), 1);
    assert!(
        stage
            .check("the reference has no policy")
            .values()
            .all(|reached| *reached)
    );
}
