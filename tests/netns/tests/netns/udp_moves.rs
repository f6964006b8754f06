//! The flows of request and reply protocols leave a terminating backend without loss (ADR 377).

use std::net::SocketAddr;

use skep_bpf::reconnect_udp_sockets;
use skep_netmodel::{Change, Protocol};
use skep_netns::{
    Cluster, POD_PORT, Setup, ask, backend, cluster_ip, datagrams_at, node_port, service,
};
use skep_testkit::Netns;

use crate::per_packet::{PORT, vip};
use crate::sessions::{bind, sender, terminate};
use crate::xdp::wired;

type Pod = (usize, usize);

/// Serves UDP on the first node, with an active and a terminating backend.
fn serve(cluster: &Cluster, [active, terminating]: [Pod; 2], port: u16, moves_flows: bool) {
    let changes = [0, 1].map(|family| {
        let frontends = [cluster_ip(vip(family, 80).ip(), 80), node_port(PORT)];
        let backends = [active, terminating]
            .map(|(node, pod)| backend(cluster.pod(node, pod).addresses[family], port));
        let Change::Set(mut spec) = service("dns", Protocol::Udp, &frontends, &backends) else {
            panic!("a service is set")
        };
        let own = std::sync::Arc::make_mut(&mut spec);
        own.options.moves_flows = moves_flows;
        terminate(cluster, own, terminating);
        Change::Set(spec)
    });
    let datapath = cluster.nodes[0].datapath();
    datapath.apply_services(&changes).unwrap();
}

fn cluster() -> Cluster {
    Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    })
}

/// Moves a flow back and forth, each time with an unanswered request at the backend that it leaves.
fn assert_no_loss(cluster: &Cluster, client: &Netns, to: SocketAddr, mut pods: [Pod; 2]) {
    const SERVER_PORT: u16 = 5_353;
    let mut servers = pods.map(|(node, pod)| bind(&cluster.pod(node, pod).netns, SERVER_PORT));
    let socket = bind(client, 0);
    let mut pending = Vec::new();

    for _ in 0..6 {
        serve(cluster, pods, SERVER_PORT, true);
        // The first datagram moves the flow, and the second one finds it in place.
        for _ in 0..2 {
            socket.send_to(b"query", to).unwrap();
            pending.push((
                pods[0],
                servers[0].try_clone().unwrap(),
                sender(&servers[0]),
            ));
        }
        pods.reverse();
        servers.reverse();
    }

    for (pod, server, peer) in pending {
        server.send_to(b"answer", peer).unwrap();
        assert_eq!(sender(&socket), to, "from {pod:?}");
    }
}

#[test]
fn a_flow_that_moves_still_gets_the_replies_of_its_former_backend() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let pods = [(0, 1), (1, 0)];
    for family in 0..2 {
        let node_port = SocketAddr::new(node.spec.addresses[family], PORT);
        assert_no_loss(&cluster, &cluster.pod(0, 0).netns, vip(family, 80), pods);
        assert_no_loss(&cluster, &cluster.outside, node_port, pods);
        node.inside(|| assert_no_loss(&cluster, &node.netns, vip(family, 80), pods));
    }
}

#[test]
fn xdp_lets_a_flow_move() {
    let cluster = wired();
    for &address in &cluster.nodes[0].spec.addresses {
        let to = SocketAddr::new(address, PORT);
        assert_no_loss(&cluster, &cluster.outside, to, [(1, 0), (1, 1)]);
    }
}

#[test]
fn connected_sockets_move_only_if_their_service_asks_for_it() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let [old, new] = [(0, 1), (1, 0)];
    for (moves_flows, (expected_node, expected_pod)) in [(false, old), (true, new)] {
        serve(&cluster, [old, new], POD_PORT, moves_flows);
        let clients = [&node.netns, &cluster.pod(0, 0).netns];
        let sockets = clients.map(|client| node.inside(|| datagrams_at(client, 0, vip(0, 80))));
        let answers = || sockets.each_ref().map(|socket| ask(socket).unwrap().0);
        assert_eq!(answers(), [cluster.pod(old.0, old.1).name.as_str(); 2]);

        serve(&cluster, [new, old], POD_PORT, moves_flows);
        let datapath = node.datapath();
        let draining = datapath.take_draining_backends();
        let stale = || datapath.inspect().stale_udp_sockets(&draining).unwrap();
        reconnect_udp_sockets(&node.netns.enter(stale).unwrap()).unwrap();

        let expected = &cluster.pod(expected_node, expected_pod).name;
        assert_eq!(answers(), [expected.as_str(); 2]);
    }
}
