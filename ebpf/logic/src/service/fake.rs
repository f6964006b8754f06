//! Tables and callers for the tests of the decision.

extern crate std;

use core::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::vec::Vec;

use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Config, Ip, Ip4, MaglevRow, PORT_RANGES,
    PROTO_TCP, PROTO_UDP, PortPrefix, RangeTarget, RemoteFlags, SCOPE_EXTERNAL, SOURCES,
    SourcePrefix, Svc, SvcKey, Tuple,
};

use super::{
    BackendTables, Caller, Client, Decision, FrontendTables, History, Liveness, Query, Tables,
    Target, Trie, Waited, decide, is_same,
};

pub(super) const VIP: Ip = v4([10, 96, 0, 1]);
pub(super) const NODE: Ip = v4([192, 168, 0, 2]);
pub(super) const NODE_V6: Ip = Ip([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
pub(super) const OTHER_NODE: Ip = v4([192, 168, 0, 3]);
pub(super) const OUTSIDE: Ip = v4([192, 0, 2, 1]);
pub(super) const NODE_NETNS: u64 = 1;
pub(super) const SERVICE: u32 = 7;
pub(super) const BACKEND_PORT: Be16 = Be16::new(8080);

pub(super) const fn v4(bytes: [u8; 4]) -> Ip {
    Ip::from_v4(Ip4(bytes))
}

/// The address of the backend that a row has at first.
pub(super) const fn pod(row: u8) -> Ip {
    v4([10, 42, 0, row])
}

pub(super) const fn key(addr: Ip, port: u16, proto: u8) -> SvcKey {
    SvcKey {
        addr,
        port: Be16::new(port),
        proto,
        scope: SCOPE_EXTERNAL,
    }
}

/// The tables of a node.
#[derive(Default)]
pub(super) struct Node {
    pub(super) config: Config,
    pub(super) frontends: RefCell<HashMap<SvcKey, Svc>>,
    pub(super) rows: RefCell<Vec<Backend>>,
    /// A range of all ports, at all addresses.
    pub(super) range: Option<RangeTarget>,
    pub(super) allowed_source: Option<Ip>,
    pub(super) affinities: RefCell<BTreeMap<AffinityKey, Affinity>>,
    pub(super) connections: RefCell<BTreeMap<Ip, u32>>,
    /// The sessions, by client and backend.
    pub(super) sessions: RefCell<HashMap<(Ip, Ip), Liveness>>,
    pub(super) now_ns: Cell<u64>,
    pub(super) seed: Cell<u32>,
    pub(super) position: Cell<u32>,
    pub(super) is_held: Cell<bool>,
    /// Rewrites the tables after that many row reads, like a concurrent writer.
    pub(super) race: Cell<Option<(u32, fn(&Node))>>,
}

impl Node {
    /// A node with one Service at port 80 of [`VIP`], for TCP and UDP. Its rows start at `base`.
    pub(super) fn new(base: u32, active: u32, terminating: u32) -> Self {
        let rows = (0..base + active + terminating).map(|row| Backend {
            addr: pod(row as u8),
            port: BACKEND_PORT,
            service: if row < base { 0 } else { SERVICE },
            ..Backend::default()
        });
        let frontend = Svc {
            service: SERVICE,
            base,
            active,
            terminating,
            affinity_id: SERVICE,
            ..Svc::default()
        };
        let frontends = [
            (key(VIP, 80, PROTO_TCP), frontend),
            (key(VIP, 80, PROTO_UDP), frontend),
            (SvcKey::address(VIP), Svc::default()),
        ];

        Self {
            config: Config {
                node_port_min: 30_000,
                node_port_max: 32_767,
                netns_cookie: NODE_NETNS,
                node_v4: NODE,
                ..Config::default()
            },
            frontends: RefCell::new(frontends.into()),
            rows: RefCell::new(rows.collect()),
            ..Self::default()
        }
    }

    /// Changes all frontends.
    pub(super) fn change(&self, change: impl Fn(&mut Svc)) {
        self.frontends.borrow_mut().values_mut().for_each(change);
    }

    /// Gives the Service another frontend.
    pub(super) fn expose(&self, at: SvcKey, change: impl FnOnce(&mut Svc)) {
        let mut frontends = self.frontends.borrow_mut();
        let mut frontend = frontends[&key(VIP, 80, PROTO_TCP)];
        change(&mut frontend);
        frontends.insert(at, frontend);
    }

    pub(super) fn pass_seconds(&self, seconds: u64) {
        self.now_ns.set(self.now_ns.get() + seconds * 1_000_000_000);
    }
}

impl Tables for Node {
    fn is_held(&self, _: u32) -> bool {
        self.is_held.get()
    }
}

impl Trie<PORT_RANGES> for Node {
    fn longest_prefix(&self, _: PORT_RANGES, _: &PortPrefix) -> Option<RangeTarget> {
        self.range
    }
}

impl Trie<SOURCES> for Node {
    fn longest_prefix(&self, _: SOURCES, prefix: &SourcePrefix) -> Option<u32> {
        (self.allowed_source == Some(prefix.key.addr)).then_some(0)
    }
}

impl FrontendTables for Node {
    fn config(&self) -> Option<&Config> {
        Some(&self.config)
    }

    fn frontend(&self, key: &SvcKey, into: &mut Svc) -> bool {
        let frontends = self.frontends.borrow();
        frontends.get(key).map(|found| *into = *found).is_some()
    }

    fn has_frontend(&self, key: &SvcKey) -> bool {
        self.frontends.borrow().contains_key(key)
    }

    fn is_node(&self, addr: &Ip) -> bool {
        [NODE, NODE_V6].contains(addr)
    }

    fn is_host_local(&self, addr: &Ip) -> bool {
        self.is_node(addr)
    }

    fn remote_flags(&self, addr: &Ip) -> RemoteFlags {
        let is_pod = addr.is_v4() && addr.v4().0[..2] == [10, 42];
        RemoteFlags::NODE.when(*addr == OTHER_NODE) | RemoteFlags::PODS.when(is_pod)
    }
}

impl BackendTables for Node {
    fn backend(&self, row: u32) -> Option<Backend> {
        match self.race.take() {
            Some((0, writer)) => writer(self),
            Some((left, writer)) => self.race.set(Some((left - 1, writer))),
            None => {}
        }
        self.rows.borrow().get(row as usize).copied()
    }

    fn search(&self, base: u32, count: u32, query: &Query) -> Option<u32> {
        (base..base + count).find(|&row| self.backend(row).is_some_and(|it| is_same(&it, query)))
    }

    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        Some(MaglevRow([(row % 50) as u16; MaglevRow::SLOTS]))
    }

    fn next_round_robin(&self, _: u32) -> u32 {
        self.position.replace(self.position.get() + 1)
    }

    fn connections(&self, backend: &BackendKey) -> u32 {
        let connections = self.connections.borrow();
        connections.get(&backend.addr).copied().unwrap_or(0)
    }

    fn affinity(&self, key: AffinityKey, into: &mut Affinity) -> bool {
        let affinities = self.affinities.borrow();
        affinities.get(&key).map(|last| *into = *last).is_some()
    }

    fn set_affinity(&self, key: AffinityKey, last: Affinity) {
        self.affinities.borrow_mut().insert(key, last);
    }

    fn session(&self, client: &Ip, backend: &Ip) -> Liveness {
        let found = self.sessions.borrow().get(&(*client, *backend)).copied();
        found.unwrap_or(Liveness::Ended)
    }

    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    fn random(&self) -> u32 {
        // xorshift: any sequence that covers the range will do.
        let mut number = self.seed.get() | 1;
        number ^= number << 13;
        number ^= number >> 17;
        number ^= number << 5;
        self.seed.set(number);
        number
    }
}

/// A packet that needs a decision.
#[derive(Clone, Copy)]
pub(super) struct TestFlow {
    pub(super) tuple: Tuple,
    pub(super) query: Query,
    pub(super) opens: bool,
    pub(super) waited: Waited,
}

impl TestFlow {
    /// The first packet of a local pod's flow.
    pub(super) fn to(dst: Ip, port: u16, proto: u8) -> Self {
        Self {
            tuple: Tuple {
                src: pod(200),
                dst,
                dst_port: Be16::new(port),
                proto,
                ..Tuple::default()
            },
            query: Query {
                client: Client::Local,
                ..Query::default()
            },
            opens: true,
            waited: Waited::No,
        }
    }

    pub(super) const fn from(mut self, client: Client, src: Ip) -> Self {
        self.query.client = client;
        self.tuple.src = src;
        self
    }

    /// Gives the flow a previous backend, which was last seen in `row`.
    pub(super) const fn after(mut self, history: History, addr: Ip, row: u32) -> Self {
        self.query.history = history;
        self.query.previous = Target {
            addr,
            port: BACKEND_PORT,
            row,
        };
        self
    }

    pub(super) fn decide(mut self, node: &Node) -> (Decision, Query) {
        let decision = decide(node, &mut self);
        (decision, self.query)
    }

    pub(super) fn decision(self, node: &Node) -> Decision {
        self.decide(node).0
    }

    /// The backend of a flow that must get one.
    pub(super) fn backend(self, node: &Node) -> Target {
        let (decision, query) = self.decide(node);
        assert_eq!(decision, Decision::Serve);
        query.backend
    }
}

impl Caller for TestFlow {
    fn query(&mut self) -> (&Tuple, &mut Query) {
        (&self.tuple, &mut self.query)
    }

    fn opens(&self) -> bool {
        self.opens
    }

    fn waited(&self) -> Waited {
        self.waited
    }

    fn screen(&mut self, found: Decision) -> Decision {
        found
    }

    fn recall(&mut self) {}
}
