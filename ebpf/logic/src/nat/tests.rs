extern crate std;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};

use proptest::prelude::*;
use skep_abi::{Ip4, PROTO_UDP};

use super::*;

const POD: Ip = Ip::from_v4(Ip4([10, 42, 0, 2]));
const NODE: Ip = Ip::from_v4(Ip4([192, 168, 0, 2]));
const FAR: Ip = Ip::from_v4(Ip4([192, 0, 2, 9]));
const OUTSIDE: SnatPorts = SnatPorts { addr: NODE, port_min: 10_000, port_max: 10_031, keeps_port: false };

#[derive(Default)]
struct Memory {
    held: RefCell<HashMap<NatKey, NatFlow>>,
    now_ns: Cell<u64>,
    seed: Cell<u32>,
    capacity: Option<usize>,
}

impl Memory {
    fn get(&self, key: &NatKey) -> Option<NatFlow> {
        self.held.borrow().get(key).copied()
    }
}

impl NatTable for Memory {
    fn read(&self, key: &NatKey, into: &mut NatFlow) -> bool {
        self.get(key).map(|held| *into = held).is_some()
    }
    fn has(&self, key: &NatKey, flow: &NatFlow) -> Existing {
        self.get(key)
            .map_or(Existing::None, |held| if is_alike(&held, flow) { Existing::Same } else { Existing::Other })
    }
    fn add(&self, key: &NatKey, flow: &NatFlow) -> Added {
        let mut held = self.held.borrow_mut();
        if held.contains_key(key) {
            return Added::Taken;
        }
        if self.capacity.is_some_and(|capacity| held.len() >= capacity) {
            return Added::Full;
        }
        held.insert(*key, *flow);
        Added::Yes
    }
    fn update(&self, key: &NatKey, change: impl FnOnce(&mut NatFlow)) {
        self.held.borrow_mut().get_mut(key).map(change);
    }
    fn remove(&self, key: &NatKey) {
        self.held.borrow_mut().remove(key);
    }
    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }
    fn random(&self) -> u32 {
        self.seed.set(self.seed.get().wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        self.seed.get()
    }
}

fn key(pod: u8, port: u16) -> NatKey {
    NatKey {
        src: Ip::from_v4(Ip4([10, 42, 0, pod])),
        dst: FAR,
        src_port: Be16::new(port),
        dst_port: Be16::new(443),
        proto: PROTO_TCP,
        dir: NAT_FORWARD,
        pad: [0; 2],
    }
}

fn back(port: Be16) -> NatKey {
    NatKey { src: FAR, dst: NODE, src_port: Be16::new(443), dst_port: port, dir: NAT_REVERSE, ..key(2, 0) }
}

fn outbound(table: &Memory, key: &NatKey, opens: bool, snat: &SnatPorts) -> Outbound {
    super::outbound(table, key, opens, snat, &mut NatFlow::default(), |_| false)
}

fn open(table: &Memory, key: &NatKey, snat: &SnatPorts, flow: &mut NatFlow) -> Opened {
    super::open(table, key, snat, flow, |_| false)
}

/// The flow of a reply.
fn inbound(table: &Memory, key: &NatKey) -> Option<(Ip, Be16)> {
    let mut flow = NatFlow::default();
    super::current(table, key, &mut flow).then_some((flow.dst, flow.dst_port))
}

#[test]
fn a_pod_does_not_choose_the_nodes_port() {
    let [other, same] = [10_005, 10_006].map(|own| outbound(&Memory::default(), &key(3, own), true, &OUTSIDE));
    assert_eq!(other, same);
    let table = Memory::default();
    let Outbound::As(_, other) = outbound(&table, &key(3, 10_005), true, &OUTSIDE) else { panic!() };
    let Outbound::As(_, moved) = outbound(&table, &key(2, 50_000), true, &OUTSIDE) else { panic!() };
    assert!((10_000..=10_031).contains(&moved.get()));
    assert_eq!(outbound(&table, &key(2, 50_000), false, &OUTSIDE), Outbound::As(NODE, moved));
    assert_eq!(inbound(&table, &back(moved)), Some((POD, Be16::new(50_000))));
    assert_eq!(inbound(&table, &back(other)), Some((key(3, 0).src, Be16::new(10_005))));
}

#[test]
fn a_port_with_another_owner_is_not_allocated() {
    let table = Memory::default();
    let is_odd = |flow: &NatFlow| flow.src_port.get() % 2 == 1;
    for own in 50_000..50_008 {
        let mut flow = NatFlow::default();
        let sent = super::outbound(&table, &key(2, own), true, &OUTSIDE, &mut flow, is_odd);
        assert!(matches!(sent, Outbound::As(..)) && !is_odd(&flow), "{sent:?}");
    }
    let sent = super::outbound(&table, &key(3, 1), true, &OUTSIDE, &mut NatFlow::default(), |_| true);
    assert_eq!((sent, table.held.borrow().len()), (Outbound::NoPort, 16));
}

#[test]
fn an_idle_flow_does_not_hold_its_port_against_another_owner() {
    let table = Memory::default();
    outbound(&table, &NatKey { proto: PROTO_UDP, ..key(2, 50_000) }, true, &ONE);
    let reply = NatKey { proto: PROTO_UDP, ..back(PORT) };
    assert!(is_held(&table, &reply, 60 * SECOND_NS - 1));
    assert!(!is_held(&table, &reply, 60 * SECOND_NS));
    assert!(table.held.borrow().is_empty());
}

#[test]
fn only_what_opens_a_flow_takes_a_port() {
    let table = Memory::default();
    assert_eq!(outbound(&table, &key(2, 50_000), false, &OUTSIDE), Outbound::Unknown);
    assert!(table.held.borrow().is_empty());
    let full = Memory { capacity: Some(1), ..Memory::default() };
    assert_eq!(outbound(&full, &key(2, 50_000), true, &OUTSIDE), Outbound::Full);
    assert!(full.held.borrow().is_empty(), "a port is held by no flow");
}

#[test]
fn an_evicted_element_comes_back_from_the_other() {
    let table = Memory::default();
    let Outbound::As(_, port) = outbound(&table, &key(2, 50_000), true, &OUTSIDE) else { panic!() };
    let whole = table.held.borrow().len();
    for gone in [back(port), key(2, 50_000)] {
        table.remove(&gone);
        table.now_ns.set(table.now_ns.get() + CHECK_AFTER_NS);
        if gone.dir == NAT_REVERSE {
            assert_eq!(outbound(&table, &key(2, 50_000), false, &OUTSIDE), Outbound::As(NODE, port));
        } else {
            assert_eq!(inbound(&table, &back(port)), Some((POD, Be16::new(50_000))));
        }
        assert_eq!(table.held.borrow().len(), whole);
    }
}

#[test]
fn a_flow_whose_port_went_to_another_gets_a_new_one() {
    let table = Memory::default();
    let Outbound::As(_, port) = outbound(&table, &key(2, 50_000), true, &OUTSIDE) else { panic!() };
    let thief = NatFlow { dst: key(3, 0).src, dst_port: Be16::new(1), ..NatFlow::default() };
    table.held.borrow_mut().insert(back(port), thief);
    table.now_ns.set(CHECK_AFTER_NS);
    let Outbound::As(_, next) = outbound(&table, &key(2, 50_000), true, &OUTSIDE) else { panic!() };
    assert_ne!(next, port);
    assert_eq!(table.get(&back(port)).unwrap().dst, key(3, 0).src);
}

#[test]
fn a_flow_under_an_address_that_the_node_lost_is_forgotten() {
    let table = Memory::default();
    outbound(&table, &key(2, 50_000), true, &OUTSIDE);
    let moved = SnatPorts { addr: Ip::from_v4(Ip4([192, 168, 0, 3])), ..OUTSIDE };
    assert_eq!(outbound(&table, &key(2, 50_000), false, &moved), Outbound::Unknown);
}

/// A client's flow to a service of the node, whose backend is `host`.
fn serve(table: &Memory, client: u16, service: u8, host: u8, keep_client: bool) -> (NatKey, NatFlow, Opened) {
    let vip = Ip::from_v4(Ip4([192, 0, 3, service]));
    let key = NatKey { src: FAR, dst: vip, src_port: Be16::new(client), ..key(2, 0) };
    let backend = Ip::from_v4(Ip4([10, 42, 0, host]));
    let mut flow = NatFlow { dst: backend, dst_port: Be16::new(8080), service: 7, ..NatFlow::default() };
    let addr = if keep_client { FAR } else { NODE };
    let opened = open(table, &key, &SnatPorts { addr, ..OUTSIDE }, &mut flow);
    (key, flow, opened)
}

#[test]
fn a_client_that_keeps_its_address_gets_another_port_for_each_service() {
    let table = Memory::default();
    let (first, flow, opened) = serve(&table, 40_000, 1, 9, true);
    assert_eq!((opened, flow.src), (Opened::Yes, FAR));
    assert!((10_000..=10_031).contains(&flow.src_port.get()));
    // The same client and port use another service with the same backend. The replies must not be
    // mixed up.
    let (second, other, opened) = serve(&table, 40_000, 2, 9, true);
    assert_eq!((opened, other.src), (Opened::Yes, FAR));
    for (key, flow) in [(first, flow), (second, other)] {
        let (back, _) = mirror(&key, &flow);
        let mut answer = NatFlow::default();
        assert!(current(&table, &back, &mut answer));
        assert_eq!(
            (answer.src, answer.src_port, answer.dst, answer.dst_port),
            (key.dst, key.dst_port, FAR, key.src_port)
        );
    }
    // An evicted entry is restored as it was.
    table.remove(&first);
    assert_eq!(serve(&table, 40_000, 1, 9, true).1.src_port, flow.src_port);
}

#[test]
fn a_client_from_outside_keeps_its_port_unless_it_collides() {
    let table = Memory::default();
    let port = |service: u8, addr: Ip, is_connected: bool| {
        let vip = Ip::from_v4(Ip4([192, 0, 3, service]));
        let key = NatKey { src: FAR, dst: vip, proto: PROTO_UDP, ..key(2, 40_000) };
        let mut flow = NatFlow { dst: POD, dst_port: Be16::new(8080), service: 7, ..NatFlow::default() };
        let is_used = |flow: &NatFlow| is_connected && flow.src_port == key.src_port;
        let snat = SnatPorts { addr, keeps_port: true, ..OUTSIDE };
        assert_eq!(super::open(&table, &key, &snat, &mut flow, is_used), Opened::Yes);
        flow.src_port.get()
    };
    assert_ne!(port(1, NODE, false), 40_000, "the client chose a port of the node");
    assert_ne!(port(2, FAR, true), 40_000, "the port of a direct connection was taken");
    assert_eq!(port(3, FAR, false), 40_000);
    assert_ne!(port(4, FAR, false), 40_000, "two flows have one port");
    table.now_ns.set(60 * SECOND_NS);
    assert_eq!(port(5, FAR, false), 40_000, "an idle flow kept the port");
}

#[test]
fn a_client_keeps_its_port_if_it_is_privileged_or_no_other_is_free() {
    let table = Memory::default();
    assert_eq!(serve(&table, 700, 1, 9, true).1.src_port.get(), 700);
    let mut ports = BTreeSet::new();
    for own in 40_000..40_100 {
        let (_, flow, opened) = serve(&table, own, 1, 9, true);
        assert_eq!((opened, flow.src), (Opened::Yes, FAR));
        assert!(flow.src_port.get() == own || flow.src_port.get() <= 10_031);
        assert!(ports.insert(flow.src_port.get()));
    }
    assert!(ports.len() > 90 && ports.range(..=10_031).count() > 16);
}

#[test]
fn connections_of_one_client_get_the_first_port_that_is_tried() {
    let (table, addr) = (Memory::default(), key(2, 0).src);
    for own in (32_768..61_000).step_by(2) {
        let mut flow = NatFlow { dst: POD, dst_port: Be16::new(80), service: 7, ..NatFlow::default() };
        let snat = SnatPorts { addr, port_min: 10_000, port_max: 29_999, keeps_port: false };
        assert_eq!(open(&table, &key(2, own), &snat, &mut flow), Opened::Yes);
    }
    assert_eq!(table.seed.get(), 0, "a random port was tried");
}

#[test]
fn a_flow_that_is_forgotten_gives_its_port_back() {
    let table = Memory::default();
    let (key, flow, _) = serve(&table, 40_000, 1, 9, false);
    assert_eq!(flow.src, NODE);
    forget(&table, &key, &flow);
    assert!(table.held.borrow().is_empty());
    let nowhere = SnatPorts { addr: Ip::NONE, ..OUTSIDE };
    assert_eq!(open(&table, &key, &nowhere, &mut flow.clone()), Opened::NoPort);
}

/// A single port.
const ONE: SnatPorts = SnatPorts { port_max: 10_000, ..OUTSIDE };
const PORT: Be16 = Be16::new(10_000);

/// Passes a packet of the flow that has [`PORT`]; `false` if it has none any more.
fn pass(table: &Memory, client: &NatKey, dir: u8, tcp_flags: u8) -> bool {
    let key = if dir == NAT_FORWARD { *client } else { NatKey { proto: client.proto, ..back(PORT) } };
    let mut flow = NatFlow::default();
    let known = current(table, &key, &mut flow);
    if known && changes_connection(tcp_flags) {
        note_tcp(table, &key, &flow, tcp_flags);
    }
    known
}

#[test]
fn a_flow_that_is_over_loses_its_port_to_a_new_one() {
    const TO: u8 = NAT_FORWARD;
    const FROM: u8 = NAT_REVERSE;
    let (syn, accepted) = ((TO, TCP_SYN), (FROM, TCP_SYN | TCP_ACK));
    let (fin, last_fin, reset) = ((TO, TCP_FIN | TCP_ACK), (FROM, TCP_FIN | TCP_ACK), (TO, TCP_RST));
    let cases: [(u8, &[(u8, u8)], u64); 9] = [
        (PROTO_UDP, &[], 60 * SECOND_NS),
        (PROTO_TCP, &[syn], 60 * SECOND_NS),
        (PROTO_TCP, &[syn, accepted], 21_600 * SECOND_NS),
        (PROTO_TCP, &[syn, accepted, fin], 21_600 * SECOND_NS),
        (PROTO_TCP, &[syn, accepted, last_fin, last_fin], 21_600 * SECOND_NS),
        (PROTO_TCP, &[syn, accepted, fin, last_fin], SECOND_NS / 4),
        (PROTO_TCP, &[syn, accepted, reset], 0),
        (PROTO_TCP, &[syn, (FROM, TCP_RST | TCP_ACK)], 0),
        (PROTO_TCP, &[syn, accepted, fin, last_fin, syn, accepted], 21_600 * SECOND_NS),
    ];
    for (proto, packets, keeps_ns) in cases {
        let table = Memory::default();
        let [first, second] = [2, 3].map(|pod| NatKey { proto, ..key(pod, 50_000) });
        assert_eq!(outbound(&table, &first, true, &ONE), Outbound::As(NODE, PORT));
        for &(dir, tcp_flags) in packets {
            assert!(pass(&table, &first, dir, tcp_flags));
        }
        if keeps_ns > 0 {
            table.now_ns.set(keeps_ns - 1);
            assert_eq!(outbound(&table, &second, true, &ONE), Outbound::NoPort, "{proto} {packets:?}");
        }
        table.now_ns.set(keeps_ns);
        assert_eq!(outbound(&table, &second, true, &ONE), Outbound::As(NODE, PORT), "{proto} {packets:?}");
        assert!(!pass(&table, &first, NAT_FORWARD, 0), "two flows have one port");
        assert!(pass(&table, &second, NAT_REVERSE, 0));
        assert_eq!(table.held.borrow().len(), 2);
    }
}

/// Packets of one direction are enough, and a RST that the connection survives changes nothing.
#[test]
fn a_flow_that_is_in_use_keeps_its_port() {
    for (proto, dir) in [(PROTO_UDP, NAT_FORWARD), (PROTO_UDP, NAT_REVERSE), (PROTO_TCP, NAT_FORWARD)] {
        let table = Memory::default();
        let [first, second] = [2, 3].map(|pod| NatKey { proto, ..key(pod, 50_000) });
        assert_eq!(outbound(&table, &first, true, &ONE), Outbound::As(NODE, PORT));
        if proto == PROTO_TCP {
            assert!(pass(&table, &first, NAT_REVERSE, TCP_RST));
        }
        for _ in 0..100 {
            table.now_ns.set(table.now_ns.get() + 3 * SECOND_NS);
            assert!(pass(&table, &first, dir, 0));
            assert_eq!(outbound(&table, &second, true, &ONE), Outbound::NoPort);
        }
    }
}

proptest! {
    /// For any packets of pods, no two flows to one destination share a port, and each is found by
    /// its replies. A flow is refused only if the range is nearly used up.
    #[test]
    fn flows_never_share_a_port(flows in prop::collection::btree_set((2u8..6, 49_990u16..50_030), 1..48), seed: u32) {
        let table = Memory { seed: Cell::new(seed), ..Memory::default() };
        let mut ports = BTreeSet::new();
        for &(pod, own) in &flows {
            match outbound(&table, &key(pod, own), true, &OUTSIDE) {
                Outbound::As(addr, port) => {
                    prop_assert_eq!(addr, NODE);
                    prop_assert!(ports.insert(port), "{} is given twice", port);
                    prop_assert_eq!(inbound(&table, &back(port)), Some((key(pod, 0).src, Be16::new(own))));
                }
                Outbound::NoPort => prop_assert!(ports.len() > 16, "refused with {} of 32 in use", ports.len()),
                other => prop_assert!(false, "{:?}", other),
            }
        }
    }
}

#[test]
fn a_clients_flow_that_was_evicted_whole_gets_its_port_again() {
    let open = |table: &Memory, port: u16| {
        let to = NatFlow { dst: POD, dst_port: Be16::new(80), service: 7, ..NatFlow::default() };
        let mut flow = to;
        assert_eq!(open(table, &key(9, port), &OUTSIDE, &mut flow), Opened::Yes);
        flow.src_port
    };
    for port in 40_000..40_100 {
        let first = open(&Memory::default(), port);
        // Random numbers are different by then.
        let later = Memory { seed: Cell::new(u32::from(port)), ..Memory::default() };
        assert_eq!(open(&later, port), first);
    }
}

#[test]
fn a_few_pods_do_not_take_all_ports_towards_a_destination() {
    let (table, snat) = (Memory::default(), SnatPorts { port_max: 29_999, ..OUTSIDE });
    let opened = |pod, flows| {
        let opens = |port: &u16| matches!(outbound(&table, &key(pod, *port), true, &snat), Outbound::As(..));
        (1..=flows).filter(opens).count()
    };
    assert!((17_500..17_700).contains(&opened(2, 30_000)), "a pod gets all but most of the reserve");
    assert!(opened(3, 2_000) + opened(4, 2_000) <= 2 * 156);
    for pod in 5..10 {
        assert_eq!(opened(pod, 20), 20, "pod {pod}");
    }
}
