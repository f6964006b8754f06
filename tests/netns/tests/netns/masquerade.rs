//! Masquerading of pods' packets that leave the cluster.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use skep_abi::Metric;
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, REPLY_TIMEOUT, Setup, ask, assert_dropped, call,
    call_from, call_often, datagrams, datagrams_at, forget_flows, moved, there_and_back,
};
use skep_testkit::Netns;
use socket2::{Domain, Socket};

const OUTSIDES: [IpAddr; 2] = [OUTSIDE, OUTSIDE_V6];

fn ping(cluster: &Cluster, to: IpAddr, size: &str) -> bool {
    let mut command = cluster.pod(0, 0).netns.command("busybox").unwrap();
    let family = if to.is_ipv4() { "-4" } else { "-6" };
    command
        .args([
            "ping",
            family,
            "-c",
            "2",
            "-i",
            "0.1",
            "-W",
            "30",
            "-s",
            size,
            &to.to_string(),
        ])
        .output()
        .unwrap()
        .status
        .success()
}

#[test]
fn the_outside_sees_the_node() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        let pod = cluster.pod(0, 0);
        for (family, to) in OUTSIDES.into_iter().enumerate() {
            let (name, peer, mut stream) = call(&pod.netns, to).unwrap();
            assert_eq!(
                (name.as_str(), peer.ip()),
                ("outside", node.spec.addresses[family])
            );
            assert_eq!(peer.port(), stream.local_addr().unwrap().port());
            there_and_back(&mut stream, 1 << 20);
            let block: Vec<u8> = (0..20_000).map(|i: u32| (i >> 3) as u8).collect();
            let socket = datagrams(&pod.netns, 0, to);
            let (name, peer) = ask(&socket).unwrap();
            assert_eq!(
                (name.as_str(), peer.ip()),
                ("outside", node.spec.addresses[family])
            );
            // Both directions are fragmented.
            let mut echo = vec![0; 65_536];
            socket.send(&block).unwrap();
            assert_eq!(socket.recv(&mut echo).unwrap(), 20_000);
            assert!(echo[..20_000] == block, "the datagram differs");
            for size in ["56", "4000"] {
                assert!(ping(&cluster, to, size), "ping {to} with {size} bytes");
            }
        }
        assert!(node.counter(Metric::MasqueradeReverse) > 10);
    }
}

#[test]
fn flows_to_one_destination_never_collide() {
    let cluster = Cluster::new(&Setup {
        pods: 3,
        ports: Some(10_000..=10_499),
        ..Setup::default()
    });
    for to in OUTSIDES {
        let mut sockets: Vec<(usize, UdpSocket)> = Vec::new();
        let mut ports = BTreeSet::new();
        for number in 0..100u16 {
            for pod in 0..3 {
                // All pods use the same ports.
                let socket = datagrams(&cluster.pod(0, pod).netns, 10_000 + number, to);
                let (_, peer) = ask(&socket).unwrap();
                assert!(ports.insert(peer.port()), "{peer} stands for two flows");
                sockets.push((pod, socket));
            }
        }
        // Each flow still has its own port.
        for (_, socket) in &sockets {
            assert!(ports.remove(&ask(socket).unwrap().1.port()));
        }
    }
}

#[test]
fn without_a_free_port_a_flow_is_dropped_and_counted() {
    let cluster = Cluster::new(&Setup {
        ports: Some(10_000..=10_003),
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let sockets: Vec<UdpSocket> = (0..4).map(|_| datagrams(&pod.netns, 0, OUTSIDE)).collect();
    sockets.iter().for_each(|socket| drop(ask(socket).unwrap()));
    let fifth = datagrams(&pod.netns, 0, OUTSIDE);
    assert_dropped(node, Metric::DropNatPorts, &fifth);
    // Towards another port of the host outside, all source ports are free.
    let (_, dropped) = moved(node, Metric::DropNatPorts, || {
        let socket = datagrams(&pod.netns, 0, OUTSIDE);
        socket.connect((OUTSIDE, 9)).unwrap();
        socket.send(b"who").unwrap();
    });
    assert_eq!(dropped, 0);
    sockets.iter().for_each(|socket| drop(ask(socket).unwrap()));
}

#[test]
fn closed_connections_leave_their_ports_to_new_ones() {
    let cluster = Cluster::new(&Setup {
        ports: Some(10_000..=11_999),
        ..Setup::default()
    });
    let pod = &cluster.pod(0, 0).netns;
    let (_, _, mut open) = call(pod, OUTSIDE).unwrap();
    call_often(pod, SocketAddr::new(OUTSIDE, POD_PORT), 6_000).unwrap();
    there_and_back(&mut open, 1_000);
}

#[test]
fn refusals_from_outside_reach_the_pod() {
    let cluster = Cluster::new(&Setup::default());
    for to in OUTSIDES {
        let socket = datagrams(&cluster.pod(0, 0).netns, 0, to);
        socket.connect((to, 9)).unwrap();
        socket.send(b"who").unwrap();
        assert_eq!(
            socket.recv(&mut [0; 8]).unwrap_err().kind(),
            ErrorKind::ConnectionRefused,
            "{to}"
        );
        let connect = || std::net::TcpStream::connect((to, 9)).map(drop);
        let error = cluster.pod(0, 0).netns.enter(connect).unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
}

#[test]
fn refusals_by_a_pod_reach_the_outside() {
    let cluster = Cluster::new(&Setup::default());
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let socket = datagrams(&cluster.pod(0, 0).netns, 0, to);
        let server = cluster
            .outside
            .enter(|| UdpSocket::bind((to, 9_000)).unwrap())
            .unwrap();
        server.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        socket.connect((to, 9_000)).unwrap();
        socket.send(b"who").unwrap();
        let (_, peer) = server.recv_from(&mut [0; 8]).unwrap();
        assert_eq!(peer.ip(), cluster.nodes[0].spec.addresses[family]);
        server.connect(peer).unwrap();
        drop(socket);
        server.send(b"late").unwrap();
        assert_eq!(
            server.recv(&mut [0; 8]).unwrap_err().kind(),
            ErrorKind::ConnectionRefused,
            "{to}"
        );
    }
}

#[test]
fn listed_prefixes_see_the_pod_itself() {
    let listed = vec![
        "192.168.77.0/24".parse().unwrap(),
        "fd00:77::/64".parse().unwrap(),
    ];
    let cluster = Cluster::new(&Setup {
        listed,
        ..Setup::default()
    });
    cluster
        .outside
        .ip(&["route", "add", "10.42.1.0/24", "via", "192.168.77.11"])
        .unwrap();
    cluster
        .outside
        .ip(&["-6", "route", "add", "fd00:42:1::/64", "via", "fd00:77::11"])
        .unwrap();
    let pod = cluster.pod(0, 0);
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let (_, peer, _) = call(&pod.netns, to).unwrap();
        assert_eq!(peer.ip(), pod.addresses[family]);
        let (name, peer, _) = call(&cluster.outside, pod.addresses[family]).unwrap();
        assert_eq!((name.as_str(), peer.ip()), (pod.name.as_str(), to));
    }
}

#[test]
fn whoever_reaches_a_pod_by_its_address_is_answered_from_there() {
    let cluster = Cluster::new(&Setup::default());
    cluster
        .outside
        .ip(&["route", "add", "10.42.1.0/24", "via", "192.168.77.11"])
        .unwrap();
    cluster
        .outside
        .ip(&["-6", "route", "add", "fd00:42:1::/64", "via", "fd00:77::11"])
        .unwrap();
    let pod = cluster.pod(0, 0);
    for address in pod.addresses {
        let (name, _, mut stream) = call(&cluster.outside, address).unwrap();
        assert_eq!(name, pod.name);
        assert_eq!(
            ask(&datagrams(&cluster.outside, 0, address)).unwrap().0,
            pod.name
        );
        // The pod has a masqueraded flow between the same ports.
        let client = datagrams_at(&cluster.outside, 5_000, (address, 6_000).into());
        let server = pod
            .netns
            .enter(|| UdpSocket::bind((address, 6_000)))
            .unwrap()
            .unwrap();
        let outside = client.local_addr().unwrap();
        server
            .set_read_timeout(client.read_timeout().unwrap())
            .unwrap();
        server
            .send_to(b"first", outside)
            .and_then(|_| client.send(b"?"))
            .unwrap();
        server
            .send_to(b"!", server.recv_from(&mut [0]).unwrap().1)
            .and_then(|_| client.recv(&mut [0]))
            .unwrap();
        forget_flows(cluster.nodes[0].pin_dir()).unwrap();
        stream.write_all(b"ping").unwrap();
        stream.read_exact(&mut [0; 4]).unwrap();
    }
}

#[test]
fn masqueraded_flows_outlive_the_daemon() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let (_, peer, mut stream) = call(&cluster.pod(0, 0).netns, OUTSIDE).unwrap();
    let socket = datagrams(&cluster.pod(0, 0).netns, 0, OUTSIDE_V6);
    let (_, udp_peer) = ask(&socket).unwrap();
    node.kill();
    call(&cluster.pod(0, 0).netns, OUTSIDE_V6).unwrap();
    node.revive().unwrap();
    stream.write_all(b"ping").unwrap();
    stream.read_exact(&mut [0; 4]).unwrap();
    assert_eq!(ask(&socket).unwrap().1, udp_peer);
    assert_eq!(peer.ip(), node.spec.addresses[0]);
}

#[test]
fn a_port_is_kept_if_it_is_free_and_else_stays_in_its_class() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    for to in OUTSIDES {
        for (own, class) in [
            (123, 1..=511),
            (801, 600..=1_023),
            (5_060, 1_024..=u16::MAX),
            (65_000, 1_024..=u16::MAX),
        ] {
            let [(first, _open), (second, _)] = [0, 1].map(|pod| {
                let from = &cluster.pod(0, pod).netns;
                let (_, by_tcp, stream) =
                    call_from(from, own, SocketAddr::new(to, POD_PORT)).unwrap();
                (
                    [
                        by_tcp.port(),
                        ask(&datagrams(from, own, to)).unwrap().1.port(),
                    ],
                    stream,
                )
            });
            assert_eq!(first, [own; 2]);
            assert!(
                second
                    .iter()
                    .all(|port| *port != own && class.contains(port)),
                "{second:?} for {own}"
            );
        }
    }
}

#[test]
fn a_connection_that_has_lost_its_entry_is_picked_up() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    for to in OUTSIDES {
        let (_, _, mut stream) = call(&cluster.pod(0, 0).netns, to).unwrap();
        assert_ne!(forget_flows(cluster.nodes[0].pin_dir()).unwrap(), 0);
        there_and_back(&mut stream, 100_000);
    }
}

#[test]
fn a_protocol_without_ports_has_one_client_for_each_peer_and_the_host_comes_first() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    for (own, to) in node.spec.addresses.iter().zip(OUTSIDES) {
        for protocol in [libc::IPPROTO_GRE, libc::IPPROTO_ESP] {
            let [peer, first, second, host] = [
                &cluster.outside,
                &node.pods[0].netns,
                &node.pods[1].netns,
                &node.netns,
            ]
            .map(|netns| raw_socket(netns, to, protocol));
            let exchange = |client: &UdpSocket, len| {
                let payload = vec![7; len];
                let mut buffer = [0; 4_096];
                for (sender, receiver, from, to) in
                    [(client, &peer, *own, to), (&peer, client, to, *own)]
                {
                    sender.send_to(&payload, (to, 0)).unwrap();
                    let (len, seen) = receiver.recv_from(&mut buffer).unwrap();
                    assert!(
                        seen.ip() == from && buffer[..len].ends_with(&payload),
                        "{protocol} from {seen}"
                    );
                }
            };
            let assert_refused = |client: &UdpSocket| {
                client.connect((to, 0)).unwrap();
                assert_dropped(node, Metric::DropNatPorts, client);
            };
            exchange(&first, 32);
            exchange(&first, 3_000);
            assert_refused(&second);
            exchange(&host, 32);
            assert_refused(&first);
        }
    }
}

fn raw_socket(netns: &Netns, like: IpAddr, protocol: i32) -> UdpSocket {
    let family = Domain::for_address((like, 0).into());
    let socket = netns
        .enter(|| Socket::new(family, libc::SOCK_RAW.into(), Some(protocol.into())))
        .unwrap()
        .unwrap();
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    socket.into()
}
