extern crate std;

use core::cell::Cell;
use std::collections::BTreeMap;

use skep_abi::{ACTION_ACCEPT, ACTION_DENY, Be16, Ip4, PROTO_TCP, PolicyKey, TIER_BASELINE};

use super::*;

const A: Ip4 = Ip4([10, 0, 0, 1]);
const B: Ip4 = Ip4([10, 0, 0, 2]);
const NODE: Ip4 = Ip4([10, 9, 9, 9]);

#[derive(Default)]
struct Node {
    rows: BTreeMap<PolicyKey, u8>,
    /// How often the version changes between two reads.
    commits: Cell<u32>,
    is_from_stack: bool,
}

impl Policies for Node {
    fn version(&self) -> u64 {
        self.commits
            .replace(self.commits.get().saturating_sub(1))
            .into()
    }

    fn add_row(&self, search: &mut Search, peer: u32) {
        if let Some(&action) = self.rows.get(&PolicyKey {
            peer,
            ..search.row.key
        }) {
            let other = PolicyRule::new(1, TIER_BASELINE, 0, 0, action);
            search.found = search.found.merge(PolicyRow {
                other,
                ..PolicyRow::default()
            });
        }
    }

    fn find_domains(&self, _: &mut Search, _: &Ip) {}

    fn count_hit(&self, _: PolicyRule, _: u8) {}

    fn peer(&self, addr: &Ip, _: &Search) -> Peer {
        match addr.mapped() {
            Some(A) => Peer {
                identity: 100,
                namespace: 50,
                is_deleted: 0,
            },
            Some(B) => Peer {
                identity: 200,
                namespace: 50,
                is_deleted: 0,
            },
            _ => Peer::default(),
        }
    }

    fn unidentified(&self, _: &Ip) -> u32 {
        0
    }

    fn resolve_snat_addr(&self, _: &mut Search) {}

    fn block(&self, search: &Search) -> u32 {
        if search.block.key.addr == Ip::from(A) {
            70
        } else {
            0
        }
    }

    fn is_node(&self, addr: &Ip) -> bool {
        *addr == Ip::from(NODE)
    }
}

impl Node {
    /// B accepts TCP at port 80 from these peers.
    fn with_rows(peers: &[(u32, u8)]) -> Self {
        let key = |peer| PolicyKey {
            subject: 200,
            peer,
            direction: POLICY_INGRESS,
            proto: PROTO_TCP,
            port: Be16::new(80),
        };
        Self {
            rows: peers
                .iter()
                .map(|&(peer, verdict)| (key(peer), verdict))
                .collect(),
            ..Self::default()
        }
    }

    /// Policies select B in both directions.
    fn evaluate_policy(&self, tuple: Tuple, opened: Option<bool>) -> Verdict {
        let end = |addr: Ip| End {
            flags: if addr == B.into() {
                EndpointFlags::INGRESS_POLICY | EndpointFlags::EGRESS_POLICY
            } else {
                EndpointFlags::empty()
            },
            ..End::default()
        };
        let src = end(tuple.src);
        let dst = end(tuple.dst);
        evaluate(
            self,
            &tuple,
            opened,
            &mut Search {
                src,
                dst,
                is_from_stack: self.is_from_stack,
                ..Search::default()
            },
        )
    }

    fn see(&self, syn: Tuple) -> Verdict {
        self.evaluate_policy(syn, Some(true))
    }
}

fn tcp(src: (Ip4, u16), dst: (Ip4, u16)) -> Tuple {
    let src_port = Be16::new(src.1);
    let dst_port = Be16::new(dst.1);
    Tuple {
        src: src.0.into(),
        dst: dst.0.into(),
        src_port,
        dst_port,
        proto: PROTO_TCP,
        ..Tuple::default()
    }
}

fn ask() -> Tuple {
    tcp((A, 4000), (B, 80))
}

#[test]
fn a_connection_is_evaluated_by_its_opener() {
    let mut node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    let both = |node: &Node, opened: Option<bool>| {
        [
            node.evaluate_policy(ask(), opened),
            node.evaluate_policy(ask().reversed(), opened.map(|it| !it)),
        ]
    };
    assert_eq!(both(&node, Some(true)), [Verdict::Pass; 2]);
    assert_eq!(
        [Some(false), None].map(|opened| both(&node, opened)),
        [[Verdict::Egress; 2]; 2]
    );
    assert_eq!(node.see(tcp((A, 4000), (B, 81))), Verdict::Ingress);
    let out = PolicyKey {
        subject: 200,
        peer: 100,
        direction: POLICY_EGRESS,
        proto: PROTO_TCP,
        port: Be16::new(4000),
    };
    node.rows.insert(out, ACTION_ACCEPT);
    assert_eq!(
        both(&node, None),
        [Verdict::Pass; 2],
        "either end may have opened it"
    );
}

#[test]
fn every_name_of_the_other_side_counts_and_a_denial_wins() {
    for peer in [0, 1, 50, 70, 100] {
        assert_eq!(
            Node::with_rows(&[(peer, ACTION_ACCEPT)]).see(ask()),
            Verdict::Pass,
            "{peer}"
        );
        let both = Node::with_rows(&[
            (peer, ACTION_ACCEPT),
            (if peer == 100 { 50 } else { 100 }, ACTION_DENY),
        ]);
        assert_eq!(both.see(ask()), Verdict::Ingress, "{peer}");
    }
    assert_eq!(
        Node::with_rows(&[(60, ACTION_ACCEPT)]).see(ask()),
        Verdict::Ingress
    );
    let stranger = tcp((Ip4([9, 9, 9, 9]), 5), (B, 80));
    assert_eq!(
        Node::with_rows(&[(1, ACTION_ACCEPT)]).see(stranger),
        Verdict::Ingress,
        "an external address is not a pod"
    );
    assert_eq!(
        Node::with_rows(&[(0, ACTION_ACCEPT)]).see(stranger),
        Verdict::Pass
    );
}

#[test]
fn a_verdict_that_a_commit_interrupts_is_not_used() {
    for (commits, verdict) in [(4, Verdict::Pass), (5, Verdict::Ingress)] {
        let node = Node {
            commits: commits.into(),
            ..Node::with_rows(&[(100, ACTION_ACCEPT)])
        };
        assert_eq!(node.see(ask()), verdict, "{commits}");
    }
}

#[test]
fn the_node_reaches_its_pods_and_gets_answers() {
    let probe = tcp((NODE, 9), (B, 80));
    let elsewhere = Node::default();
    assert_eq!(
        Node {
            is_from_stack: true,
            ..Node::default()
        }
        .see(probe),
        Verdict::Pass
    );
    assert_eq!(
        elsewhere.evaluate_policy(probe.reversed(), Some(false)),
        Verdict::Pass,
        "a reply is a pod's own packet"
    );
    assert_eq!(elsewhere.see(probe.reversed()), Verdict::Egress);
    assert_eq!(
        elsewhere.see(probe),
        Verdict::Ingress,
        "a spoofed node address is not trusted"
    );
}
