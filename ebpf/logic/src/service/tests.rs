extern crate std;

use std::collections::{BTreeMap, BTreeSet};
use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{
    Backend, BackendFlags, ConfigFlags, CtRef, CtRow, CtState, PARKING_PORT, PROTO_ICMP, PROTO_TCP,
    PROTO_UDP, PodNetns, RangeTarget, SCOPE_INTERNAL, Session, SvcFlags,
};

use super::fake::*;
use super::*;

fn tcp() -> TestFlow {
    TestFlow::to(VIP, 80, PROTO_TCP)
}

fn udp() -> TestFlow {
    TestFlow::to(VIP, 80, PROTO_UDP)
}

#[test]
fn other_addresses_pass_and_other_ports_are_closed() {
    let node = Node::new(0, 2, 0);
    let decide = |dst, port, proto| TestFlow::to(dst, port, proto).decision(&node);
    assert_eq!(decide(NODE, 80, PROTO_TCP), Decision::Pass);
    assert_eq!(decide(VIP, 81, PROTO_TCP), Decision::ClosedPort);
    assert_eq!(decide(VIP, 80, PROTO_ICMP), Decision::ClosedPort);
}

#[test]
fn a_node_port_answers_at_the_addresses_of_nodes_only() {
    let node = Node::new(0, 2, 0);
    let expose = |any| {
        node.expose(key(any, 30_080, PROTO_TCP), |it| {
            it.flags = SvcFlags::NODE_PORT;
        });
    };
    let decide = |client, dst| {
        let flow = TestFlow::to(dst, 30_080, PROTO_TCP);
        flow.from(client, OUTSIDE).decision(&node)
    };

    expose(Ip::ANY_V4);
    assert_eq!(decide(Client::External, NODE), Decision::Serve);
    assert_eq!(decide(Client::Local, OUTSIDE), Decision::Pass);
    for (client, at_other_node) in [
        (Client::External, Decision::Pass),
        (Client::HostSocket, Decision::Pass),
        (Client::Local, Decision::Serve),
        (Client::PodSocket, Decision::Serve),
    ] {
        assert_eq!(decide(client, OTHER_NODE), at_other_node, "{client:?}");
    }

    // Each family has its own frontend.
    assert_eq!(decide(Client::External, NODE_V6), Decision::Pass);
    expose(Ip::NONE);
    assert_eq!(decide(Client::External, NODE_V6), Decision::Serve);
}

#[test]
fn loopback_is_a_frontend_in_the_nodes_own_namespace_alone() {
    let loopback_v6 = Ip(1_u128.to_be_bytes());
    for loopback in [v4([127, 0, 0, 1]), loopback_v6] {
        let node = Node::new(0, 2, 0);
        node.expose(key(loopback, 8080, PROTO_TCP), |_| {});
        let flow = TestFlow::to(loopback, 8080, PROTO_TCP);
        let decide = |client| flow.from(client, Ip::NONE).decision(&node);
        assert_eq!(decide(Client::PodSocket), Decision::Pass);
        assert_eq!(decide(Client::HostSocket), Decision::Serve);
    }
}

#[test]
fn external_clients_need_an_exposed_frontend_and_an_allowed_source() {
    let mut node = Node::new(0, 2, 0);
    let external = tcp().from(Client::External, OUTSIDE);
    assert_eq!(external.decision(&node), Decision::NotExposed);

    node.change(|it| it.flags = SvcFlags::EXTERNAL | SvcFlags::SOURCES);
    assert_eq!(external.decision(&node), Decision::SourceDenied);
    assert_eq!(tcp().decision(&node), Decision::Serve);
    node.allowed_source = Some(OUTSIDE);
    assert_eq!(external.decision(&node), Decision::Serve);
}

#[test]
fn a_routed_cluster_ip_serves_other_hosts_but_not_their_pods() {
    let mut node = Node::new(0, 2, 0);
    node.config.flags |= skep_abi::ConfigFlags::ROUTED_CLUSTER_IPS;
    let decide = |client| tcp().from(Client::External, client).decision(&node);
    assert_eq!(decide(OUTSIDE), Decision::Serve);
    assert_eq!(decide(OTHER_NODE), Decision::Serve);
    assert_eq!(decide(pod(9)), Decision::NotExposed);
}

#[test]
fn terminating_backends_serve_only_while_none_is_active() {
    for (active, terminating, usable) in [(2, 3, 5..7), (0, 3, 5..8)] {
        let node = Node::new(5, active, terminating);
        let rows: BTreeSet<_> = (0..200).map(|_| tcp().backend(&node).row).collect();
        assert_eq!(rows, usable.collect());
    }
    assert_eq!(tcp().decision(&Node::new(5, 0, 0)), Decision::NoBackend);
}

#[test]
fn a_row_of_another_service_is_looked_up_again() {
    let node = Node::new(0, 3, 0);
    for row in node.rows.borrow_mut().iter_mut() {
        row.service = SERVICE + 1;
    }
    assert_eq!(tcp().decision(&node), Decision::Raced);

    // The writer's new list appears between the first read and the second.
    let replace_list = |node: &Node| {
        node.rows.borrow_mut().push(Backend {
            service: SERVICE,
            port: Be16::new(1),
            ..Backend::default()
        });
        node.change(|frontend| {
            frontend.base = 3;
            frontend.active = 1;
        });
    };
    node.race.set(Some((1, replace_list)));
    assert_eq!(tcp().backend(&node).port.get(), 1);
}

#[test]
fn a_flow_stays_with_its_backend_while_it_is_listed() {
    let node = Node::new(4, 3, 0);
    for last_row in [5, 99] {
        let (_, query) = udp().after(History::Known, pod(5), last_row).decide(&node);
        assert!(query.is_unchanged());
        assert_eq!(query.backend.row, 5);
    }
    let (decision, query) = udp().after(History::Known, pod(200), 99).decide(&node);
    assert_eq!(decision, Decision::Serve);
    assert!(!query.is_unchanged());
}

#[test]
fn only_a_udp_flow_stays_with_a_terminating_backend() {
    let node = Node::new(0, 50, 1);
    node.change(|it| it.affinity_timeout_s = 60);
    let terminating = pod(50);
    let choose = |flow: TestFlow| flow.backend(&node).addr;

    // A new connection from the same port.
    assert_ne!(
        choose(tcp().after(History::Known, terminating, 50)),
        terminating
    );

    // A new flow of a client whose last backend is the terminating one.
    for last in node.affinities.borrow_mut().values_mut() {
        last.addr = terminating;
        last.row = 50;
    }
    let next = choose(udp());
    assert_ne!(next, terminating);

    for row in [50, 99] {
        let flow = |history| udp().after(history, terminating, row);
        assert_eq!(choose(flow(History::Known)), terminating);
        assert_eq!(choose(udp()), next);
        assert_eq!(choose(flow(History::OtherSocket)), next);
    }
}

#[test]
fn sockets_that_share_a_flow_keep_an_active_backend_after_the_affinity_has_expired() {
    let node = Node::new(0, 50, 0);
    node.change(|it| it.affinity_timeout_s = 10);
    for _ in 0..10 {
        node.pass_seconds(15);
        let flow = udp().after(History::OtherSocket, pod(20), 20);
        assert_eq!(flow.backend(&node).addr, pod(20));
    }
}

#[test]
fn a_stateless_udp_flow_leaves_a_terminating_backend_only() {
    let node = Node::new(0, 50, 1);
    node.change(|it| it.flags = SvcFlags::MOVES_FLOWS);
    for (row, stays) in [(20, true), (50, false)] {
        let mut flow = udp().after(History::Known, pod(row), row.into());
        let (_, query) = flow.decide(&node);
        assert_eq!(query.is_unchanged(), stays);

        flow.query.frontend = query.frontend;
        flow.query.key = query.key;
        assert_eq!(is_in_place(&node, &flow.tuple, &mut flow.query), stays);
    }
}

/// A Service with 50 backends and Service-wide affinity, whose UDP port has its own id and rows.
fn two_ports() -> Node {
    let node = Node::new(0, 50, 0);
    let of_udp = |row: &Backend| Backend {
        service: SERVICE + 1,
        port: Be16::new(5_060),
        ..*row
    };
    let rows = Vec::from_iter(node.rows.borrow().iter().map(of_udp));
    node.rows.borrow_mut().extend(rows);

    node.change(|it| it.flags = SvcFlags::SERVICE_AFFINITY);
    node.expose(key(VIP, 80, PROTO_UDP), |it| {
        it.service = SERVICE + 1;
        it.base = 50;
    });
    node
}

#[test]
fn all_ports_share_the_affinity_or_the_hash_of_a_client() {
    let changes: [fn(&mut Svc); 2] = [
        |it| it.affinity_timeout_s = 60,
        |it| {
            it.flags |= SvcFlags::SOURCE_HASH;
            it.slots = 251;
        },
    ];
    for change in changes {
        let node = two_ports();
        node.change(change);
        let mut chosen = BTreeSet::new();
        for client in 100..140 {
            let backend = |flow: TestFlow| flow.from(Client::Local, pod(client)).backend(&node);
            let signaling = backend(tcp());
            let media = backend(udp());
            assert_eq!((media.addr, media.port.get()), (signaling.addr, 5_060));
            chosen.insert(media.addr);
        }
        assert!(chosen.len() > 5, "{chosen:?}");
    }
}

#[test]
fn only_a_connected_client_keeps_a_terminating_backend_and_none_an_ejected_one() {
    for (liveness, state, stays) in [
        (Liveness::Open, BackendFlags::TERMINATING, true),
        (Liveness::Recent, BackendFlags::TERMINATING, false),
        (Liveness::Ended, BackendFlags::TERMINATING, false),
        (Liveness::Open, BackendFlags::UNREACHABLE, false),
    ] {
        for timeout_s in [0, 60] {
            let node = two_ports();
            node.change(|it| it.affinity_timeout_s = timeout_s);
            let first = tcp().backend(&node);
            let session = (tcp().tuple.src, first.addr);
            node.sessions.borrow_mut().insert(session, liveness);

            node.rows.borrow_mut().swap(first.row as usize, 49);
            node.rows.borrow_mut()[49].flags = state;
            node.change(|it| {
                it.active = 49;
                it.terminating = 1;
            });
            let repeated_syn = tcp().after(History::Known, first.addr, first.row);
            for flow in [tcp(), repeated_syn] {
                let query = flow.decide(&node).1;
                assert_eq!(query.backend.addr == first.addr, stays, "{state:?}");
                assert_eq!(joins_session(&query), !stays);
            }
        }
    }
}

#[test]
fn an_old_flow_does_not_take_a_client_back() {
    let node = two_ports();
    node.change(|it| it.affinity_timeout_s = 60);
    let current = tcp().backend(&node);
    let other = (current.row + 1) % 50;
    let mut old = udp().after(History::Known, pod(other as u8), 50 + other);
    old.query.previous.port = Be16::new(5_060);
    assert!(old.decide(&node).1.is_unchanged());
    assert_eq!(tcp().backend(&node), current);
}

#[test]
fn a_full_session_has_its_oldest_connections_and_the_newest() {
    let mut session = Session::default();
    let mut join = |row, ended| {
        let new = CtRef {
            row,
            serial: 0,
            is_set: 1,
        };
        join_session(&mut session, new, |it| match it.row {
            row if it.is_set == 0 || row == ended => Liveness::Ended,
            _ => Liveness::Opening,
        });
    };
    (1..=9).for_each(|row| join(row, 0));
    join(10, 3);
    assert_eq!(session.connections.map(|it| it.row), [1, 2, 10, 4, 5, 9]);
    let of_row = |it: CtRef| match it.row {
        4 => Liveness::Recent,
        _ => Liveness::Opening,
    };
    assert_eq!(session_liveness(&session, of_row), Liveness::Recent);
}

#[test]
fn a_reference_ends_with_its_connection() {
    let connection = CtRef {
        is_set: 1,
        ..CtRef::default()
    };
    let after = |change: fn(&mut CtRow)| {
        let mut row = CtRow::default();
        row.original.src = OUTSIDE;
        row.status.state = CtState::ESTABLISHED;
        row.status.seen = 100;
        change(&mut row);
        liveness(connection, &row, &OUTSIDE, &[40; 32], 100)
    };

    assert_eq!(after(|_| {}), Liveness::Open);
    assert_eq!(
        after(|it| it.status.state = CtState::SYN_SENT),
        Liveness::Opening
    );
    assert_eq!(
        after(|it| it.status.state = CtState::FIN_WAIT),
        Liveness::Ended
    );
    assert_eq!(
        after(|it| it.status.state = CtState::REPLIED),
        Liveness::Recent
    );
    assert_eq!(
        after(|it| it.status.state = CtState::STREAM),
        Liveness::Open
    );
    let idle_stream = |it: &mut CtRow| {
        it.status.state = CtState::STREAM;
        it.status.seen = 70;
    };
    assert_eq!(after(idle_stream), Liveness::Recent);
    assert_eq!(after(|it| it.status.seen = 59), Liveness::Ended);
    assert_eq!(after(|it| it.status.serial = 1), Liveness::Ended);
    assert_eq!(after(|it| it.original.src = NODE), Liveness::Ended);
}

proptest! {
    #[test]
    fn every_active_backend_gets_its_share(active in 1u32..40, base in 0u32..20, seed: u32) {
        let node = Node::new(base, active, 0);
        node.seed.set(seed);
        let mut hits: BTreeMap<Ip, u32> = BTreeMap::new();
        for _ in 0..active * 200 {
            *hits.entry(tcp().backend(&node).addr).or_default() += 1;
        }
        prop_assert_eq!(hits.len() as u32, active);
        prop_assert!(hits.values().all(|&n| (90..=330).contains(&n)), "{:?}", hits);
    }
}

#[test]
fn internal_clients_have_a_list_of_their_own_where_it_differs() {
    let node = Node::new(0, 2, 0);
    let external_key = key(Ip::ANY_V4, 30_443, PROTO_TCP);
    let flags = SvcFlags::NODE_PORT | SvcFlags::TWO_SCOPES;
    let list = |base| {
        move |frontend: &mut Svc| {
            frontend.flags = flags;
            frontend.base = base;
            frontend.active = 1;
        }
    };
    let row = |client, src| {
        let flow = TestFlow::to(NODE, 30_443, PROTO_TCP);
        flow.from(client, src).backend(&node).row
    };

    node.expose(external_key, list(1));
    assert_eq!(
        row(Client::Local, pod(9)),
        1,
        "the other list is not written yet"
    );

    let internal_key = SvcKey {
        scope: SCOPE_INTERNAL,
        ..external_key
    };
    node.expose(internal_key, list(0));
    assert_eq!(row(Client::Local, pod(9)), 0);
    assert_eq!(row(Client::External, pod(9)), 0, "a pod of another node");
    assert_eq!(row(Client::External, OUTSIDE), 1);
}

#[test]
fn affinity_holds_for_its_timeout_and_while_the_backend_is_listed() {
    const TIMEOUT_S: u32 = 60;
    let node = Node::new(0, 50, 0);
    node.change(|it| it.affinity_timeout_s = TIMEOUT_S);
    let choose = |netns| {
        tcp()
            .from(Client::PodSocket, Ip::of_cookie(netns))
            .backend(&node)
            .addr
    };

    let first = choose(1);
    for _ in 0..20 {
        node.pass_seconds(TIMEOUT_S.into());
        assert_eq!(choose(1), first, "each connection restarts the timeout");
    }
    let of_others: BTreeSet<Ip> = (2..40).map(choose).collect();
    assert!(of_others.len() > 5, "other clients have their own backends");

    let after_timeout = |_| {
        node.pass_seconds(u64::from(TIMEOUT_S) + 1);
        choose(1)
    };
    let later: BTreeSet<Ip> = (0..20).map(after_timeout).collect();
    assert!(later.len() > 1, "the affinity has expired");

    let gone = choose(1);
    for row in node
        .rows
        .borrow_mut()
        .iter_mut()
        .filter(|row| row.addr == gone)
    {
        row.addr = pod(99);
    }
    assert_ne!(choose(1), gone);
}

#[test]
fn a_connection_without_an_entry_is_served_if_its_backend_can_be_determined() {
    let decide = |client, change: fn(&mut Svc), is_new_client: bool| {
        let node = Node::new(0, 3, 0);
        node.change(|it| it.flags = SvcFlags::EXTERNAL);
        node.change(change);
        let mut flow = tcp().from(client, OUTSIDE);
        if !is_new_client {
            flow.backend(&node);
        }
        flow.opens = false;
        flow.decision(&node)
    };
    let single = |it: &mut Svc| it.active = 1;
    let affine = |it: &mut Svc| it.affinity_timeout_s = 60;
    let maglev = |it: &mut Svc| {
        it.flags |= SvcFlags::MAGLEV;
        it.slots = 251;
    };

    assert_eq!(
        decide(Client::External, |_| {}, false),
        Decision::UnknownBackend
    );
    assert_eq!(decide(Client::External, single, true), Decision::Serve);
    assert_eq!(decide(Client::External, maglev, true), Decision::Serve);
    assert_eq!(
        decide(Client::Local, maglev, true),
        Decision::UnknownBackend
    );
    assert_eq!(
        decide(Client::Local, affine, true),
        Decision::UnknownBackend
    );
    assert_eq!(decide(Client::Local, affine, false), Decision::Serve);
}

#[test]
fn least_connections_evens_out_the_load_for_each_weight() {
    let node = Node::new(0, 3, 1);
    for (row, weight) in node.rows.borrow_mut().iter_mut().zip([100, 100, 200, 100]) {
        row.weight = weight;
    }
    node.change(|it| it.flags = SvcFlags::LEAST_CONNECTIONS);

    for _ in 0..4_000 {
        let backend = tcp().backend(&node).addr;
        *node.connections.borrow_mut().entry(backend).or_default() += 1;
    }
    let open: Vec<u32> = node.connections.borrow().values().copied().collect();
    assert_eq!(open.len(), 3, "the terminating backend gets none");
    for (count, share) in open.iter().zip([1_000, 1_000, 2_000]) {
        assert!(count.abs_diff(share) <= 20, "{open:?}");
    }

    node.change(|it| it.active = 1);
    assert_eq!(tcp().backend(&node).row, 0);
}

#[test]
fn a_range_leads_to_the_listed_port_of_its_own_service() {
    let mut node = Node::new(0, 3, 0);
    let other_vip = v4([10, 96, 0, 2]);
    node.expose(key(NODE, 80, PROTO_UDP), |_| {});
    node.expose(key(VIP, 81, PROTO_UDP), |_| {});
    node.expose(key(other_vip, 80, PROTO_UDP), |it| it.service = SERVICE + 1);
    node.range = Some(RangeTarget {
        service: SERVICE,
        port: Be16::new(80),
        pad: [0; 2],
    });

    // The frontend's port, and the backend's.
    let ports = |dst, port| {
        let (decision, query) = TestFlow::to(dst, port, PROTO_UDP).decide(&node);
        (decision == Decision::Serve).then_some([query.key.port.get(), query.backend.port.get()])
    };
    assert_eq!(ports(VIP, 0), None);
    assert_eq!(ports(VIP, 1), Some([80, 1]));
    assert_eq!(ports(VIP, 81), Some([81, 8080]));
    assert_eq!(ports(VIP, 30_000), Some([80, 30_000]));
    assert_eq!(ports(NODE, 22), None);
    assert_eq!(ports(NODE, 80), Some([80, 8080]));
    assert_eq!(ports(other_vip, 22), None);

    let mut flow = TestFlow::to(VIP, 1, PROTO_UDP).after(History::Known, pod(2), 99);
    flow.query.previous.port = Be16::new(1);
    assert!(flow.decide(&node).1.is_unchanged());
}

#[test]
fn a_first_datagram_is_the_services_if_its_answer_could_come_back() {
    let mut node = Node::new(0, 3, 0);
    node.change(|it| it.flags = SvcFlags::EXTERNAL);
    node.range = Some(RangeTarget {
        service: SERVICE,
        port: Be16::new(80),
        pad: [0; 2],
    });
    let decide = |sender, port| {
        let mut flow = TestFlow::to(sender, port, PROTO_UDP).from(Client::Local, OUTSIDE);
        let is_adopted = decide_first_datagram(&node, &VIP, &mut flow.tuple, &mut flow.query);
        let backend = flow.query.backend;
        is_adopted.then_some((flow.tuple.dst, backend.row, backend.port.get()))
    };

    assert_eq!(decide(pod(2), 5_000), Some((VIP, 2, 5_000)));
    assert_eq!(decide(pod(3), 5_000), None, "not a backend");
    assert_eq!(decide(pod(2), 80), None, "port 80 leads to another port");
    node.change(|it| it.flags |= SvcFlags::SOURCES);
    assert_eq!(decide(pod(2), 5_000), None, "the client is not admitted");
}

#[test]
fn a_flow_waits_for_a_sleeping_service_until_its_timeout() {
    let node = Node::new(0, 0, 0);
    node.change(|it| it.flags = SvcFlags::SLEEPS);
    assert_eq!(tcp().decision(&node), Decision::Wait);

    let mut late = tcp();
    late.waited = Waited::Expired;
    assert_eq!(late.decision(&node), Decision::NoBackend);
}

#[test]
fn a_hold_stops_only_the_tcp_flows_that_the_daemon_has_not_released() {
    let node = Node::new(0, 1, 0);
    node.is_held.set(true);
    assert_eq!(tcp().decision(&node), Decision::Serve);

    node.change(|it| it.flags = SvcFlags::SLEEPS);
    assert_eq!(tcp().decision(&node), Decision::Wait);
    assert_eq!(udp().decision(&node), Decision::Serve);
    for waited in [Waited::Released, Waited::Expired] {
        let mut flow = tcp();
        flow.waited = waited;
        assert_eq!(flow.decision(&node), Decision::Serve);
    }
}

/// A socket, with what the kernel would say about it.
#[derive(Clone, Copy, Default)]
struct TestSocket {
    netns: u64,
    pod: PodNetns,
    is_in_pods_cgroup: bool,
    is_daemon: bool,
    was_translated: bool,
    is_inherited: bool,
}

impl TestSocket {
    fn of_host() -> Self {
        Self {
            netns: NODE_NETNS,
            ..Self::default()
        }
    }

    fn of_pod() -> Self {
        let mut socket = Self::default();
        socket.pod.endpoint = 1;
        socket.is_in_pods_cgroup = true;
        socket
    }

    fn call(self, node: &Node, flow: TestFlow, connects: bool) -> (Action, Target) {
        let mut call = Call {
            flow: flow.tuple,
            query: Query::default(),
        };
        let action = decide_call(node, &self, &mut call, connects);
        (action, call.query.backend)
    }

    fn connect(self, node: &Node, flow: TestFlow) -> Action {
        self.call(node, flow, true).0
    }

    fn send(self, node: &Node, flow: TestFlow) -> Action {
        self.call(node, flow, false).0
    }
}

impl Socket for TestSocket {
    fn netns(&self) -> u64 {
        self.netns
    }

    fn pod(&self, _: u64) -> PodNetns {
        self.pod
    }

    fn is_in_cgroup(&self, _: u64) -> bool {
        self.is_in_pods_cgroup
    }

    fn is_daemon(&self) -> bool {
        self.is_daemon
    }

    fn was_translated(&self) -> bool {
        self.was_translated
    }

    fn is_inherited(&self, _: &Tuple) -> bool {
        self.is_inherited
    }

    fn has_local_server(&self, _: &Tuple) -> bool {
        false
    }

    fn has_local_server_at(&self, _: &Ip) -> bool {
        false
    }

    fn recall(&self, _: &mut Call) {}
}

const PASS: Action = Action::Pass(Decision::Pass);

#[test]
fn a_udp_socket_connects_although_its_datagrams_are_refused() {
    let node = Node::new(0, 0, 0);
    let socket = TestSocket::of_host();
    let refused = Action::Refuse(Decision::NoBackend);
    assert_eq!(socket.connect(&node, tcp()), refused);
    assert_eq!(socket.send(&node, udp()), refused);
    let (action, to) = socket.call(&node, udp(), true);
    assert_eq!(
        (action, to.addr, to.port),
        (Action::Park, NODE, PARKING_PORT)
    );

    let closed = |proto| TestFlow::to(VIP, 81, proto);
    let refused = Action::Refuse(Decision::ClosedPort);
    assert_eq!(socket.connect(&node, closed(PROTO_TCP)), refused);
    assert_eq!(socket.send(&node, closed(PROTO_UDP)), refused);
    let passed = Action::Pass(Decision::ClosedPort);
    assert_eq!(socket.connect(&node, closed(PROTO_UDP)), passed);
}

#[test]
fn some_sockets_of_pods_are_translated_per_packet() {
    let mut node = Node::new(0, 1, 0);
    node.config.pods_cgroup = 5;
    let plain = TestSocket::of_pod();
    let mut meshed = plain;
    meshed.pod.is_per_packet = 1;
    let mut nested = plain;
    nested.pod.endpoint = 0;
    let mut of_host_container = nested;
    of_host_container.is_in_pods_cgroup = false;
    let mut older = plain;
    older.was_translated = true;

    assert_eq!(plain.connect(&node, tcp()), Action::Translate);
    assert_eq!(plain.connect(&node, udp()), PASS);
    assert_eq!(older.send(&node, udp()), Action::Translate);
    assert_eq!(meshed.connect(&node, tcp()), PASS);
    assert_eq!(nested.connect(&node, tcp()), PASS);
    assert_eq!(of_host_container.connect(&node, tcp()), Action::Translate);
    node.change(|it| it.flags = SvcFlags::SERVICE_AFFINITY);
    assert_eq!(plain.connect(&node, tcp()), PASS);

    // The pods of another CNI have no program at their interface.
    node.config.pods_cgroup = 0;
    assert_eq!(plain.connect(&node, udp()), Action::Translate);
    assert_eq!(plain.connect(&node, tcp()), Action::Translate);
}

#[test]
fn kube_proxy_keeps_its_flows_and_gets_new_ones_during_a_drain() {
    let mut node = Node::new(0, 1, 0);
    let new = TestSocket::of_host();
    let mut inherited = new;
    inherited.is_inherited = true;
    let mut translated = new;
    translated.was_translated = true;

    node.config.flags = ConfigFlags::INHERITS;
    assert_eq!(inherited.send(&node, udp()), PASS);
    assert_eq!(new.send(&node, udp()), Action::Translate);

    node.config.flags = ConfigFlags::DRAINING;
    assert_eq!(new.send(&node, udp()), PASS);
    assert_eq!(translated.send(&node, udp()), Action::Translate);
    assert_eq!(translated.connect(&node, udp()), PASS);
}

#[test]
fn an_external_ip_does_not_take_the_calls_of_daemons() {
    let node = Node::new(0, 1, 0);
    let mut daemon = TestSocket::of_host();
    daemon.is_daemon = true;
    for (address, action) in [(OUTSIDE, PASS), (NODE, Action::Translate)] {
        node.expose(key(address, 443, PROTO_TCP), |it| {
            it.flags = SvcFlags::EXTERNAL_IP;
        });
        let flow = TestFlow::to(address, 443, PROTO_TCP);
        assert_eq!(daemon.connect(&node, flow), action);
        assert_eq!(
            TestSocket::of_host().connect(&node, flow),
            Action::Translate
        );
    }
}

#[test]
fn calls_that_may_wait_take_the_path_of_packets() {
    for (active, why) in [(0, Decision::Wait), (2, Decision::PerPacket)] {
        let node = Node::new(0, active, 0);
        node.change(|it| {
            it.flags = SvcFlags::SLEEPS;
            it.affinity_timeout_s = 60;
        });
        assert_eq!(
            TestSocket::of_pod().connect(&node, tcp()),
            Action::Pass(why)
        );
        let (action, to) = TestSocket::of_host().call(&node, tcp(), true);
        assert_eq!((action, to.addr), (Action::Divert(why), VIP.wait_address()));
    }
}
