//! How many flows fit towards one backend, and when their ports are reused (ADR 374).

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, Shutdown, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_abi::{CONNTRACK, Metric};
use skep_bpf::Options;
use skep_netns::{
    Cluster, INTERFACE, OUTSIDE, POD_PORT, Setup, ask, backend, call_at, datagrams_at,
};
use skep_testkit::Netns;

use crate::per_packet::{PORT, serve, vip};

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

    // The ports are shared with the host, whose flows must still get their own replies.
    let backend = cluster.pod(1, 0).addresses[0];
    for port in 40_000..40_020 {
        let socket = datagrams_at(&cluster.nodes[0].netns, port, (backend, POD_PORT).into());
        ask(&socket).unwrap();
    }
    let ports = cluster.nodes[0].datapath().inspect().snat_ports().unwrap();
    assert_eq!((ports[0].used, ports[0].max), (51_000, 64_512));
}
