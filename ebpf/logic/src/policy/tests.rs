extern crate std;

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use proptest::prelude::*;
use skep_abi::{
    ACTION_ACCEPT, ACTION_DENY, Be16, CT_SHARE_MAX, Ct, CtBucket, CtKey, EP_EGRESS, EP_INGRESS, Ip, Ip4,
    POLICY_INGRESS, PROTO_TCP, PROTO_UDP, Peer, PolicyEpoch, PolicyKey, PolicyRow, PolicyRule, TIER_BASELINE,
};

use crate::conntrack::{CtLookup, Flows, is_expired, lookup_cache};
use crate::flow::Flow;
use crate::packet::{Frame, Part, TCP_ACK, TCP_SYN};
use crate::policy::{End, Policies, Search, Verdict, enforce, is_related, passes_by_cache};
use crate::verdict_cache::{CachedVerdict, VERDICT_CACHE_ROWS};

const FIN: u8 = 0x01;
const RST: u8 = 0x04;
const A: Ip4 = Ip4([10, 0, 0, 1]);
const B: Ip4 = Ip4([10, 0, 0, 2]);
const NODE: Ip4 = Ip4([10, 9, 9, 9]);
const TICK_MS: u64 = 4;

#[derive(Default)]
struct Node {
    brief: RefCell<BTreeMap<u32, CtBucket>>,
    /// Whether all flows share a bucket.
    crowded: bool,
    settled: RefCell<BTreeMap<CtKey, Ct>>,
    shares: RefCell<BTreeMap<u32, u32>>,
    rows: BTreeMap<PolicyKey, u8>,
    passed: RefCell<BTreeMap<usize, CachedVerdict>>,
    /// Whether every packet is judged by the tables, without caches.
    forgetful: bool,
    /// How often the clock was read. The slow path reads it.
    asked: Cell<u32>,
    now_ms: Cell<u64>,
    generation: Cell<u32>,
    /// How often the version changes between two reads.
    commits: Cell<u32>,
    /// Whether packets do not come from the host stack.
    spoofed: Cell<bool>,
    /// The end that opened the connection between A and B, by B's socket.
    opener: Option<Ip4>,
}

impl Flows for Node {
    fn with_bucket<T>(&self, number: u32, look: impl FnOnce(&mut CtBucket) -> T) -> Option<T> {
        Some(look(self.brief.borrow_mut().entry(if self.crowded { 0 } else { number }).or_default()))
    }

    fn epoch(&self) -> PolicyEpoch {
        PolicyEpoch { generation: self.generation.get(), seed: 7 }
    }

    fn ticks(&self) -> u32 {
        (self.now_ms.get() / TICK_MS) as u32
    }

    fn ct_get(&self, key: &CtKey) -> Option<Ct> {
        self.settled.borrow().get(key).copied()
    }

    fn ct_insert(&self, key: &CtKey, ct: &Ct) -> bool {
        assert_eq!(self.settled.borrow_mut().insert(*key, *ct), None, "a flow has one entry");
        true
    }

    fn ct_update(&self, key: &CtKey, ct: &Ct) {
        *self.settled.borrow_mut().get_mut(key).unwrap() = *ct;
    }

    fn ct_remove(&self, key: &CtKey) {
        self.settled.borrow_mut().remove(key).unwrap();
    }

    fn share(&self, owner: u32) -> u32 {
        self.shares.borrow().get(&owner).copied().unwrap_or(0)
    }

    fn count_share(&self, owner: u32, more: bool) {
        let next = if more { self.share(owner) + 1 } else { self.share(owner) - 1 };
        self.shares.borrow_mut().insert(owner, next);
    }
}

impl Policies for Node {
    fn version(&self) -> u64 {
        self.commits.replace(self.commits.get().saturating_sub(1)).into()
    }

    fn with_search<T>(&self, evaluate: impl FnOnce(&mut Search) -> T) -> Option<T> {
        Some(evaluate(&mut Search::default()))
    }

    fn add_row(&self, search: &mut Search, peer: u32) {
        if let Some(&action) = self.rows.get(&PolicyKey { peer, ..search.row.key }) {
            let other = PolicyRule::new(1, TIER_BASELINE, 0, 0, action);
            search.found = search.found.merge(PolicyRow { other, ..PolicyRow::default() });
        }
    }

    fn find_domains(&self, _: &mut Search, _: &Ip, _: &Ip) {}

    fn count_hit(&self, _: PolicyRule, _: u8) {}

    fn peer(&self, addr: &Ip, _: &Search) -> Peer {
        match addr.mapped() {
            Some(A) => Peer { identity: 100, namespace: 50 },
            Some(B) => Peer { identity: 200, namespace: 50 },
            _ => Peer::default(),
        }
    }

    fn block(&self, search: &Search) -> u32 {
        if search.block.key.addr == Ip::from(A) { 70 } else { 0 }
    }

    fn is_node(&self, addr: &Ip) -> bool {
        *addr == Ip::from(NODE)
    }

    fn is_from_stack(&self) -> bool {
        !self.spoofed.get()
    }

    fn opened_by_source(&self, flow: &Flow, _: &End, _: &End) -> Option<bool> {
        self.opener.map(|opener| flow.src == opener.into())
    }

    fn now_s(&self) -> u32 {
        self.asked.set(self.asked.get() + 1);
        (self.now_ms.get() / 1_000) as u32
    }

    fn has_verdict(&self, verdict: &CachedVerdict) -> bool {
        !self.forgetful && self.passed.borrow().get(&verdict.index()) == Some(verdict)
    }

    fn put_verdict(&self, verdict: &CachedVerdict) {
        assert!(verdict.index() < VERDICT_CACHE_ROWS);
        self.passed.borrow_mut().insert(verdict.index(), *verdict);
    }
}

impl Node {
    /// B accepts TCP at port 80 from these peers.
    fn with_rows(peers: &[(u32, u8)]) -> Self {
        let key =
            |peer| PolicyKey { subject: 200, peer, direction: POLICY_INGRESS, proto: PROTO_TCP, port: Be16::new(80) };
        Self { rows: peers.iter().map(|&(peer, verdict)| (key(peer), verdict)).collect(), ..Self::default() }
    }

    fn see(&self, flow: Flow) -> Verdict {
        let end = |addr: Ip| match addr.mapped() {
            Some(A) => End { id: 1, ..End::default() },
            Some(B) => End { id: 2, flags: EP_INGRESS | EP_EGRESS, netns: 1 },
            _ => End::default(),
        };
        if !self.forgetful && passes_by_cache(self, &flow) {
            return Verdict::Pass;
        }
        enforce(self, &flow, &end(flow.src), &end(flow.dst))
    }

    /// Number of flows in `CT`, and of those that A has opened.
    fn settled(&self) -> (usize, u32) {
        (self.settled.borrow().len(), self.share(1))
    }

    /// Connections of another client that are never answered.
    fn flood(&self, ports: core::ops::Range<u16>) {
        for port in ports {
            self.wait_ms(TICK_MS);
            assert_eq!(self.see(tcp((A, port), (B, 80), TCP_SYN)), Verdict::Pass);
        }
    }

    fn wait_ms(&self, ms: u64) {
        self.now_ms.set(self.now_ms.get() + ms);
    }
}

fn tcp(src: (Ip4, u16), dst: (Ip4, u16), tcp_flags: u8) -> Flow {
    Flow {
        src: src.0.into(),
        dst: dst.0.into(),
        id: 0,
        src_port: Be16::new(src.1),
        dst_port: Be16::new(dst.1),
        proto: PROTO_TCP,
        tcp_flags,
        reports: false,
        part: Part::Whole,
        is_node: false,
    }
}

fn ask(flags: u8) -> Flow {
    tcp((A, 4000), (B, 80), flags)
}

fn answer(flags: u8) -> Flow {
    tcp((B, 80), (A, 4000), flags)
}

#[test]
fn replies_pass_where_only_the_way_in_is_allowed() {
    let node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    assert_eq!(node.see(answer(TCP_SYN | TCP_ACK)), Verdict::Egress);
    assert_eq!(node.see(ask(TCP_SYN)), Verdict::Pass);
    assert_eq!(node.see(answer(TCP_SYN | TCP_ACK)), Verdict::Pass);
    assert_eq!(node.see(tcp((B, 80), (A, 4001), TCP_ACK)), Verdict::Egress);
    assert_eq!(node.see(tcp((A, 4000), (B, 81), TCP_SYN)), Verdict::Ingress);
}

#[test]
fn every_name_of_the_other_side_counts_and_a_denial_wins() {
    for peer in [0, 1, 50, 70, 100] {
        assert_eq!(Node::with_rows(&[(peer, ACTION_ACCEPT)]).see(ask(TCP_SYN)), Verdict::Pass, "{peer}");
        let both = Node::with_rows(&[(peer, ACTION_ACCEPT), (if peer == 100 { 50 } else { 100 }, ACTION_DENY)]);
        assert_eq!(both.see(ask(TCP_SYN)), Verdict::Ingress, "{peer}");
    }
    assert_eq!(Node::with_rows(&[(60, ACTION_ACCEPT)]).see(ask(TCP_SYN)), Verdict::Ingress);
    let stranger = tcp((Ip4([9, 9, 9, 9]), 5), (B, 80), TCP_SYN);
    assert_eq!(
        Node::with_rows(&[(1, ACTION_ACCEPT)]).see(stranger),
        Verdict::Ingress,
        "an external address is not a pod"
    );
    assert_eq!(Node::with_rows(&[(0, ACTION_ACCEPT)]).see(stranger), Verdict::Pass);
}

#[test]
fn a_verdict_that_a_commit_interrupts_is_not_used() {
    for (commits, verdict) in [(4, Verdict::Pass), (5, Verdict::Ingress)] {
        let node = Node { commits: commits.into(), ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
        assert_eq!(node.see(ask(TCP_SYN)), verdict, "{commits}");
    }
}

#[test]
fn the_node_reaches_its_pods_and_gets_answers() {
    let node = Node::with_rows(&[]);
    assert_eq!(node.see(tcp((NODE, 9), (B, 80), TCP_SYN)), Verdict::Pass);
    assert_eq!(node.see(tcp((B, 80), (NODE, 9), TCP_SYN | TCP_ACK)), Verdict::Pass);
    assert_eq!(node.see(tcp((B, 81), (NODE, 9), TCP_SYN)), Verdict::Egress);
    node.spoofed.set(true);
    node.generation.set(1);
    assert_eq!(node.see(tcp((B, 80), (NODE, 9), TCP_ACK)), Verdict::Pass, "a reply is a pod's own packet");
    assert_eq!(node.see(tcp((NODE, 10), (B, 80), TCP_SYN)), Verdict::Ingress, "a spoofed node address is not trusted");
    assert_eq!(node.see(tcp((B, 1), (B, 2), TCP_SYN)), Verdict::Pass, "a pod reaches itself");
}

#[test]
fn a_connection_that_is_denied_later_stops_for_both_ends_until_it_is_allowed_again() {
    let mut node = Node { crowded: true, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
    node.see(ask(TCP_SYN));
    node.see(answer(TCP_SYN | TCP_ACK));
    node.flood(1..5);
    assert_eq!(node.settled(), (1, 1));
    let rows = core::mem::take(&mut node.rows);
    assert_eq!(node.see(ask(TCP_ACK)), Verdict::Pass, "the same generation");
    node.generation.set(1);
    for _ in 0..2 {
        assert_ne!(node.see(answer(TCP_ACK)), Verdict::Pass);
        assert_eq!(node.see(ask(TCP_ACK)), Verdict::Ingress);
    }
    assert_eq!(node.settled(), (0, 0));
    node.rows = rows;
    node.generation.set(2);
    assert_eq!(node.see(answer(TCP_ACK)), Verdict::Pass);
    node.flood(1..5);
    assert_eq!(node.settled(), (1, 1));
}

#[test]
fn a_connection_older_than_the_policy_goes_on_if_either_end_may_have_begun_it() {
    let mut node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    assert_eq!(node.see(ask(TCP_ACK)), Verdict::Egress);
    let out = PolicyKey { subject: 200, peer: 100, direction: 1, proto: PROTO_TCP, port: Be16::new(4000) };
    node.rows.insert(out, ACTION_ACCEPT);
    assert_eq!(node.see(answer(TCP_ACK)), Verdict::Pass);
    assert_eq!(node.see(ask(TCP_ACK)), Verdict::Pass);
}

#[test]
fn the_socket_tells_who_has_opened_a_connection_without_an_entry() {
    for (opener, verdicts) in [(A, [Verdict::Pass; 2]), (B, [Verdict::Egress; 2])] {
        for first in 0..2 {
            let mut node = Node { opener: Some(opener), ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
            let mut packets = [ask(TCP_ACK), answer(TCP_ACK)];
            packets.rotate_left(first);
            assert_eq!(packets.map(|packet| node.see(packet)), verdicts);
            // The entry keeps its opener across policy changes.
            node.opener = None;
            node.generation.set(1);
            assert_eq!(packets.map(|packet| node.see(packet)), verdicts);
        }
    }
}

#[test]
fn a_syn_the_other_way_is_another_connection() {
    let node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    node.see(ask(TCP_SYN));
    node.see(answer(TCP_SYN | TCP_ACK));
    assert_eq!(node.see(answer(TCP_SYN)), Verdict::Egress);
    assert_eq!(node.see(answer(TCP_ACK)), Verdict::Pass, "existing entries are untouched");
}

#[test]
fn ends_give_their_place_back_and_ports_are_used_again() {
    let node = Node { crowded: true, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
    for end in [[ask(FIN | TCP_ACK), answer(FIN | TCP_ACK)], [answer(TCP_ACK), answer(RST)]] {
        node.see(ask(TCP_SYN));
        node.see(answer(TCP_SYN | TCP_ACK));
        node.flood(1..5);
        assert_eq!(node.settled(), (1, 1));
        end.into_iter().for_each(|packet| assert_eq!(node.see(packet), Verdict::Pass));
        assert_eq!(node.settled(), (0, 0));
        assert_eq!(node.see(answer(TCP_ACK)), Verdict::Pass, "late ones still pass");
    }
    node.wait_ms(11_000);
    assert_eq!(node.see(answer(TCP_ACK)), Verdict::Egress, "but not later");
}

#[test]
fn silence_ends_a_flow() {
    for (answered, seconds) in [(false, 60), (true, 21_600)] {
        let node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
        node.see(ask(TCP_SYN));
        if answered {
            node.see(answer(TCP_SYN | TCP_ACK));
        }
        let mut known = CtLookup::default();
        lookup_cache(&node, &ask(0), &mut known);
        let held = known.entry.ct;
        assert!(!is_expired(PROTO_TCP, &held, seconds));
        assert!(is_expired(PROTO_TCP, &held, seconds + 1));
        assert!(!is_expired(PROTO_TCP, &Ct { seen_s: 5, ..held }, 4), "clocks differ");
    }
    assert!(is_expired(PROTO_UDP, &Ct { flags: 7, ..Ct::default() }, 61));
}

#[test]
fn a_flood_evicts_only_unestablished_or_over_quota_flows() {
    for (share, held) in [(CT_SHARE_MAX - 1, Verdict::Pass), (CT_SHARE_MAX, Verdict::Egress)] {
        let node = Node { crowded: true, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
        node.shares.borrow_mut().insert(1, share);
        node.see(ask(TCP_SYN));
        node.see(tcp((A, 3999), (B, 80), TCP_SYN));
        assert_eq!(node.see(answer(TCP_SYN | TCP_ACK)), Verdict::Pass);
        node.flood(1..9);
        node.wait_ms(16);
        assert_eq!(node.see(answer(TCP_ACK)), held);
        assert_eq!(node.see(tcp((B, 80), (A, 3999), TCP_SYN | TCP_ACK)), Verdict::Egress);
        assert_eq!(node.share(1), CT_SHARE_MAX);
    }
}

#[test]
fn what_was_silent_for_too_long_makes_room_for_nothing() {
    let node = Node { crowded: true, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
    node.see(ask(TCP_SYN));
    node.see(answer(TCP_SYN | TCP_ACK));
    node.wait_ms(21_601_000);
    node.flood(1..5);
    assert_eq!(node.settled(), (0, 0));
}

#[test]
fn the_packets_of_a_moment_are_judged_once() {
    let node = Node { crowded: true, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
    let judged = |packet: Flow| {
        let before = node.asked.get();
        assert_eq!(node.see(packet), Verdict::Pass);
        node.asked.get() - before
    };
    let steady = [ask(TCP_ACK), answer(TCP_ACK), ask(TCP_ACK), answer(TCP_ACK)];
    assert_eq!([ask(TCP_SYN), answer(TCP_SYN | TCP_ACK)].map(judged), [1, 0]);
    assert_eq!(steady.map(judged), [0; 4]);
    node.wait_ms(16);
    assert_eq!(steady.map(judged), [1, 0, 0, 0]);
    node.generation.set(1);
    assert_eq!(steady.map(judged), [1, 0, 0, 0], "policy may have changed");
    node.flood(1..5);
    assert_eq!(node.settled(), (1, 1));
    assert_eq!(steady.map(judged), [1, 1, 0, 0], "each end by itself");
    assert_eq!([ask(FIN | TCP_ACK), ask(TCP_ACK)].map(judged), [1, 0]);
}

#[test]
fn what_is_remembered_of_a_connection_is_its_target_and_who_opened_it() {
    let mut node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    node.see(ask(TCP_SYN));
    // The rows are not read again, because the generation has not changed.
    node.rows.clear();
    assert_eq!(node.see(tcp((A, 4001), (B, 80), TCP_SYN)), Verdict::Pass);
    assert_eq!(node.see(tcp((A, 4001), (B, 81), TCP_SYN)), Verdict::Ingress);
    assert_eq!(node.see(tcp((B, 80), (A, 4002), TCP_SYN)), Verdict::Egress);
    assert_eq!(node.see(Flow { proto: PROTO_UDP, ..tcp((A, 4001), (B, 80), 0) }), Verdict::Ingress);
    node.generation.set(1);
    assert_eq!(node.see(tcp((A, 4003), (B, 80), TCP_SYN)), Verdict::Ingress);
}

#[test]
fn errors_of_known_flows_are_related() {
    let node = Node::with_rows(&[(100, ACTION_ACCEPT)]);
    node.see(ask(TCP_SYN));
    let mut bytes = std::vec![0u8; 12];
    bytes.extend([8, 0, 0x45, 0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0, 1, 1, 1, 1, 10, 0, 0, 1]);
    bytes.extend([3, 4, 0, 0, 0, 0, 5, 0]);
    bytes.extend([0x45, 0, 0, 0, 0, 0, 0, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2, 0x0f, 0xa0, 0, 80]);
    let frame = Frame::parse(&bytes[..]).unwrap().unwrap();
    assert!(Flow::of(&bytes[..], &frame).unwrap().reports);
    let about = Flow::reported(&bytes[..], frame.ip.l4, frame.ip.v4).unwrap();
    assert!(is_related(&node, &about));
    *bytes.last_mut().unwrap() = 81;
    assert!(!is_related(&node, &Flow::reported(&bytes[..], frame.ip.l4, frame.ip.v4).unwrap()));
}

proptest! {
    /// Shares match the entries after any packets. As long as buckets have room, the caches allow
    /// no packet that the tables deny.
    #[test]
    fn shares_match_the_ct_entries(packets in prop::collection::vec((0u16..7, any::<bool>(), 0u8..32, 0u32..40, any::<bool>(), 0u32..9), 0..60), crowded: bool) {
        let mut node = Node { crowded, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
        let mut plain = Node { forgetful: true, crowded, ..Node::with_rows(&[(100, ACTION_ACCEPT)]) };
        let rows = node.rows.clone();
        for (port, ask, flags, wait, long, turn) in packets {
            let (a, b) = ((A, 4000 + port), (B, 80));
            let packet = if ask { tcp(a, b, flags) } else { tcp(b, a, flags) };
            let verdicts = [&mut node, &mut plain].map(|node| {
                node.wait_ms(u64::from(wait) * if long { 1_000 } else { 1 });
                if turn == 0 {
                    node.generation.set(node.generation.get() + 1);
                    node.rows = if node.rows.is_empty() { rows.clone() } else { BTreeMap::new() };
                }
                node.see(packet)
            });
            prop_assert!(crowded || verdicts[0] != Verdict::Pass || verdicts[1] == Verdict::Pass);
            let shared: usize = node.shares.borrow().values().map(|count| *count as usize).sum();
            prop_assert_eq!(shared, node.settled().0);
        }
    }
}
