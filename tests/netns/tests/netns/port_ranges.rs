//! A port of a Service's range reaches the same port of a backend.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use skep_abi::Metric;
use skep_bpf::reconnect_udp_sockets;
use skep_netmodel::{
    Algorithm, Change, Frontend, FrontendAddress, PortRange, Protocol, Scope, ServiceSpec,
};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call_at, cluster_ip,
    datagrams_at, service,
};
use skep_testkit::Netns;

use crate::per_packet::vip;

const RANGE: PortRange = PortRange {
    first: 10_000,
    last: 19_999,
};
/// The ports of the pods' servers. The first and the last are outside the range.
const PORTS: [u16; 5] = [9_999, 10_000, 12_345, 19_999, 20_000];
const BALANCER: [&str; 2] = ["203.0.113.10", "2001:db8:9::10"];
/// A backend on each node, by node and number. The client is pod 0 of node 0.
pub(crate) const PODS: [(usize, usize); 2] = [(0, 1), (1, 0)];

pub(crate) fn balancer(family: usize) -> IpAddr {
    BALANCER[family].parse().unwrap()
}

/// Each server's name is its node and its port.
pub(crate) fn stage() -> (Cluster, Vec<Server>) {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    for (address, via) in BALANCER.into_iter().zip(&cluster.nodes[0].spec.addresses) {
        cluster
            .outside
            .ip(&["route", "replace", address, "via", &via.to_string()])
            .unwrap();
        // As with a default route, the node must refuse closed ports, or their packets would loop.
        let router = if via.is_ipv4() { OUTSIDE } else { OUTSIDE_V6 };
        cluster.nodes[0]
            .netns
            .ip(&["route", "replace", address, "via", &router.to_string()])
            .unwrap();
    }
    let start = |(node, pod): (usize, usize)| {
        PORTS.map(|port| {
            Server::start_dual(
                &cluster.pod(node, pod).netns,
                &format!("{node}:{port}"),
                port,
            )
        })
    };
    let servers = PODS.into_iter().flat_map(start).collect();
    (cluster, servers)
}

pub(crate) fn serve(cluster: &Cluster, pods: &[(usize, usize)], with: impl Fn(&mut ServiceSpec)) {
    let mut changes = Vec::new();
    for family in 0..2 {
        let outside = Frontend {
            address: FrontendAddress::Balancer(balancer(family)),
            port: 80,
            scope: Scope::External,
        };
        let frontends = [cluster_ip(vip(family, 80).ip(), 80), outside];
        let backends = Vec::from_iter(
            pods.iter()
                .map(|it| backend(cluster.pod(it.0, it.1).addresses[family], POD_PORT)),
        );
        for (name, protocol) in [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)] {
            let Change::Set(mut spec) = service(name, protocol, &frontends, &backends) else {
                panic!("not set")
            };
            Arc::make_mut(&mut spec).options.port_range = Some(RANGE);
            with(Arc::make_mut(&mut spec));
            changes.push(Change::Set(spec));
        }
    }
    for node in &cluster.nodes {
        node.datapath().apply_services(&changes).unwrap();
    }
}

/// Runs a check for sockets of a pod and the host, and for packets of a pod and from outside.
pub(crate) fn on_each_path(cluster: &Cluster, check: impl Fn(&Netns, IpAddr)) {
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    for family in 0..2 {
        let internal = vip(family, 80).ip();
        node.inside(|| [pod, &node.netns].map(|client| check(client, internal)));
        check(pod, internal);
        check(&cluster.outside, balancer(family));
    }
}

/// The servers that answer by TCP and by UDP.
pub(crate) fn names(client: &Netns, ip: IpAddr, port: u16) -> [String; 2] {
    // A reused port would continue an earlier flow, with its backend.
    static NEXT_PORT: AtomicU16 = AtomicU16::new(21_000);
    let own_port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let to = SocketAddr::new(ip, port);
    let (name, _, stream) = call_at(client, to).unwrap();
    let socket = datagrams_at(client, own_port, to);
    assert_eq!(
        [stream.peer_addr().unwrap(), socket.peer_addr().unwrap()],
        [to; 2]
    );
    [name, ask(&socket).unwrap().0]
}

fn assert_refused(client: &Netns, ip: IpAddr, port: u16) {
    assert_eq!(
        call_at(client, (ip, port).into()).unwrap_err().kind(),
        ErrorKind::ConnectionRefused,
        "{ip} {port}"
    );
}

#[test]
fn exactly_the_ports_of_the_range_are_forwarded() {
    let (cluster, _servers) = stage();
    let entries = || {
        cluster.nodes[0]
            .datapath()
            .inspect()
            .entries("PORT_RANGES")
            .unwrap()
            .unwrap()
            .len()
    };
    for ((node, pod), dsr) in [(PODS[0], false), (PODS[1], false), (PODS[1], true)] {
        serve(&cluster, &[(node, pod)], |spec| {
            (spec.options.dsr, spec.options.algorithm) = (dsr, Algorithm::Maglev);
        });
        on_each_path(&cluster, |client, ip| {
            assert_eq!(
                names(client, ip, 80),
                [cluster.pod(node, pod).name.as_str(); 2]
            );
            for port in PORTS {
                match RANGE.contains(port) {
                    true => assert_eq!(
                        names(client, ip, port),
                        [format!("{node}:{port}").as_str(); 2]
                    ),
                    false => assert_refused(client, ip, port),
                }
            }
        });
        assert_eq!(cluster.nodes[0].counter(Metric::DsrForward) > 0, dsr);
    }
    assert_eq!(entries(), 8 * 10, "ten for each address and protocol");
    cluster.nodes[0].kill();
    cluster.nodes[0].revive().unwrap();
    serve(&cluster, &PODS[..1], |spec| {
        spec.options.port_range = Some(PortRange::ALL);
    });
    assert_eq!(entries(), 8);
    on_each_path(&cluster, |client, ip| {
        assert_eq!(names(client, ip, 20_000), ["0:20000"; 2]);
    });
    serve(&cluster, &PODS[..1], |spec| spec.options.port_range = None);
    assert_eq!(entries(), 0);
    on_each_path(&cluster, |client, ip| assert_refused(client, ip, 12_345));
}

#[test]
fn flows_keep_their_backend_and_affinity_spans_the_range() {
    let (cluster, _servers) = stage();
    serve(&cluster, &PODS, |_| {});
    on_each_path(&cluster, |client, ip| {
        let socket = client
            .enter(|| std::net::UdpSocket::bind("[::]:0"))
            .unwrap()
            .unwrap();
        let mut answers = BTreeSet::new();
        socket
            .set_read_timeout(Some(std::time::Duration::from_secs(10)))
            .unwrap();
        for port in [10_000, 19_999].repeat(16) {
            let mut answer = [0; 128];
            socket.send_to(b"who", (ip, port)).unwrap();
            let (_, from) = socket.recv_from(&mut answer).unwrap();
            assert_eq!((from.ip().to_canonical(), from.port()), (ip, port));
            answers.insert(answer);
        }
        assert_eq!(answers.len(), 2, "{ip}");
    });
    for sticky in [(60, Algorithm::Random), (0, Algorithm::SourceHash)] {
        serve(&cluster, &PODS, |spec| {
            (spec.affinity_timeout_s, spec.options.algorithm) = sticky;
        });
        on_each_path(&cluster, |client, ip| {
            let nodes = names(client, ip, 80).map(|name| u8::from(name == cluster.pod(1, 0).name));
            for port in [10_000, 12_345, 19_999] {
                assert_eq!(
                    names(client, ip, port),
                    nodes.map(|node| format!("{node}:{port}")),
                    "{sticky:?} {ip}"
                );
            }
        });
    }
}

#[test]
fn connections_leave_a_removed_backend() {
    let (cluster, _servers) = stage();
    let node = &cluster.nodes[0];
    let outside = SocketAddr::new(balancer(0), 12_345);
    serve(&cluster, &PODS[..1], |spec| spec.options.reset = true);
    let open = |client: &Netns, to| (call_at(client, to).unwrap(), datagrams_at(client, 0, to));
    let clients = [
        node.inside(|| open(&node.netns, vip(0, 12_345))),
        open(&cluster.outside, outside),
    ];
    let answers = || clients.each_ref().map(|(_, socket)| ask(socket).unwrap().0);
    assert_eq!(answers(), ["0:12345"; 2]);
    serve(&cluster, &PODS[1..], |spec| spec.options.reset = true);
    let kernel = node.datapath().inspect();
    let gone = node.datapath().take_removed_backends();
    assert_eq!(kernel.end_stale_flows(&gone).unwrap(), 1);
    assert_eq!(
        node.netns
            .enter(|| kernel.destroy_stale_sockets(&gone).unwrap())
            .unwrap(),
        1
    );
    reconnect_udp_sockets(
        &node
            .netns
            .enter(|| kernel.stale_udp_sockets(&gone).unwrap())
            .unwrap(),
    )
    .unwrap();
    assert_eq!(answers(), ["1:12345"; 2]);
}

#[test]
fn a_peer_reaches_a_backend_that_has_sent_first() {
    let (cluster, _servers) = stage();
    serve(&cluster, &PODS[..1], |_| {});
    let media = cluster
        .pod(0, 1)
        .netns
        .enter(|| std::net::UdpSocket::bind("0.0.0.0:15000"))
        .unwrap()
        .unwrap();
    let peer = datagrams_at(&cluster.outside, 4_000, (balancer(0), 15_000).into());
    media
        .set_read_timeout(peer.read_timeout().unwrap())
        .unwrap();
    media.send_to(b"early", (OUTSIDE, 4_000)).unwrap();
    peer.send(b"hello").unwrap();
    let (_, from) = media.recv_from(&mut [0; 8]).unwrap();
    assert!(from.ip() == OUTSIDE && from.port() != 4_000, "{from}");
    media.send_to(b"ok", from).unwrap();
    assert_eq!(peer.recv(&mut [0; 8]).unwrap(), 2);
}

#[test]
fn a_range_takes_no_port_of_a_node() {
    let (cluster, _servers) = stage();
    let own = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let _host = Server::start_dual(&own.netns, "host", 12_345);
    serve(&cluster, &PODS[..1], |spec| {
        spec.frontends[1].address =
            FrontendAddress::Balancer(own.spec.addresses[usize::from(spec.name.v6)]);
        spec.options.port_range = Some(PortRange::ALL);
    });
    for &ip in &own.spec.addresses {
        assert_eq!(
            names(&cluster.outside, ip, 80),
            [cluster.pod(0, 1).name.as_str(); 2]
        );
        assert_eq!(names(&cluster.outside, ip, 12_345), ["host"; 2]);
        assert_eq!(
            other.inside(|| names(&other.netns, ip, 12_345)),
            ["host"; 2]
        );
    }
}
