//! TCP connections that have lost their Service, their backend or their client (ADR 373).

use std::io::{ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::json;
use skep_bpf::CheckedOrphans;
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netns::{Cluster, Member, OUTSIDE, POD_PORT, Setup, backend, call_at, there_and_back};
use skep_testkit::wait_until;

use crate::per_packet::{PORT, serve, vip};
use crate::policy::set_policy;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Connections through the first node to the second pod of a node, in both families: from outside,
/// and from a pod with and without translation at the socket. Policies allow the pods of that node
/// only the backends' port, and so not the Service's.
fn connect(routing: RoutingMode, node: usize) -> (Cluster, Vec<TcpStream>) {
    let cluster = Cluster::new(&Setup {
        routing,
        pods: 2,
        ..Setup::default()
    });
    serve(&cluster, |family| {
        vec![backend(cluster.pod(node, 1).addresses[family], POD_PORT)]
    });
    let egress = [json!({"ports": [{"port": POD_PORT}]})];
    let policy = json!({"policyTypes": ["Ingress", "Egress"], "podSelector": {}, "ingress": [{}], "egress": egress});
    set_policy(&cluster.nodes[0], policy);

    let mut streams = Vec::new();
    for family in 0..2 {
        let node_port = SocketAddr::new(cluster.nodes[0].spec.addresses[family], PORT);
        streams.push(call_at(&cluster.outside, node_port).unwrap().2);
        let from_pod = || {
            call_at(&cluster.pod(0, 0).netns, vip(family, 80))
                .unwrap()
                .2
        };
        streams.push(from_pod());
        streams.push(cluster.nodes[0].inside(from_pod));
    }
    (cluster, streams)
}

fn check(node: &Member) -> CheckedOrphans {
    let check = || node.datapath().check_orphans(Duration::ZERO).unwrap();
    node.netns.enter(check).unwrap()
}

/// The pod neither sends nor receives any more, as if its node had lost power.
fn silence(cluster: &Cluster, node: usize) {
    let pod = &cluster.pod(node, 1).netns;
    pod.ip(&["address", "flush", "scope", "global"]).unwrap();
}

fn assert_reset(streams: impl IntoIterator<Item = TcpStream>) {
    for mut stream in streams {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{stream:?}");
    }
}

#[test]
fn connections_outlive_their_service_until_their_backend_is_silent() {
    for (routing, backend_node) in [(Native, 0), (Native, 1), (Vxlan, 1)] {
        let (cluster, mut streams) = connect(routing, backend_node);
        let node = &cluster.nodes[0];
        assert_eq!(check(node), CheckedOrphans::default());

        node.datapath().sync_services([]).unwrap();
        let mut probed = 0;
        let are_probed = || {
            let checked = check(node);
            assert_eq!(checked.reset, 0);
            probed += checked.probed;
            Ok(probed >= 5 * streams.len())
        };
        wait_until("five probes each", TIMEOUT, are_probed).unwrap();
        for stream in &mut streams {
            there_and_back(stream, 100_000);
        }

        silence(&cluster, backend_node);
        let are_gone = || {
            check(node);
            Ok(node.datapath().inspect().connections()?.is_empty())
        };
        wait_until("the entries to go", TIMEOUT, are_gone).unwrap();
        assert_reset(streams);
    }
}

#[test]
fn a_client_that_waits_after_its_fin_is_told() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(1, 1);
    let listener = pod.netns.enter(|| TcpListener::bind(("::", PORT)));
    let listener = listener.unwrap().unwrap();
    serve(&cluster, |family| {
        vec![backend(pod.addresses[family], PORT)]
    });

    let connect = || TcpStream::connect((node.spec.addresses[0], PORT)).unwrap();
    let client = cluster.outside.enter(connect).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let mut accepted = listener.accept().unwrap().0;
    assert_eq!(accepted.read(&mut [0]).unwrap(), 0);

    node.datapath().sync_services([]).unwrap();
    silence(&cluster, 1);
    wait_until("a reset", TIMEOUT, || Ok(check(node).reset > 0)).unwrap();
    assert_reset([client]);
}

#[test]
fn a_listed_backend_is_never_probed() {
    let (cluster, _streams) = connect(Native, 1);
    let node = &cluster.nodes[0];
    let orphan = SocketAddr::new(node.spec.addresses[0], PORT);
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
    });
    let _orphan = call_at(&cluster.outside, orphan).unwrap();
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 1).addresses[family], POD_PORT)]
    });

    // The older connections would be due first.
    let mut probed = 0;
    let is_probed = || {
        probed = check(node).probed;
        Ok(probed > 0)
    };
    wait_until("a probe", TIMEOUT, is_probed).unwrap();
    assert_eq!(probed, 1);
}

#[test]
fn idle_clients_are_told_when_their_backend_is_removed_from_the_node() {
    let (cluster, streams) = connect(Native, 0);
    let node = &cluster.nodes[0];
    silence(&cluster, 0);

    let reset = || node.datapath().reset_peers(&cluster.pod(0, 1).addresses);
    assert_eq!(node.netns.enter(reset).unwrap().unwrap(), streams.len());
    assert_reset(streams);
}

#[test]
fn a_server_is_told_when_its_client_is_removed_unless_that_has_closed() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let listen = || TcpListener::bind((OUTSIDE, PORT)).unwrap();
    let listener = cluster.outside.enter(listen).unwrap();
    let connect = || {
        let client = pod.netns.enter(|| TcpStream::connect((OUTSIDE, PORT)));
        (client.unwrap().unwrap(), listener.accept().unwrap().0)
    };
    let (_client, open) = connect();
    let (_, mut closed) = connect();
    assert_eq!(closed.read(&mut [0]).unwrap(), 0);

    let reset = || node.datapath().reset_peers(&pod.addresses);
    assert_eq!(node.netns.enter(reset).unwrap().unwrap(), 1);
    assert_reset([open]);
}
