//! NAT, frontends and the host's sockets share the ports of a node (ADR 222).

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;

use skep_netmodel::{Frontend, FrontendAddress, Protocol, RoutingMode, Scope};
use skep_netns::{
    Cluster, Crafted, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call, call_at,
    call_from, datagrams, datagrams_at, node_port, service, there_and_back,
};

const OUTSIDES: [IpAddr; 2] = [OUTSIDE, OUTSIDE_V6];
/// The NAT range, which overlaps the node ports here. With half of it taken, fewer than one flow in
/// a hundred million finds no port.
const PORTS: RangeInclusive<u16> = 30_000..=30_399;
const FLOWS: usize = 20;

fn cluster() -> Cluster {
    Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ports: Some(PORTS),
        ..Setup::default()
    })
}

fn host_port(address: IpAddr, port: u16) -> Frontend {
    Frontend {
        address: FrontendAddress::External(address),
        port,
        scope: Scope::External,
    }
}

/// Serves the frontends with the second pod.
fn serve(cluster: &Cluster, family: usize, frontends: &[Frontend]) {
    let backends = [backend(cluster.pod(0, 1).addresses[family], POD_PORT)];
    let changes = [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)]
        .map(|(name, protocol)| service(name, protocol, frontends, &backends));
    cluster.nodes[0]
        .datapath()
        .apply_services(&changes)
        .unwrap();
}

/// Opens flows from the first pod to the outside. All must get even ports.
fn only_even_ports_are_allocated(cluster: &Cluster, to: IpAddr) {
    let pod = &cluster.pod(0, 0).netns;
    for _ in 0..FLOWS {
        let seen = [
            ask(&datagrams(pod, 0, to)).unwrap().1,
            call(pod, to).unwrap().1,
        ];
        assert!(seen.iter().all(|peer| peer.port() % 2 == 0), "{seen:?}");
    }
}

#[test]
fn masquerading_leaves_host_ports_and_node_ports_to_their_owners() {
    let cluster = cluster();
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let own = cluster.nodes[0].spec.addresses[family];
        let frontend = |port| {
            if port % 4 == 1 {
                host_port(own, port)
            } else {
                node_port(port)
            }
        };
        serve(
            &cluster,
            family,
            &PORTS.skip(1).step_by(2).map(frontend).collect::<Vec<_>>(),
        );
        only_even_ports_are_allocated(&cluster, to);
    }
}

#[test]
fn masquerading_leaves_the_ports_of_the_hosts_sockets_to_them() {
    let cluster = cluster();
    let bind = |port| {
        let any = (Ipv6Addr::UNSPECIFIED, port);
        (
            UdpSocket::bind(any).unwrap(),
            TcpListener::bind(any).unwrap(),
        )
    };
    let _sockets = cluster.nodes[0]
        .netns
        .enter(|| PORTS.skip(1).step_by(2).map(bind).collect::<Vec<_>>())
        .unwrap();
    for to in OUTSIDES {
        only_even_ports_are_allocated(&cluster, to);
    }
}

#[test]
fn a_flow_keeps_its_replies_when_its_port_becomes_a_host_port() {
    let cluster = cluster();
    let pod = &cluster.pod(0, 0).netns;
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let socket = datagrams(pod, 0, to);
        let (_, by_tcp, mut stream) = call(pod, to).unwrap();
        let (_, by_udp) = ask(&socket).unwrap();
        let mut frontends = [by_udp, by_tcp]
            .map(|peer| host_port(peer.ip(), peer.port()))
            .to_vec();
        frontends.dedup();
        serve(&cluster, family, &frontends);
        assert_eq!(ask(&socket).unwrap(), ("outside".to_owned(), by_udp));
        there_and_back(&mut stream, 1_000);
        assert_eq!(
            ask(&datagrams_at(&cluster.outside, 0, by_udp)).unwrap().0,
            cluster.pod(0, 1).name
        );
    }
}

#[test]
fn the_host_can_use_the_port_of_a_masqueraded_flow() {
    let cluster = cluster();
    let host = &cluster.nodes[0].netns;
    let pod = &cluster.pod(0, 0).netns;
    for to in OUTSIDES {
        // Without a collision, the host's port is unchanged.
        let free = datagrams(host, *PORTS.start(), to);
        assert_eq!(ask(&free).unwrap().1.port(), *PORTS.start());

        let pods = datagrams(pod, 0, to);
        let (_, taken) = ask(&pods).unwrap();
        let hosts = datagrams(host, taken.port(), to);
        let (_, moved) = ask(&hosts).unwrap();
        assert!(
            moved.ip() == taken.ip() && moved.port() != taken.port(),
            "{moved}"
        );
        assert_eq!(
            [ask(&pods).unwrap().1, ask(&hosts).unwrap().1],
            [taken, moved]
        );

        let (_, taken, mut pods) = call(pod, to).unwrap();
        let (_, _, mut hosts) =
            call_from(host, taken.port(), SocketAddr::new(to, POD_PORT)).unwrap();
        there_and_back(&mut hosts, 100_000);
        there_and_back(&mut pods, 100_000);
    }
}

#[test]
fn the_host_can_use_the_port_of_a_flow_that_it_forwards_through_the_tunnel() {
    let cluster = Cluster::new(&Setup {
        routing: RoutingMode::Vxlan,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    for (own, to) in node.spec.addresses.iter().zip(cluster.pod(1, 0).addresses) {
        let change = service(
            "udp",
            Protocol::Udp,
            &[host_port(*own, 53)],
            &[backend(to, POD_PORT)],
        );
        node.datapath().apply_services(&[change]).unwrap();
        let clients = datagrams_at(&cluster.outside, 0, SocketAddr::new(*own, 53));
        let (_, taken) = ask(&clients).unwrap();
        let hosts = datagrams(&node.netns, taken.port(), to);
        let (_, moved) = ask(&hosts).unwrap();
        assert!(
            moved.ip() == taken.ip() && moved.port() != taken.port(),
            "{moved}, {taken}"
        );
        assert_eq!(
            [ask(&clients).unwrap().1, ask(&hosts).unwrap().1],
            [taken, moved]
        );
    }
}

#[test]
fn a_later_server_of_the_host_gets_a_port_that_a_pod_has_chosen() {
    const PORT: u16 = 5_000;
    const PEER: u16 = 6_000;
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let own = SocketAddr::new(node.spec.addresses[0], PORT);
    for tcp in ["S", ""] {
        let send = || {
            Crafted::at_uplink(
                "host_egress",
                (pod.addresses[0], PORT),
                (OUTSIDE, PEER),
                tcp,
            )
            .run(&node.datapath().inspect())
        };
        assert_eq!(
            node.netns.enter(send).unwrap().unwrap()[34..36],
            PORT.to_be_bytes()
        );
    }
    let pods = datagrams(&pod.netns, PORT, OUTSIDE);
    assert_eq!(ask(&pods).unwrap().1, own);
    let _server = Server::start_dual(&node.netns, "host", PORT);
    assert_eq!(
        ask(&datagrams_at(&cluster.outside, PEER, own)).unwrap().0,
        "host"
    );
    assert_eq!(call_from(&cluster.outside, PEER, own).unwrap().0, "host");
    assert_ne!(ask(&pods).unwrap().1, own);
}

#[test]
fn the_host_takes_its_port_from_a_pod_if_there_is_no_other() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ports: Some(40_000..=40_000),
        ..Setup::default()
    });
    for from in [&cluster.pod(0, 0).netns, &cluster.nodes[0].netns] {
        assert_eq!(
            ask(&datagrams(from, 40_000, OUTSIDE)).unwrap().1.port(),
            40_000
        );
    }
}

#[test]
fn an_external_ip_applies_neither_to_the_daemons_nor_to_the_hosts_listeners() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let backend = cluster.pod(0, 1).name.as_str();
    let answers = |to| {
        [
            call(&node.netns, to).unwrap().0,
            ask(&datagrams(&node.netns, 0, to)).unwrap().0,
        ]
    };
    let _server = Server::start_dual(&node.netns, "host", 179);
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let own = node.spec.addresses[family];
        serve(
            &cluster,
            family,
            &[
                host_port(to, POD_PORT),
                host_port(own, 179),
                host_port(own, 180),
            ],
        );
        let daemons = [
            "skep",
            "skep:worker",
            "skep-dns",
            "skep-proxy",
            "containerd",
        ]
        .map(|name| (name, "outside"));
        for (name, server) in daemons
            .into_iter()
            .chain([("skep-echo", backend), ("curl", backend)])
        {
            std::fs::write("/proc/thread-self/comm", name).unwrap();
            assert_eq!(node.inside(|| answers(to)), [server; 2], "{name}");
        }
        for (port, server) in [(179, "host"), (180, backend)] {
            assert_eq!(
                call_at(&cluster.outside, SocketAddr::new(own, port))
                    .unwrap()
                    .0,
                server
            );
            assert_eq!(
                ask(&datagrams_at(
                    &cluster.outside,
                    0,
                    SocketAddr::new(own, port)
                ))
                .unwrap()
                .0,
                server
            );
        }
    }
}
