//! The policy verdicts of `skep net explain` match real connections.

use std::net::IpAddr;

use serde_json::json;
use skep_abi::{PROTO_TCP, PROTO_UDP};
use skep_bpf::{ExplainContext, Explainer, Question, Verdict};
use skep_netns::{NODE, Try};

use super::Stage;

pub(super) fn question(one: &Try) -> Question {
    Question {
        source: (one.from != NODE).then_some(IpAddr::V4(one.from)),
        destination: IpAddr::V4(*one.to.ip()),
        port: one.to.port(),
        proto: if one.udp { PROTO_UDP } else { PROTO_TCP },
        has_socket: true,
    }
}

#[test]
fn the_explanation_is_what_connections_do() {
    let mut stage = Stage::new();
    let a = json!({"matchLabels": {"pod": "a"}});
    let b = json!({"matchLabels": {"pod": "b"}});
    let y = json!({"matchLabels": {"ns": "y"}});
    let cases = [
        (
            "deny both",
            json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}),
        ),
        (
            "by peers and ports",
            json!({
                "podSelector": a,
                "policyTypes": ["Ingress", "Egress"],
                "ingress": [{
                    "from": [{"podSelector": b}, {"namespaceSelector": y}],
                    "ports": [{"port": 80}],
                }],
                "egress": [{
                    "to": [{"podSelector": {}, "namespaceSelector": {}}],
                    "ports": [{"port": 81, "protocol": "UDP"}],
                }],
            }),
        ),
        (
            "by blocks",
            json!({
                "podSelector": a,
                "policyTypes": ["Ingress"],
                "ingress": [{
                    "from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.42.0.0/30"]}}],
                }],
            }),
        ),
    ];
    let around = ExplainContext {
        netns: stage
            .world
            .pods
            .iter()
            .map(|pod| (pod.address.into(), pod.netns.path()))
            .collect(),
        ..ExplainContext::default()
    };
    for (what, spec) in cases {
        stage.set_policy("x", "policy", &spec);
        let reached = stage.check(what);
        let inspector = stage.world.datapath().inspect();
        let explained = stage.world.node.enter(|| {
            let explainer = Explainer::open(&inspector, &around).unwrap();
            let answer = |one: &Try| explainer.explain(&question(one)).unwrap();
            reached
                .keys()
                .map(|one| (*one, answer(one)))
                .collect::<Vec<_>>()
        });
        let mut denied = 0;
        for (one, answer) in explained.unwrap() {
            let is_forwarded = answer.outcome.verdict == Verdict::Forwarded;
            assert_eq!(is_forwarded, reached[&one], "{what}: {one:?}: {answer:#?}");
            if !is_forwarded {
                let reason = answer.outcome.reason.as_str();
                assert!(
                    matches!(reason, "ingress_policy" | "egress_policy"),
                    "{one:?}: {answer:#?}"
                );
                denied += 1;
            }
        }
        assert!(denied > 0, "{what}");
    }
}
