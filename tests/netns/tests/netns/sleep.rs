//! Connections to Services that scale to zero. The tests take the part of the daemon.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use skep_abi::{Metric, PROTO_TCP, WAITING_PER_TICK_MAX};
use skep_bpf::{ExplainContext, Explainer, Question, Sender, Verdict, WaitingPacket};
use skep_netmodel::sleep::{Phase, Sleep};
use skep_netmodel::{Algorithm, Change, Frontend, FrontendAddress, Protocol, RoutingMode, Scope};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, Cluster, OUTSIDE, POD_PORT, Setup, backend, call_at, cluster_ip,
    datagrams_at, moved, node_port, service, there_and_back,
};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, Socket, Type};

use crate::announce::{ADDRESSES, LONG, announce};
use crate::shares::{fix_seed, serve_in};

const PORT: u16 = 30_080;
const TIMEOUT: Duration = Duration::from_secs(20);

fn vip(family: usize) -> SocketAddr {
    ["10.96.0.9:80", "[fd00:96::9]:80"][family].parse().unwrap()
}

fn start(routing: RoutingMode) -> Cluster {
    let cluster = Cluster::new(&Setup {
        routing,
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    for _ in 0..2 {
        node.netns
            .enter(|| node.datapath().ensure_wait_device())
            .unwrap()
            .unwrap();
    }
    cluster
}

fn sleep(phase: Phase) -> Sleep {
    Sleep {
        wake_timeout_s: 1,
        phase,
        answers_empty_connections: false,
    }
}

fn serve(cluster: &Cluster, phase: Phase, backends: &[IpAddr]) {
    serve_with(cluster, sleep(phase), backends);
}

/// Sets a TCP and a UDP service of each family on the first node.
fn serve_with(cluster: &Cluster, sleep: Sleep, backends: &[IpAddr]) {
    for (family, protocol) in [0, 1]
        .into_iter()
        .flat_map(|it| [(it, Protocol::Tcp), (it, Protocol::Udp)])
    {
        let frontends = [cluster_ip(vip(family).ip(), 80), node_port(PORT)];
        let one = backends.get(family);
        let mut change = service(
            &protocol.to_string(),
            protocol,
            &frontends,
            one.map(|it| backend(*it, POD_PORT)).as_slice(),
        );
        let Change::Set(spec) = &mut change else {
            unreachable!()
        };
        let spec = Arc::make_mut(spec);
        (spec.name.v6, spec.options.sleep) = (family == 1, Some(sleep));
        cluster.nodes[0]
            .datapath()
            .apply_services(&[change])
            .unwrap();
    }
}

/// A pod, the host and a client outside, each with the addresses that it may call.
fn clients(cluster: &Cluster) -> Vec<(&Netns, SocketAddr)> {
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let of = |family: usize| {
        let own = SocketAddr::new(node.spec.addresses[family], PORT);
        let host = &*node.netns;
        let loopback = SocketAddr::new(["127.0.0.1", "::1"][family].parse().unwrap(), PORT);
        [
            (pod, vip(family)),
            (host, vip(family)),
            (host, own),
            (host, loopback),
            (&cluster.outside, own),
        ]
    };
    [of(0), of(1)].concat()
}

/// Sends a SYN or a datagram, and returns it as the daemon gets it.
fn begin(
    cluster: &Cluster,
    (from, to): (&Netns, SocketAddr),
    kind: Type,
) -> (Socket, WaitingPacket) {
    let open = || {
        from.enter(|| Socket::new(Domain::for_address(to), kind.nonblocking(), None))
            .unwrap()
            .unwrap()
    };
    let socket = if std::ptr::eq(from, &cluster.outside) {
        open()
    } else {
        cluster.nodes[0].inside(open)
    };
    match socket.connect(&to.into()) {
        Ok(()) => assert_eq!(socket.send(b"who").unwrap(), 3),
        Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EINPROGRESS), "{to}"),
    }
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let own = socket.local_addr().unwrap().as_socket().unwrap();
    (socket, next_waiting(cluster, 0, own))
}

fn next_waiting(cluster: &Cluster, node: usize, own: SocketAddr) -> WaitingPacket {
    cluster.block_on(async {
        let mut packets = cluster.nodes[node].datapath().waiting_packets().unwrap();
        loop {
            let batch = tokio::time::timeout(TIMEOUT, packets.next())
                .await
                .expect("a waiting packet")
                .unwrap();
            if let Some(packet) = batch.into_iter().find(|it| it.client == own) {
                break packet;
            }
        }
    })
}

fn resend(cluster: &Cluster, packet: WaitingPacket, is_last: bool) {
    let node = &cluster.nodes[0];
    node.netns
        .enter(|| node.datapath().resend(packet, is_last))
        .unwrap()
        .unwrap();
}

fn all_clients_reach_the_backend(routing: RoutingMode) {
    let cluster = start(routing);
    let kernel = cluster.nodes[0].datapath().inspect();
    for (pod, is_local) in [(cluster.pod(0, 1), true), (cluster.pod(1, 0), false)] {
        for (client, kind) in clients(&cluster)
            .into_iter()
            .flat_map(|it| [(it, Type::STREAM), (it, Type::DGRAM)])
        {
            serve(&cluster, Phase::Asleep, &[]);
            let (socket, packet) = begin(&cluster, client, kind);
            assert_eq!(kernel.backends_for(&packet).unwrap(), None);
            serve(&cluster, Phase::Asleep, &pod.addresses);
            assert_eq!(kernel.backends_for(&packet).unwrap(), Some(1));
            resend(&cluster, packet.clone(), false);
            let is_tracked = || {
                Ok(!kernel
                    .find_connections(|row| row.before[0] == packet.client)?
                    .is_empty())
            };
            wait_until(
                &format!("the connection of {packet:?}"),
                TIMEOUT,
                is_tracked,
            )
            .unwrap();
            // From now on, a retransmitted SYN would wait again.
            serve(&cluster, Phase::Draining, &pod.addresses);
            let mut answer = [0; 256];
            let len = (&socket)
                .read(&mut answer)
                .unwrap_or_else(|error| panic!("{packet:?} to {}: {error}", pod.name));
            let (name, peer) = str::from_utf8(&answer[..len])
                .unwrap()
                .trim()
                .split_once(' ')
                .unwrap();
            assert_eq!(
                (name, socket.peer_addr().unwrap().as_socket()),
                (pod.name.as_str(), Some(client.1))
            );
            let keeps_address = peer.parse::<SocketAddr>().unwrap().ip() == packet.client.ip();
            assert_eq!(
                keeps_address,
                is_local || packet.sender != Sender::Outside,
                "{packet:?}"
            );
            if kind == Type::STREAM {
                there_and_back(&mut socket.into(), 1 << 18);
            }
        }
    }
}

#[test]
fn the_first_packet_reaches_the_backend_with_native_routing() {
    all_clients_reach_the_backend(RoutingMode::Native);
}

#[test]
fn the_first_packet_reaches_the_backend_through_the_tunnel() {
    all_clients_reach_the_backend(RoutingMode::Vxlan);
}

#[test]
fn the_host_reaches_a_backend_in_the_host_network() {
    let cluster = start(RoutingMode::Native);
    for (node, family) in cluster.nodes.iter().flat_map(|node| [(node, 0), (node, 1)]) {
        let listener = node
            .netns
            .enter(|| std::net::TcpListener::bind((node.spec.addresses[family], POD_PORT)));
        let listener = Socket::from(listener.unwrap().unwrap());
        listener.set_read_timeout(Some(TIMEOUT)).unwrap();
        serve(&cluster, Phase::Asleep, &[]);
        let (socket, packet) = begin(
            &cluster,
            (&cluster.nodes[0].netns, vip(family)),
            Type::STREAM,
        );
        serve(&cluster, Phase::Awake, &node.spec.addresses);
        resend(&cluster, packet, false);
        listener.accept().unwrap().0.send(b"host\n").unwrap();
        assert_eq!(
            BufReader::new(TcpStream::from(socket))
                .lines()
                .next()
                .unwrap()
                .unwrap(),
            "host"
        );
    }
}

#[test]
fn a_packet_that_has_waited_in_vain_is_refused() {
    let cluster = start(RoutingMode::Native);
    serve(&cluster, Phase::Draining, &cluster.pod(0, 1).addresses);
    for (client, kind) in clients(&cluster)
        .into_iter()
        .flat_map(|it| [(it, Type::STREAM), (it, Type::DGRAM)])
    {
        let (socket, packet) = begin(&cluster, client, kind);
        resend(&cluster, packet.clone(), true);
        assert_eq!(
            (&socket).read(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionRefused,
            "{packet:?}"
        );
    }
}

#[test]
fn a_hold_keeps_syns_waiting_until_they_are_released_or_its_lease_ends() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    let pod = cluster.pod(1, 0);
    for client in clients(&cluster) {
        serve(&cluster, Phase::Asleep, &[]);
        let (_, first) = begin(&cluster, client, Type::STREAM);
        node.datapath().hold(first.service, Some(LONG)).unwrap();
        serve(&cluster, Phase::Awake, &pod.addresses);

        let (socket, packet) = begin(&cluster, client, Type::STREAM);
        resend(&cluster, packet, false);
        assert_eq!(greeter(&socket), pod.name);

        node.datapath()
            .hold(first.service, Some(Duration::ZERO))
            .unwrap();
        let (from, to) = client;
        let call = || call_at(from, to).unwrap().0;
        let is_outside = std::ptr::eq(from, &cluster.outside);
        assert_eq!(
            if is_outside {
                call()
            } else {
                node.inside(call)
            },
            pod.name
        );
    }
}

/// The name of the pod that has answered a connection.
fn greeter(mut socket: &Socket) -> String {
    let mut answer = [0; 256];
    let len = socket.read(&mut answer).unwrap();
    let text = str::from_utf8(&answer[..len]).unwrap();
    text.split(' ').next().unwrap().to_owned()
}

#[test]
fn an_empty_connection_is_answered_and_only_data_waits() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    node.datapath().set_answers_empty(true).unwrap();
    let serve = |phase, backends: &[IpAddr]| {
        let sleep = Sleep {
            answers_empty_connections: true,
            ..sleep(phase)
        };
        serve_with(&cluster, sleep, backends);
    };
    let connect = |to: SocketAddr| {
        let connected = cluster
            .outside
            .enter(|| TcpStream::connect_timeout(&to, TIMEOUT));
        let stream = connected.unwrap().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };

    for pod in [cluster.pod(0, 1), cluster.pod(1, 0)] {
        for address in &node.spec.addresses {
            let to = SocketAddr::new(*address, PORT);
            serve(Phase::Asleep, &[]);
            let waited = node.counter(Metric::Waiting);
            let mut check = connect(to);
            check.shutdown(Shutdown::Write).unwrap();
            assert_eq!(
                check.read(&mut [0]).unwrap_err().kind(),
                ErrorKind::ConnectionReset
            );
            assert_eq!(node.counter(Metric::Waiting), waited);

            // Only the first segment can open the connection. The others must not end it.
            let mut client = connect(to);
            client.set_nodelay(true).unwrap();
            client.write_all(b"first").unwrap();
            client.write_all(b"second").unwrap();
            let packet = next_waiting(&cluster, 0, client.local_addr().unwrap());
            assert!(packet.follows_cookie());
            serve(Phase::Awake, &pod.addresses);
            client.write_all(b"third").unwrap();
            resend(&cluster, packet, false);

            let mut reader = BufReader::new(client);
            let mut greeting = String::new();
            reader.read_line(&mut greeting).unwrap();
            assert!(greeting.starts_with(&pod.name), "{greeting}");
            let mut echo = [0; 16];
            reader.read_exact(&mut echo).unwrap();
            assert_eq!(&echo, b"firstsecondthird");
        }
    }
}

#[test]
fn a_flood_is_dropped_and_explain_wakes_nothing() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    serve(&cluster, Phase::Asleep, &[]);
    let explain = || {
        let kernel = node.datapath().inspect();
        let around = ExplainContext::default();
        let explainer = Explainer::open(&kernel, &around).unwrap();
        let destination = node.spec.addresses[0];
        let question = |source| Question {
            source,
            destination,
            port: PORT,
            proto: PROTO_TCP,
            has_socket: true,
        };
        [None, Some(pod.addresses[0]), Some(OUTSIDE)]
            .map(|it| explainer.explain(&question(it)).unwrap().outcome.verdict)
    };
    assert_eq!(
        moved(node, Metric::Waiting, || node.netns.enter(explain).unwrap()),
        ([Verdict::Waits; 3], 0)
    );
    let socket = datagrams_at(&pod.netns, 0, vip(0));
    (0..5_000).for_each(|_| assert_eq!(socket.send(b"who").unwrap(), 3));
    assert!(node.counter(Metric::DropWaitFull) > 0);
}

#[test]
fn a_namespace_with_many_flooded_services_leaves_room_for_another() {
    const SERVICES: u16 = 20;
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    let own = node.spec.addresses[0];
    fix_seed(node);
    serve(&cluster, Phase::Asleep, &[]);
    let ports = 31_000..31_000 + SERVICES;
    for port in ports.clone() {
        serve_in(node, "greedy", Protocol::Udp, port, &[], |spec| {
            spec.options.sleep = Some(sleep(Phase::Asleep));
        });
    }

    // Nothing reads the packets meanwhile, as if the daemon were busy.
    for port in ports {
        let socket = datagrams_at(&cluster.outside, 0, (own, port).into());
        for _ in 0..=WAITING_PER_TICK_MAX {
            socket.send(b"who").unwrap();
        }
    }
    assert!(node.counter(Metric::DropWaitFull) > 0);
    begin(
        &cluster,
        (&cluster.outside, (own, PORT).into()),
        Type::DGRAM,
    );
}

/// Such connections are translated per packet, where the client is its address and not its network
/// namespace.
#[test]
fn explain_names_the_backend_of_a_client_with_session_affinity() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    let pods = [cluster.pod(0, 1), cluster.pod(1, 0), cluster.pod(1, 1)];
    let backends = pods.map(|pod| backend(pod.addresses[0], POD_PORT));
    let frontends = [cluster_ip(vip(0).ip(), 80)];
    let mut change = service("web", Protocol::Tcp, &frontends, &backends);
    let Change::Set(spec) = &mut change else {
        unreachable!()
    };
    let spec = Arc::make_mut(spec);
    spec.affinity_timeout_s = AFFINITY_TIMEOUT_MAX_S;
    spec.options.sleep = Some(sleep(Phase::Awake));
    node.datapath().apply_services(&[change]).unwrap();

    let client = cluster.pod(0, 0);
    for (netns, source) in [
        (&client.netns, Some(client.addresses[0])),
        (&*node.netns, None),
    ] {
        let (name, ..) = node.inside(|| call_at(netns, vip(0))).unwrap();
        let server = pods.iter().find(|pod| pod.name == name).unwrap();

        let question = Question {
            source,
            destination: vip(0).ip(),
            port: 80,
            proto: PROTO_TCP,
            has_socket: true,
        };
        let explain = || {
            let around = ExplainContext::default();
            Explainer::open(&node.datapath().inspect(), &around)?.explain(&question)
        };
        let answer = node.netns.enter(explain).unwrap().unwrap();
        assert_eq!(answer.outcome.destination.ip(), server.addresses[0]);
        assert_eq!(answer.others, [], "{answer:#?}");
    }
}

#[test]
fn with_direct_server_return_a_datagram_waits_at_both_nodes_if_its_source_is_allowed() {
    for routing in [RoutingMode::Native, RoutingMode::Vxlan] {
        let cluster = start(routing);
        let entry = &cluster.nodes[0];
        let pod = cluster.pod(1, 0);
        let to = SocketAddr::new(ADDRESSES[0], 80);
        let set = |node: usize, phase, source: IpAddr| {
            let frontend = Frontend {
                address: FrontendAddress::Balancer(to.ip()),
                port: 80,
                scope: Scope::External,
            };
            let mut change = service(
                "udp",
                Protocol::Udp,
                &[frontend],
                &[backend(pod.addresses[0], POD_PORT)],
            );
            let Change::Set(spec) = &mut change else {
                unreachable!()
            };
            let spec = Arc::make_mut(spec);
            (spec.options.dsr, spec.options.algorithm, spec.sources) =
                (true, Algorithm::Maglev, vec![source.into()]);
            spec.options.sleep = Some(sleep(phase));
            cluster.nodes[node]
                .datapath()
                .apply_services(&[change])
                .unwrap();
        };
        let _groups = announce(entry, &ADDRESSES, false, LONG);
        set(0, Phase::Draining, [198, 51, 100, 1].into());
        datagrams_at(&cluster.outside, 0, to).send(b"who").unwrap();
        wait_until("the drop", TIMEOUT, || {
            Ok(entry.counter(Metric::DropSource) == 1)
        })
        .unwrap();
        assert_eq!(entry.counter(Metric::Waiting), 0);

        (0..2).for_each(|node| set(node, Phase::Draining, OUTSIDE));
        let socket = datagrams_at(&cluster.outside, 0, to);
        socket.send(b"who").unwrap();
        for (index, node) in cluster.nodes.iter().enumerate() {
            let packet = next_waiting(&cluster, index, socket.local_addr().unwrap());
            set(index, Phase::Awake, OUTSIDE);
            node.netns
                .enter(|| node.datapath().resend(packet, false))
                .unwrap()
                .unwrap();
        }
        let mut answer = [0; 256];
        let len = socket.recv(&mut answer).unwrap();
        let expected = format!("{} {}", pod.name, socket.local_addr().unwrap());
        assert_eq!(
            str::from_utf8(&answer[..len]).unwrap().trim(),
            expected,
            "{routing:?}"
        );
    }
}

#[test]
fn a_wait_device_without_its_program_is_reported_and_repaired() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 0,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let add = "link add skep-wait type veth peer name skep-wait-peer".split(' ');
    assert!(
        node.netns
            .command("ip")
            .unwrap()
            .args(add)
            .status()
            .unwrap()
            .success()
    );
    let verify = || {
        node.netns
            .enter(|| node.datapath().inspect().verify_programs())
            .unwrap()
            .unwrap()
    };
    assert_eq!(
        Vec::from_iter(verify().into_iter().map(|it| it.desired)),
        ["host_wait"]
    );
    node.netns
        .enter(|| node.datapath().repair_programs())
        .unwrap()
        .unwrap();
    assert_eq!(verify(), []);
}
