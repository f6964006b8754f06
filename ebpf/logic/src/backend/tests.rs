extern crate std;

use core::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{Ip4, PROTO_TCP, PROTO_UDP};

use super::*;

const VIP: Ip = Ip::from_v4(Ip4([10, 96, 0, 1]));
const NODE: Ip = Ip::from_v4(Ip4([192, 168, 0, 2]));
const NODE_V6: Ip = Ip([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);

fn v4(bytes: [u8; 4]) -> Ip {
    Ip::from_v4(Ip4(bytes))
}

#[derive(Default)]
struct Host {
    services: RefCell<HashMap<SvcKey, Svc>>,
    rows: RefCell<Vec<Backend>>,
    /// A range of all ports, at all addresses.
    range: Cell<Option<RangeTarget>>,
    affinities: RefCell<BTreeMap<AffinityKey, Affinity>>,
    inside: Cell<bool>,
    /// Whether the caller is in the node's network namespace.
    at_node: Cell<bool>,
    now_ns: Cell<u64>,
    seed: Cell<u32>,
    hash: Cell<Option<u32>>,
    maglev: RefCell<Vec<MaglevRow>>,
    position: Cell<u32>,
    connections: RefCell<BTreeMap<Ip, u32>>,
    /// Rewrites the tables after that many row reads, like a concurrent writer.
    race: Cell<Option<(u32, fn(&Host))>>,
}

impl Tables for Host {
    fn service(&self, key: &SvcKey, into: &mut Svc) -> bool {
        self.services
            .borrow()
            .get(key)
            .map(|frontend| *into = *frontend)
            .is_some()
    }
    fn port_range(&self, _: &SvcKey) -> Option<RangeTarget> {
        self.range.get()
    }
    fn is_of_any_node(&self, addr: &Ip) -> bool {
        self.is_node_address(addr)
    }
    fn backend(&self, row: u32) -> Option<Backend> {
        if let Some((left, writer)) = self.race.get() {
            if left == 0 {
                self.race.set(None);
                writer(self);
            } else {
                self.race.set(Some((left - 1, writer)));
            }
        }
        self.rows.borrow().get(row as usize).copied()
    }
    fn find(&self, base: u32, count: u32, wanted: &Backend) -> Option<u32> {
        (base..base + count).find(|&row| self.backend(row).is_some_and(|it| is_same(&it, wanted)))
    }
    fn is_node_address(&self, addr: &Ip) -> bool {
        *addr == NODE || *addr == NODE_V6 || (addr.is_loopback() && self.at_node.get())
    }
    fn node_ports(&self) -> (u16, u16) {
        (30_000, 32_767)
    }
    fn is_inside(&self) -> bool {
        self.inside.get()
    }
    fn flow_hash(&self) -> Option<u32> {
        self.hash.get()
    }
    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        self.maglev.borrow().get(row as usize).copied()
    }
    fn next_round_robin(&self, _: u32) -> u32 {
        self.position.replace(self.position.get() + 1)
    }
    fn connections(&self, backend: &BackendKey) -> u32 {
        self.connections
            .borrow()
            .get(&backend.addr)
            .copied()
            .unwrap_or(0)
    }
    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }
    fn affinity(&self, key: &AffinityKey) -> Option<Affinity> {
        self.affinities.borrow().get(key).copied()
    }
    fn keep_affinity(&self, key: &AffinityKey, last: &Affinity) {
        self.affinities.borrow_mut().insert(*key, *last);
    }
    fn random(&self) -> u32 {
        // xorshift: any sequence that covers the range will do.
        let mut x = self.seed.get() | 1;
        x ^= x << 13;
        x ^= x >> 17;
        x ^= x << 5;
        self.seed.set(x);
        x
    }
}

fn key(addr: Ip, port: u16) -> SvcKey {
    SvcKey {
        addr,
        port: Be16::new(port),
        proto: PROTO_TCP,
        scope: SCOPE_EXTERNAL,
    }
}

fn host(service: u32, base: u32, active: u32, terminating: u32) -> Host {
    let host = Host::default();
    let rows = (0..base + active + terminating).map(|i| Backend {
        addr: v4([10, 42, 0, i as u8]),
        port: Be16::new(8080),
        proto: PROTO_TCP,
        service: if i < base { 0 } else { service },
        ..Backend::default()
    });
    host.rows.replace(rows.collect());
    host.services.borrow_mut().insert(
        key(VIP, 80),
        Svc {
            service,
            base,
            active,
            terminating,
            ..Svc::default()
        },
    );
    host
}

fn pick_at(host: &Host, addr: Ip, port: u16, proto: u8) -> Choice {
    match lookup(host, addr, Be16::new(port), proto) {
        Some((key, frontend)) => choose(host, &key, frontend),
        None => Choice::NotService,
    }
}

fn pick(host: &Host) -> Choice {
    pick_at(host, VIP, 80, PROTO_TCP)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    NotService,
    NoBackend(Svc),
    Raced(Svc),
    Backend(Selected),
}

impl Selection {
    const fn with(self, picked: Selected) -> Choice {
        match self {
            Self::Backend => Choice::Backend(picked),
            Self::NotService => Choice::NotService,
            Self::NoBackend => Choice::NoBackend(picked.frontend),
            Self::Raced => Choice::Raced(picked.frontend),
        }
    }
}

fn lookup<T: Tables>(tables: &T, addr: Ip, port: Be16, proto: u8) -> Option<(SvcKey, Svc)> {
    let mut key = SvcKey {
        addr,
        port,
        proto,
        scope: SCOPE_EXTERNAL,
    };
    let mut frontend = Svc::default();
    find(tables, &mut key, &mut frontend).then_some((key, frontend))
}

fn choose<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc) -> Choice {
    choose_near(tables, key, frontend, &Previous::default())
}

fn choose_sticky<T: Tables>(
    tables: &T,
    key: &SvcKey,
    frontend: Svc,
    last: (Ip, Be16),
    row: u32,
) -> Choice {
    let last = Previous {
        known: true,
        addr: last.0,
        port: last.1,
        row,
        ..Previous::default()
    };
    choose_near(tables, key, frontend, &last)
}

fn choose_near<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc, last: &Previous) -> Choice {
    let mut picked = Selected {
        frontend,
        ..Selected::default()
    };
    pick_near(tables, key, &mut picked, last, listed(&frontend)).with(picked)
}

fn choose_affine<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc, client: Ip) -> Choice {
    choose_for(tables, key, frontend, client, Previous::default())
}

fn choose_for<T: Tables>(
    tables: &T,
    key: &SvcKey,
    frontend: Svc,
    client: Ip,
    last: Previous,
) -> Choice {
    let mut picked = Selected {
        frontend,
        ..Selected::default()
    };
    crate::pick(tables, key, &mut picked, &client, last).with(picked)
}

#[test]
fn other_addresses_ports_and_protocols_are_left_alone() {
    let host = host(1, 0, 2, 0);
    assert_eq!(pick_at(&host, NODE, 80, PROTO_TCP), Choice::NotService);
    assert_eq!(pick_at(&host, VIP, 81, PROTO_TCP), Choice::NotService);
    assert_eq!(pick_at(&host, VIP, 80, PROTO_UDP), Choice::NotService);
}

#[test]
fn node_port_answers_at_the_nodes_addresses_only() {
    let host = host(1, 0, 2, 0);
    let frontend = host.services.borrow()[&key(VIP, 80)];
    host.services
        .borrow_mut()
        .insert(key(Ip::ANY_V4, 30_080), frontend);
    assert!(matches!(
        pick_at(&host, NODE, 30_080, PROTO_TCP),
        Choice::Backend(..)
    ));
    assert_eq!(
        pick_at(&host, v4([192, 168, 0, 3]), 30_080, PROTO_TCP),
        Choice::NotService
    );
    assert_eq!(
        pick_at(&host, NODE_V6, 30_080, PROTO_TCP),
        Choice::NotService,
        "the other family has its own frontend"
    );
    host.services
        .borrow_mut()
        .insert(key(Ip::NONE, 30_080), frontend);
    assert!(matches!(
        pick_at(&host, NODE_V6, 30_080, PROTO_TCP),
        Choice::Backend(..)
    ));
}

#[test]
fn loopback_is_a_frontend_in_the_nodes_own_namespace_alone() {
    for loopback in [
        v4([127, 0, 0, 1]),
        Ip([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
    ] {
        let host = host(1, 0, 2, 0);
        let frontend = host.services.borrow()[&key(VIP, 80)];
        host.services
            .borrow_mut()
            .insert(key(loopback, 8080), frontend);
        assert_eq!(
            pick_at(&host, loopback, 8080, PROTO_TCP),
            Choice::NotService,
            "a pod's own"
        );
        host.at_node.set(true);
        assert!(matches!(
            pick_at(&host, loopback, 8080, PROTO_TCP),
            Choice::Backend(..)
        ));
    }
}

#[test]
fn terminating_backends_serve_only_while_none_is_active() {
    for (active, terminating) in [(2, 3), (0, 3)] {
        let host = host(7, 5, active, terminating);
        for _ in 0..200 {
            let Choice::Backend(picked) = pick(&host) else {
                panic!("no backend")
            };
            let row = picked.backend;
            let offset = u32::from(row.addr.0[15]) - 5;
            assert!(offset < if active > 0 { active } else { terminating });
        }
    }
    assert!(matches!(pick(&host(7, 5, 0, 0)), Choice::NoBackend(_)));
}

#[test]
fn a_row_of_another_service_is_looked_up_again() {
    let host = host(7, 0, 3, 0);
    host.rows
        .borrow_mut()
        .iter_mut()
        .for_each(|row| row.service = 9);
    assert!(matches!(pick(&host), Choice::Raced(_)));
    // The writer's new list appears between the first read and the second.
    host.race.set(Some((1, |host| {
        host.rows.borrow_mut().extend([Backend {
            service: 7,
            port: Be16::new(1),
            ..Backend::default()
        }]);
        host.services
            .borrow_mut()
            .values_mut()
            .for_each(|frontend| (frontend.base, frontend.active) = (3, 1));
    })));
    let Choice::Backend(picked) = pick(&host) else {
        panic!("no backend")
    };
    let row = picked.backend;
    assert_eq!(row.port.get(), 1);
}

#[test]
fn a_flow_stays_with_its_backend_while_it_is_listed() {
    let host = host(7, 4, 3, 0);
    let frontend = host.services.borrow()[&key(VIP, 80)];
    let listed = (v4([10, 42, 0, 5]), Be16::new(8080));
    for row in [5, 99] {
        let Choice::Backend(picked) = choose_sticky(&host, &key(VIP, 80), frontend, listed, row)
        else {
            panic!()
        };
        let row = picked.backend;
        assert_eq!(row.addr, listed.0);
    }
    let gone = (v4([10, 42, 0, 200]), Be16::new(8080));
    let Choice::Backend(picked) = choose_sticky(&host, &key(VIP, 80), frontend, gone, 99) else {
        panic!()
    };
    let row = picked.backend;
    assert_ne!(row.addr, gone.0);
}

#[test]
fn only_a_udp_flow_stays_with_a_terminating_backend() {
    let host = host(7, 0, 50, 1);
    let client = Ip::of_cookie(1);
    let terminating = v4([10, 42, 0, 50]);
    let frontend = Svc {
        affinity_timeout_s: 60,
        ..host.services.borrow()[&key(VIP, 80)]
    };
    let choose = |proto, last| match choose_for(
        &host,
        &SvcKey {
            proto,
            ..key(VIP, 80)
        },
        frontend,
        client,
        last,
    ) {
        Choice::Backend(picked) => picked.backend.addr,
        other => panic!("{other:?}"),
    };
    let flow = |row| Previous {
        known: true,
        addr: terminating,
        port: Be16::new(8080),
        row,
        ..Previous::default()
    };
    assert_ne!(
        choose(PROTO_TCP, flow(50)),
        terminating,
        "a new connection from the same port"
    );
    let affinity = Affinity {
        used_ns: 0,
        addr: terminating,
        port: Be16::new(8080),
        pad: [0; 2],
        row: 50,
    };
    host.keep_affinity(&AffinityKey { client, service: 7 }, &affinity);
    let next = choose(PROTO_UDP, Previous::default());
    assert_ne!(next, terminating, "a new flow of the same client");
    for row in [50, 99] {
        assert_eq!(choose(PROTO_UDP, flow(row)), terminating);
        assert_eq!(choose(PROTO_UDP, Previous::default()), next);
        assert_eq!(
            choose(
                PROTO_UDP,
                Previous {
                    is_of_other_socket: true,
                    ..flow(row)
                }
            ),
            next
        );
    }
}

#[test]
fn sockets_that_share_a_flow_keep_an_active_backend_after_the_affinity_has_expired() {
    let host = host(7, 0, 50, 0);
    let client = Ip::of_cookie(1);
    let active = v4([10, 42, 0, 20]);
    let frontend = Svc {
        affinity_timeout_s: 10,
        ..host.services.borrow()[&key(VIP, 80)]
    };
    let flow = Previous {
        known: true,
        is_of_other_socket: true,
        addr: active,
        port: Be16::new(8080),
        row: 20,
    };
    for _ in 0..10 {
        host.now_ns.set(host.now_ns.get() + 15_000_000_000);
        let choice = choose_for(
            &host,
            &SvcKey {
                proto: PROTO_UDP,
                ..key(VIP, 80)
            },
            frontend,
            client,
            flow,
        );
        assert!(
            matches!(choice, Choice::Backend(picked) if picked.backend.addr == active),
            "{choice:?}"
        );
    }
}

proptest! {
    #[test]
    fn every_active_backend_gets_its_share(active in 1u32..40, base in 0u32..20, seed: u32) {
        let host = host(3, base, active, 0);
        host.seed.set(seed);
        let mut hits: BTreeMap<Ip, u32> = BTreeMap::new();
        for _ in 0..active * 200 {
            let Choice::Backend(picked) = pick(&host) else { panic!("no backend") };
    let row = picked.backend;
            *hits.entry(row.addr).or_default() += 1;
        }
        prop_assert_eq!(hits.len() as u32, active);
        prop_assert!(hits.values().all(|&n| (90..=330).contains(&n)), "{:?}", hits);
    }
}

#[test]
fn callers_inside_have_a_list_of_their_own_where_it_differs() {
    let host = host(7, 0, 1, 0);
    let outside = Svc {
        service: 8,
        base: 1,
        active: 1,
        flags: SvcFlags::TWO_SCOPES,
        ..Svc::default()
    };
    let inside = SvcKey {
        scope: SCOPE_INTERNAL,
        ..key(VIP, 443)
    };
    host.services.borrow_mut().insert(key(VIP, 443), outside);
    let found = |host: &Host| lookup(host, VIP, Be16::new(443), PROTO_TCP).unwrap();
    host.inside.set(true);
    assert_eq!(
        found(&host),
        (key(VIP, 443), outside),
        "the other list is not written yet"
    );
    let own = Svc {
        service: 7,
        base: 0,
        active: 1,
        ..Svc::default()
    };
    host.services.borrow_mut().insert(inside, own);
    assert_eq!(found(&host), (inside, own));
    host.inside.set(false);
    assert_eq!(found(&host), (key(VIP, 443), outside));
}

#[test]
fn affinity_holds_for_its_time_and_while_the_backend_is_listed() {
    const TIMEOUT_S: u64 = 60;
    let host = host(7, 0, 50, 0);
    let key = key(VIP, 80);
    let frontend = |host: &Host| Svc {
        affinity_timeout_s: TIMEOUT_S as u32,
        ..host.services.borrow().get(&key).copied().unwrap()
    };
    let choose = |host: &Host, client| match choose_affine(
        host,
        &key,
        frontend(host),
        Ip::of_cookie(client),
    ) {
        Choice::Backend(picked) => picked.backend.addr,
        other => panic!("{other:?}"),
    };
    let first = choose(&host, 1);
    for _ in 0..20 {
        host.now_ns
            .set(host.now_ns.get() + TIMEOUT_S * 1_000_000_000);
        assert_eq!(
            choose(&host, 1),
            first,
            "each connection restarts the timeout"
        );
    }
    let others: std::collections::BTreeSet<Ip> =
        (2..40).map(|client| choose(&host, client)).collect();
    assert!(others.len() > 5, "other clients have backends of their own");
    let later: std::collections::BTreeSet<Ip> = (0..20)
        .map(|_| {
            host.now_ns
                .set(host.now_ns.get() + TIMEOUT_S * 1_000_000_000 + 1);
            choose(&host, 1)
        })
        .collect();
    assert!(later.len() > 1, "the affinity has expired");
    let gone = choose(&host, 1);
    host.rows
        .borrow_mut()
        .iter_mut()
        .filter(|row| row.addr == gone)
        .for_each(|row| row.addr = v4([9, 9, 9, 9]));
    assert_ne!(choose(&host, 1), gone);
}

#[test]
fn a_backend_is_certain_where_there_is_one_or_something_says_which() {
    let host = host(7, 0, 3, 0);
    let client = v4([192, 0, 2, 1]);
    let frontend = host.services.borrow()[&key(VIP, 80)];
    let is_certain = |frontend: &Svc| crate::is_certain(&host, frontend, &client);
    assert!(!is_certain(&frontend));
    assert!(is_certain(&Svc {
        active: 1,
        terminating: 2,
        ..frontend
    }));
    let by_table = Svc {
        slots: 251,
        ..frontend
    };
    assert!(!is_certain(&by_table), "callers inside hash to nothing");
    host.hash.set(Some(5));
    assert!(is_certain(&by_table) && !is_certain(&frontend));
    let affine = Svc {
        affinity_timeout_s: 60,
        ..frontend
    };
    assert!(!is_certain(&affine), "the client is new");
    choose_affine(&host, &key(VIP, 80), affine, client);
    assert!(is_certain(&affine));
}

#[test]
fn least_connections_evens_out_the_load_for_each_weight() {
    let host = host(7, 0, 3, 1);
    host.rows
        .borrow_mut()
        .iter_mut()
        .zip([100, 100, 200, 100])
        .for_each(|(row, weight)| row.weight = weight);
    let frontend = Svc {
        flags: SvcFlags::LEAST_CONNECTIONS,
        ..host.services.borrow()[&key(VIP, 80)]
    };
    for _ in 0..4_000 {
        let Choice::Backend(picked) = choose(&host, &key(VIP, 80), frontend) else {
            panic!("no backend")
        };
        *host
            .connections
            .borrow_mut()
            .entry(picked.backend.addr)
            .or_default() += 1;
    }
    let open: Vec<u32> = host.connections.borrow().values().copied().collect();
    assert_eq!(open.len(), 3, "the terminating backend gets none");
    assert!(
        open.iter()
            .zip([1_000, 1_000, 2_000])
            .all(|(open, share)| open.abs_diff(share) <= 20),
        "{open:?}"
    );
    let alone = choose(
        &host,
        &key(VIP, 80),
        Svc {
            active: 1,
            ..frontend
        },
    );
    assert!(matches!(alone, Choice::Backend(Selected { row: 0, .. })));
}

#[test]
fn a_range_leads_to_the_listed_port_of_its_own_service() {
    let host = Host::default();
    let key = |addr, port| SvcKey {
        addr,
        port: Be16::new(port),
        proto: PROTO_UDP,
        scope: SCOPE_EXTERNAL,
    };
    for (addr, port, service) in [
        (VIP, 80, 1),
        (NODE, 80, 1),
        (VIP, 81, 2),
        (v4([10, 96, 0, 2]), 80, 3),
    ] {
        host.services.borrow_mut().insert(
            key(addr, port),
            Svc {
                service,
                ..Svc::default()
            },
        );
    }
    host.range.set(Some(RangeTarget {
        service: 1,
        port: Be16::new(80),
        pad: [0; 2],
    }));
    let found = |addr, port| {
        let mut key = key(addr, port);
        find(&host, &mut key, &mut Svc::default()).then_some(key.port.get())
    };
    assert_eq!(
        [0, 1, 81, 30_000].map(|port| found(VIP, port)),
        [None, Some(80), Some(81), Some(80)]
    );
    assert_eq!([22, 80].map(|port| found(NODE, port)), [None, Some(80)]);
    assert_eq!(found(v4([10, 96, 0, 2]), 22), None);
}
