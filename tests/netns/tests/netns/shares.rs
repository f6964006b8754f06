//! One owner fills its share of a table, and another is still served (ADR 407).

mod counters;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use serde_json::json;
use skep_abi::{Metric, POLICY_STATE, PROTO_TCP, PolicyEpoch};
use skep_bpf::{ExplainContext, Explainer, Options, Question, Verdict};
use skep_netmodel::{Backend, Change, ObjectName, Protocol, ServiceSpec};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, Cluster, Crafted, Member, MemberPod, OUTSIDE, OUTSIDE_V6, POD_PORT,
    Setup, ask, backend, call, call_at, cluster_ip, datagrams, datagrams_at, moved, node_port,
    on_one_cpu, service, there_and_back, write_element,
};
use skep_testkit::{Cgroup, Netns};

use crate::announce::{ADDRESSES, serve};
use crate::fragments::raw;
use crate::policy::{rises, set_policy};
use crate::reordering::{RAW, enter_at, fragments};

const ROWS: u16 = 512;
/// Elements of each LRU map, and more entries than fit.
const ELEMENTS: u16 = 1_024;
const TOO_MANY: u16 = 2 * ELEMENTS;

fn small(options: &mut Options) {
    options.sizes.connections = ROWS.into();
}

fn small_lru_maps(options: &mut Options) {
    let sizes = ["AFFINITY", "SESSIONS", "UDP_ORIGIN", "FRAGMENTS"];
    let sizes = sizes.map(|map| format!("{map}={ELEMENTS}")).join(",");
    options.sizes.by_name = sizes.parse().unwrap();
}

/// A cluster whose first node has a pod in each of these namespaces.
fn cluster(nodes: u8, namespaces: &[&str], tune: fn(&mut Options)) -> Cluster {
    let mut cluster = Cluster::new(&Setup {
        nodes,
        pods: namespaces.len() as u8,
        tune,
        ..Setup::default()
    });
    let node = &mut cluster.nodes[0];
    for (pod, namespace) in node.pods.iter_mut().zip(namespaces) {
        pod.attachment.pod_namespace = (*namespace).to_owned();
    }
    node.pods.iter().for_each(|pod| node.adopt(pod).unwrap());
    fix_seed(node);
    cluster
}

/// With a random seed, two owners would now and then have one counter.
pub(crate) fn fix_seed(node: &Member) {
    let epoch = PolicyEpoch {
        generation: 1,
        seed: 1,
    };
    write_element(node.pin_dir(), &POLICY_STATE, &0_u32, &epoch).unwrap();
}

/// Sets a Service of a namespace, at a node port.
pub(crate) fn serve_in(
    node: &Member,
    namespace: &str,
    protocol: Protocol,
    port: u16,
    backends: &[Backend],
    adjust: impl FnOnce(&mut ServiceSpec),
) {
    let mut change = service("", protocol, &[node_port(port)], backends);
    let Change::Set(spec) = &mut change else {
        unreachable!()
    };
    let spec = Arc::make_mut(spec);
    spec.name.service = ObjectName::new(namespace, format!("port{port}"));
    adjust(spec);
    node.datapath().apply_services(&[change]).unwrap();
}

/// Runs the programs of a node on the packets that `packets` makes in its network namespace.
fn play<I: IntoIterator<Item = Crafted>>(node: &Member, packets: impl FnOnce() -> I + Send) {
    let kernel = node.datapath().inspect();
    let run = || packets().into_iter().for_each(|it| drop(it.run(&kernel)));
    node.netns.enter(run).unwrap();
}

/// Plays a handshake from each of more ports than the table has rows. Some must be refused.
fn fill(node: &Member, handshake: impl Fn(u16) -> [Crafted; 3] + Sync) {
    let kernel = node.datapath().inspect();
    let is_refused = |port: &u16| {
        let [syn, rest @ ..] = handshake(*port);
        if syn.run(&kernel).is_none() {
            return true;
        }
        for packet in rest {
            packet.run(&kernel);
        }
        false
    };
    let rows = kernel.connection_counts().unwrap().rows as u16;
    let count = || node.netns.enter(|| (1..=rows).filter(is_refused).count());
    let (refused, counted) = moved(node, Metric::DropTableFull, count);
    assert_ne!(counted, 0);
    assert_eq!(refused.unwrap() as u64, counted);
}

/// Completes handshakes from another host, which reach `server`, until its share is used up.
fn fill_from(node: &Member, client: IpAddr, to: SocketAddr, server: &MemberPod) {
    let handshake = |port| {
        [
            Crafted::at_uplink("host_ingress", (client, port), to, "S"),
            Crafted::from_pod(server, POD_PORT, (client, port), "SA"),
            Crafted::at_uplink("host_ingress", (client, port), to, "A"),
        ]
    };
    fill(node, handshake);
}

fn keys(node: &Member, map: &str) -> BTreeSet<Vec<u8>> {
    node.datapath().inspect().keys(map).unwrap()
}

#[test]
fn the_remote_clients_of_one_namespace_leave_connections_to_those_of_another() {
    let cluster = cluster(2, &["greedy", "modest"], small);
    let node = &cluster.nodes[0];
    set_policy(node, json!({"podSelector": {}, "ingress": [{}]}));
    let [greedy, modest] = [0, 1].map(|pod| cluster.pod(0, pod));

    // No policy names these pods, so the node does not know their namespace.
    for host in 100..103 {
        let client = Ipv4Addr::new(10, 42, 2, host).into();
        fill_from(node, client, (greedy.addresses[0], POD_PORT).into(), greedy);
    }

    // The reserve would have room for only one of them.
    let client = &cluster.pod(1, 0).netns;
    let _open = [(); 20].map(|()| call(client, modest.addresses[0]).unwrap());
    // A client of the flooded namespace gets into the reserve.
    call(&cluster.pod(1, 1).netns, greedy.addresses[0]).unwrap();
}

#[test]
fn owners_that_fill_the_connection_table_together_leave_its_reserve_to_others() {
    const NAMESPACES: [&str; 6] = ["a", "b", "c", "d", "modest", "server"];
    const PORT: u16 = 30_080;
    let cluster = cluster(2, &NAMESPACES, small);
    let node = &cluster.nodes[0];
    let server = cluster.pod(0, 5);
    let address = server.addresses[0];
    let frontend = SocketAddr::new(node.spec.addresses[0], PORT);
    set_policy(node, json!({"ingress": [{}]}));
    let backends = [backend(address, POD_PORT)];
    serve_in(node, "server", Protocol::Tcp, PORT, &backends, |_| {});

    let stranger = Ipv4Addr::new(192, 168, 77, 100);
    fill_from(node, stranger.into(), frontend, server);
    for pod in &node.pods[..4] {
        let handshake = |port| {
            [
                Crafted::from_pod(pod, port, (address, POD_PORT), "S"),
                Crafted::from_pod(server, POD_PORT, (pod.addresses[0], port), "SA"),
                Crafted::from_pod(pod, port, (address, POD_PORT), "A"),
            ]
        };
        fill(node, handshake);
    }
    // Each of the five has one row of the reserve.
    let counts = node.datapath().inspect().connection_counts().unwrap();
    assert_eq!(counts.open, u32::from(ROWS - ROWS / 16) + 5);

    let others = || {
        [
            call(&cluster.pod(0, 4).netns, address),
            call(&cluster.pod(1, 0).netns, address),
            call(&cluster.nodes[1].netns, address),
            call_at(&cluster.outside, frontend),
        ]
    };
    let (opened, refused) = moved(node, Metric::DropTableFull, others);
    assert_eq!(refused, 0);
    for connection in opened {
        there_and_back(&mut connection.unwrap().2, 1_000);
    }
}

#[test]
fn an_explanation_without_connections_shows_a_share_that_is_used_up() {
    // The table is twice as large as that of the test runs.
    let cluster = cluster(1, &["greedy", "modest", "server"], |options| {
        options.sizes.connections = 8_192;
    });
    let node = &cluster.nodes[0];
    let [greedy, modest, server] = [0, 1, 2].map(|pod| cluster.pod(0, pod));
    let address = server.addresses[0];
    set_policy(node, json!({"ingress": [{}]}));
    fill(node, |port| {
        [
            Crafted::from_pod(greedy, port, (address, POD_PORT), "S"),
            Crafted::from_pod(server, POD_PORT, (greedy.addresses[0], port), "SA"),
            Crafted::from_pod(greedy, port, (address, POD_PORT), "A"),
        ]
    });

    let around = ExplainContext {
        omits_connections: true,
        ..ExplainContext::default()
    };
    let kernel = node.datapath().inspect();
    let explain = || {
        let explainer = Explainer::open(&kernel, &around).unwrap();
        [greedy, modest].map(|client| {
            let question = Question {
                source: Some(client.addresses[0]),
                destination: address,
                port: POD_PORT,
                proto: PROTO_TCP,
                has_socket: false,
            };
            explainer.explain(&question).unwrap().outcome.verdict
        })
    };
    let verdicts = node.netns.enter(explain).unwrap();
    assert_eq!(verdicts, [Verdict::Dropped, Verdict::Forwarded]);
}

/// Sends a datagram to the host outside from each of these ports, until some find no source port.
fn take_ports(node: &Member, pod: &MemberPod, ports: impl Iterator<Item = u16> + Send) {
    let send = |port| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
        socket.send_to(b"who", (OUTSIDE, POD_PORT)).unwrap();
    };
    rises(node, Metric::DropNatPorts, 1, || {
        pod.netns.enter(|| ports.for_each(send)).unwrap();
    });
}

#[test]
fn a_namespace_leaves_privileged_ports_to_another() {
    let cluster = cluster(1, &["greedy", "greedy", "greedy", "modest"], |_| {});
    let node = &cluster.nodes[0];
    for pod in &node.pods[..3] {
        take_ports(node, pod, 1..1_024);
    }

    for own in [123, 801] {
        let (_, seen) = ask(&datagrams(&cluster.pod(0, 3).netns, own, OUTSIDE)).unwrap();
        assert!((600..=663).contains(&seen.port()), "{seen} for {own}");
    }
}

#[test]
fn a_namespace_leaves_nat_ports_to_another() {
    let cluster = cluster(1, &["greedy", "modest"], |options| {
        options.nat_ports = 20_000..=21_023;
    });
    take_ports(&cluster.nodes[0], cluster.pod(0, 0), 10_000..12_000);

    let (_, seen) = ask(&datagrams(&cluster.pod(0, 1).netns, 10_000, OUTSIDE)).unwrap();
    assert!((20_896..=21_023).contains(&seen.port()), "{seen}");
}

#[test]
fn the_clients_of_a_namespace_evict_no_affinity_and_no_session_of_another() {
    const MODEST: u16 = 30_000;
    const GREEDY: u16 = 31_000;
    const SERVICES: u16 = 16;
    let cluster = cluster(1, &["modest", "modest", "greedy"], small_lru_maps);
    let node = &cluster.nodes[0];
    let own = node.spec.addresses[0];
    let backends = [0, 1, 2].map(|pod| backend(cluster.pod(0, pod).addresses[0], POD_PORT));
    let sticky = |spec: &mut ServiceSpec| {
        spec.affinity_timeout_s = AFFINITY_TIMEOUT_MAX_S;
        spec.options.has_service_affinity = true;
    };
    serve_in(
        node,
        "modest",
        Protocol::Udp,
        MODEST,
        &backends[..2],
        sticky,
    );
    for port in GREEDY..GREEDY + SERVICES {
        serve_in(node, "greedy", Protocol::Udp, port, &backends[2..], sticky);
    }
    let datagram = |number: u16, port: u16| {
        let client = Ipv4Addr::from(0xc612_0000 + u32::from(number));
        Crafted::at_uplink("host_ingress", (client, 5_000), (own, port), "")
    };
    let entries = || ["AFFINITY", "SESSIONS"].map(|map| keys(node, map));

    // The namespace has more entries than each of the other's Services will have.
    let answer = || ask(&datagrams_at(&cluster.outside, 0, (own, MODEST).into()));
    let (first, _) = answer().unwrap();
    play(node, || (0..99).map(|number| datagram(number, MODEST)));
    let before = entries();
    assert_eq!(before.each_ref().map(BTreeSet::len), [100; 2]);

    let to_greedy = |number| datagram(number, GREEDY + number % SERVICES);
    play(node, || (0..TOO_MANY).map(to_greedy));
    assert_ne!(node.counter(Metric::LruEvicted), 0);
    let filled = entries();
    assert!(
        before
            .iter()
            .zip(&filled)
            .all(|(old, new)| old.is_subset(new))
    );
    assert!((0..16).all(|_| answer().unwrap().0 == first));

    // A new client of the smaller namespace still gets entries.
    play(node, || [datagram(TOO_MANY, MODEST)]);
    for (old, new) in filled.iter().zip(entries()) {
        assert_eq!(new.difference(old).count(), 1);
    }
}

#[test]
fn the_sockets_of_a_network_namespace_evict_no_translation_of_another() {
    let mut cluster = cluster(1, &["server"], small_lru_maps);
    let name = format!("{}-greedy", cluster.outside.name());
    let greedy = Netns::create(&name).unwrap();
    let pods = Cgroup::create(&name).unwrap();
    let node = &mut cluster.nodes[0];
    node.kill();
    node.revive_with(|options| options.pods_cgroup = pods.path().into())
        .unwrap();

    let frontends = [1, 2].map(|host| SocketAddr::from(([10, 96, 0, host], 53)));
    let changes = frontends.map(|to| {
        let port = POD_PORT + u16::from(to == frontends[1]);
        let backends = [backend(node.pods[0].addresses[0], port)];
        let name = format!("port{port}");
        service(&name, Protocol::Udp, &[cluster_ip(to.ip(), 53)], &backends)
    });
    node.datapath().apply_services(&changes).unwrap();
    // The second call sets the first translation aside. The hook runs even without a route.
    let call_both = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        for to in frontends {
            let _ = socket.send_to(b"who", to);
        }
        socket
    };

    let socket = node.inside(|| node.netns.enter(call_both).unwrap());
    let flood = || (0..TOO_MANY).for_each(|_| drop(call_both()));
    node.inside(|| greedy.enter(flood).unwrap());
    assert_ne!(node.counter(Metric::LruEvicted), 0);

    let timeout = std::time::Duration::from_secs(10);
    socket.set_read_timeout(Some(timeout)).unwrap();
    assert_eq!(socket.recv_from(&mut [0; 64]).unwrap().1, frontends[0]);
}

#[test]
fn a_source_evicts_no_fragment_of_another() {
    let cluster = cluster(1, &["server"], small_lru_maps);
    let node = &cluster.nodes[0];
    serve(node, &[cluster.pod(0, 0)], false);
    enter_at(&cluster, 0);
    let sockets = ADDRESSES.map(|to| datagrams_at(&cluster.outside, 0, (to, 80).into()));
    let senders = [OUTSIDE, OUTSIDE_V6].map(|own| raw(&cluster.outside, own, RAW));
    let send = |family: usize, id: u16, number: usize| {
        let from = sockets[family].local_addr().unwrap();
        let to = sockets[family].peer_addr().unwrap();
        let packets = fragments(from, to, id, &[7; 2_000]);
        senders[family]
            .send_to(&packets[number], (to.ip(), 0))
            .unwrap();
    };
    for socket in &sockets {
        ask(socket).unwrap();
    }

    // The first fragment has an entry in `FRAGMENTS`, and the second one waits in the queue.
    for number in 0..2 {
        let id = 1 + number as u16;
        on_one_cpu(|| {
            send(0, id, number);
            rises(node, Metric::LruEvicted, 1, || {
                (0..TOO_MANY).for_each(|other| send(1, id * TOO_MANY + other, number));
            });
            send(0, id, 1 - number);
        });
        assert_eq!(sockets[0].recv(&mut [0; 4_096]).unwrap(), 2_000, "{number}");
    }
}
