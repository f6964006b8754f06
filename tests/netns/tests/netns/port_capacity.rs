//! How many flows fit towards one backend, and when their ports are reused (ADR 374, 375).

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::json;
use skep_abi::{CONNTRACK, Metric};
use skep_bpf::Options;
use skep_cni::SNAT_ADDRESSES_DEFAULT;
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{
    Cluster, INTERFACE, OUTSIDE, POD_PORT, Server, Setup, ask, assert_dropped, backend, call_at,
    call_from, datagrams, datagrams_at, moved, there_and_back,
};
use skep_testkit::Netns;

use crate::per_packet::{PORT, serve, vip};
use crate::policy::set_policy;

/// The ports from which one address of a client sends.
const CLIENT_PORTS: std::ops::Range<u16> = 20_000..50_000;

/// Two nodes. The second has the only backend of the Services.
fn cluster(setup: &Setup) -> Cluster {
    let cluster = Cluster::new(setup);
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
    });
    cluster
}

/// The default table, in which no UDP flow expires during a test.
fn roomy(options: &mut Options) {
    options.sizes.connections = CONNTRACK.entries;
    options.timeouts = options
        .timeouts
        .with("udp", Duration::from_hours(1))
        .unwrap();
}

fn node_port(cluster: &Cluster, family: usize) -> SocketAddr {
    SocketAddr::new(cluster.nodes[0].spec.addresses[family], PORT)
}

/// Opens a connection, and closes it with both FINs. Returns the source that its server saw.
fn call_and_close(client: &Netns, to: SocketAddr) -> SocketAddr {
    let (_, source, mut stream) = call_at(client, to).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
    source
}

/// Opens UDP flows from outside to the first node's port, and checks that none is dropped. Returns
/// the source addresses that the backend has seen.
fn open_flows(cluster: &Cluster, count: usize) -> BTreeSet<IpAddr> {
    let to = node_port(cluster, 0);
    let hosts = (100..).take(count.div_ceil(CLIENT_PORTS.len()));
    let hosts: Vec<_> = hosts
        .map(|host| IpAddr::from([192, 168, 77, host]))
        .collect();
    for host in &hosts {
        let add = ["address", "add", &host.to_string(), "dev", INTERFACE];
        cluster.outside.ip(&add).unwrap();
    }

    let mut sources = BTreeSet::new();
    let clients = hosts
        .iter()
        .flat_map(|host| CLIENT_PORTS.map(|port| (*host, port)));
    let open = |(number, client)| {
        let socket = UdpSocket::bind(client).unwrap();
        socket.connect(to).unwrap();
        // Waiting for some answers keeps the queues of neighbors and of the server from filling.
        if number % 50 == 0 || number == count - 1 {
            socket
                .set_read_timeout(Some(Duration::from_secs(10)))
                .unwrap();
            let answer = ask(&socket).unwrap_or_else(|error| panic!("flow {number}: {error}"));
            sources.insert(answer.1.ip());
        } else {
            socket.send(&[]).unwrap();
        }
    };
    cluster
        .outside
        .enter(|| clients.take(count).enumerate().for_each(open))
        .unwrap();

    let losses = [
        Metric::DropNatPorts,
        Metric::DropTableFull,
        Metric::CtEvicted,
    ];
    assert_eq!(
        losses.map(|metric| cluster.nodes[0].counter(metric)),
        [0; 3]
    );
    sources
}

/// The first node shares its ports with the flows that it forwards, and must get its own replies.
fn the_host_reaches_the_backend(cluster: &Cluster) {
    let backend = SocketAddr::new(cluster.pod(1, 0).addresses[0], POD_PORT);
    for port in 40_000..40_500 {
        ask(&datagrams_at(&cluster.nodes[0].netns, port, backend)).unwrap();
    }
}

#[test]
fn a_closed_port_is_reused_only_without_a_free_one_and_that_is_counted() {
    const PORTS: usize = 400;
    let cluster = cluster(&Setup {
        ports: Some(10_000..=10_399),
        ..Setup::default()
    });
    let reused = || cluster.nodes[0].counter(Metric::NatPortReused);
    let pod = &cluster.pod(0, 0).netns;

    for (client, to) in [
        (&cluster.outside, node_port(&cluster, 0)),
        (&cluster.outside, node_port(&cluster, 1)),
        (pod, vip(0, 80)),
        (pod, (OUTSIDE, POD_PORT).into()),
    ] {
        let before = reused();
        let calls = |count| (0..count).map(|_| call_and_close(client, to));
        let sources: BTreeSet<_> = calls(PORTS * 3 / 4).collect();
        assert_eq!((sources.len(), reused()), (PORTS * 3 / 4, before), "{to}");

        calls(PORTS / 2).for_each(drop);
        assert!(reused() > before, "{to}");
    }
}

#[test]
fn the_host_leaves_the_port_of_a_closed_connection_alone() {
    let cluster = cluster(&Setup::default());
    let closed = call_and_close(&cluster.outside, node_port(&cluster, 0));

    let backend = SocketAddr::new(cluster.pod(1, 0).addresses[0], POD_PORT);
    let (_, source, _) = call_from(&cluster.nodes[0].netns, closed.port(), backend).unwrap();
    assert!(source.ip() == closed.ip() && source != closed, "{source}");
}

#[test]
fn a_half_full_table_remembers_the_ports_of_closed_connections() {
    let cluster = cluster(&Setup {
        ports: Some(10_000..=10_999),
        tune: |options| options.sizes.connections = 512,
        ..Setup::default()
    });
    let evicted = || cluster.nodes[0].counter(Metric::TimeWaitEvicted);
    let calls =
        |count| (0..count).map(|_| call_and_close(&cluster.outside, node_port(&cluster, 0)));

    let sources: BTreeSet<_> = calls(430).collect();
    assert_eq!((sources.len(), evicted()), (430, 0));
    calls(200).for_each(drop);
    assert!(evicted() > 0);
}

#[test]
fn one_address_forwards_more_than_50_000_flows_to_a_backend() {
    let cluster = cluster(&Setup {
        tune: roomy,
        ..Setup::default()
    });
    assert_eq!(open_flows(&cluster, 51_000).len(), 1);

    the_host_reaches_the_backend(&cluster);
    let ports = cluster.nodes[0].datapath().inspect().snat_ports().unwrap();
    assert_eq!((ports[0].used, ports[0].max), (51_000, 64_512));
}

#[test]
fn with_snat_addresses_200_000_flows_reach_one_backend() {
    let cluster = cluster(&Setup {
        snat_addresses: SNAT_ADDRESSES_DEFAULT,
        tune: roomy,
        ..Setup::default()
    });
    // The backend's node then tracks all flows too.
    let own = cluster.nodes[0].spec.addresses[0];
    let from_node = json!({"from": [{"ipBlock": {"cidr": format!("{own}/32")}}]});
    set_policy(&cluster.nodes[1], json!({"ingress": [from_node]}));

    let snat = (252..=255).map(|host| IpAddr::from([10, 42, 1, host]));
    assert_eq!(open_flows(&cluster, 200_000), snat.chain([own]).collect());
    let ports = cluster.nodes[0].datapath().inspect().snat_ports().unwrap();
    assert_eq!((ports[0].used, ports[0].max), (200_000, 5 * 64_512));
    assert_eq!(cluster.nodes[1].counter(Metric::DropTableFull), 0);
    the_host_reaches_the_backend(&cluster);
}

/// Each address has one port, so that all flows but the first get a SNAT address.
pub(crate) fn scarce() -> Setup {
    Setup {
        ports: Some(10_000..=10_000),
        snat_addresses: SNAT_ADDRESSES_DEFAULT,
        ..Setup::default()
    }
}

/// Opens a connection from the first node's own address, and one from a SNAT address. Sends data on
/// both, and returns them in this order.
pub(crate) fn overflow(cluster: &Cluster, to: SocketAddr) -> [TcpStream; 2] {
    let node = &cluster.nodes[0].spec;
    let [mut first, mut second] = [(); 2].map(|()| call_at(&cluster.outside, to).unwrap());
    assert!(node.addresses.contains(&first.1.ip()), "{}", first.1);
    let is_snat = node
        .snat_prefixes
        .iter()
        .any(|it| it.contains(&second.1.ip()));
    assert!(is_snat, "{}", second.1);

    there_and_back(&mut first.2, 200_000);
    there_and_back(&mut second.2, 200_000);
    [first.2, second.2]
}

#[test]
fn snat_addresses_reach_pods_and_nodes_in_each_routing_mode() {
    for routing in [Native, Vxlan] {
        let cluster = cluster(&Setup {
            routing,
            ..scarce()
        });
        let to_pod = [0, 1].map(|family| overflow(&cluster, node_port(&cluster, family)));

        let other = &cluster.nodes[1];
        let _server = Server::start_dual(&other.netns, "host", POD_PORT);
        serve(&cluster, |family| {
            vec![backend(other.spec.addresses[family], POD_PORT)]
        });
        let _to_host = [0, 1].map(|family| overflow(&cluster, node_port(&cluster, family)));

        // A new daemon keeps the connections, and the addresses.
        cluster.nodes[0].kill();
        cluster.nodes[0].revive().unwrap();
        for [_, mut stream] in to_pod {
            there_and_back(&mut stream, 1_000);
        }
        call_at(&cluster.outside, node_port(&cluster, 0)).unwrap();
    }
}

#[test]
fn a_backend_outside_the_cluster_gets_no_snat_address() {
    let cluster = Cluster::new(&scarce());
    serve(&cluster, |family| match family {
        0 => vec![backend(OUTSIDE, POD_PORT)],
        _ => Vec::new(),
    });
    let client = &cluster.nodes[1].netns;
    let [first, second] = [(); 2].map(|()| datagrams_at(client, 0, node_port(&cluster, 0)));
    ask(&first).unwrap();
    assert_dropped(&cluster.nodes[0], Metric::DropNatPorts, &second);
}

#[test]
fn policies_take_a_snat_address_for_its_node() {
    // The tunnel's endpoints are IPv4, but IPv6 connections must match the node's IPv6 address.
    let cluster = cluster(&Setup {
        routing: Vxlan,
        ..scarce()
    });
    let [entry, other] = &cluster.nodes[..] else {
        panic!("there are two nodes")
    };
    let allow = |cidrs: Vec<String>| {
        let peers: Vec<_> = cidrs
            .iter()
            .map(|cidr| json!({"ipBlock": {"cidr": cidr}}))
            .collect();
        set_policy(other, json!({"ingress": [{"from": peers}]}));
    };
    let allow_node = || {
        let addresses = entry.spec.addresses.iter();
        allow(
            addresses
                .map(|it| ipnet::IpNet::from(*it).to_string())
                .collect(),
        );
    };

    allow_node();
    let sockets = [0, 1].map(|family| {
        let sockets =
            [(); 2].map(|()| datagrams_at(&cluster.outside, 0, node_port(&cluster, family)));
        sockets.iter().for_each(|socket| drop(ask(socket).unwrap()));
        sockets
    });

    // A rule for the pod CIDR admits no client from outside.
    allow(
        entry
            .spec
            .pod_cidrs
            .iter()
            .map(ToString::to_string)
            .collect(),
    );
    for socket in sockets.iter().flatten() {
        assert_dropped(other, Metric::DropIngressPolicy, socket);
    }

    // TCP comes after the drops are counted: a delayed ACK or a retransmission would add to them.
    allow_node();
    let _streams = [0, 1].map(|family| overflow(&cluster, node_port(&cluster, family)));

    // A rule against all pods denies no client from outside.
    let deny = json!({"action": "Deny", "from": [{"namespaces": {}}]});
    set_policy(
        other,
        json!({"tier": "Admin", "priority": 0, "ingress": [deny]}),
    );
    for family in 0..2 {
        ask(&datagrams_at(
            &cluster.outside,
            0,
            node_port(&cluster, family),
        ))
        .unwrap();
    }
}

#[test]
fn a_snat_address_refuses_packets_without_a_connection() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            ..scarce()
        });
        let node = &cluster.nodes[0];
        // Slow neighbor discovery would repeat a SYN, and both would be counted.
        for address in cluster.pod(0, 0).addresses {
            ask(&datagrams(&cluster.pod(1, 0).netns, 0, address)).unwrap();
        }

        for prefix in &node.spec.snat_prefixes {
            let to = SocketAddr::new(prefix.broadcast(), 10_000);
            let call = || call_at(&cluster.pod(1, 0).netns, to).unwrap_err().kind();
            assert_eq!(
                moved(node, Metric::Rejected, call),
                (ErrorKind::ConnectionRefused, 1)
            );
        }
    }
}
