//! Source ports of clients. A client may use one port for a Service and for its backend, because a
//! kernel chooses source ports separately for each destination.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call_from, datagrams_at,
    there_and_back,
};
use skep_testkit::Netns;

use crate::per_packet::{PORT, serve, vip};

/// Uses a Service and its backend from one port: at the same time and one after the other, each in
/// both orders. Takes four ports, from `port` on.
fn both_work(client: &Netns, service: SocketAddr, backend: SocketAddr, port: u16) {
    for (port, places) in [(port, [service, backend]), (port + 2, [backend, service])] {
        let connect = |port, to| {
            call_from(client, port, to)
                .unwrap_or_else(|error| panic!("{to} of {places:?}: {error}"))
                .2
        };
        let mut streams = places.map(|to| connect(port, to));
        streams
            .iter_mut()
            .for_each(|stream| there_and_back(stream, 10_000));
        for to in places {
            there_and_back(&mut connect(port + 1, to), 10_000);
        }
        let any: IpAddr = if service.is_ipv4() {
            [0; 4].into()
        } else {
            [0; 16].into()
        };
        let socket = client
            .enter(|| UdpSocket::bind((any, port)).unwrap())
            .unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        for to in [places, places].concat() {
            socket.send_to(b"who", to).unwrap();
            assert_eq!(socket.recv_from(&mut [0; 64]).unwrap().1, to, "{places:?}");
        }
    }
}

#[test]
fn a_pod_reaches_a_service_and_its_backend_from_one_port() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let client = cluster.pod(0, 0);
    for (number, target) in [cluster.pod(0, 1), cluster.pod(1, 0)]
        .into_iter()
        .enumerate()
    {
        serve(&cluster, |family| {
            vec![backend(target.addresses[family], POD_PORT)]
        });
        for (family, &address) in target.addresses.iter().enumerate() {
            let direct = SocketAddr::new(address, POD_PORT);
            both_work(
                &client.netns,
                vip(family, 80),
                direct,
                40_000 + 10 * number as u16,
            );
        }
    }
}

#[test]
fn a_host_outside_reaches_a_node_port_and_its_backend_from_one_port() {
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
    let target = cluster.pod(0, 0);
    serve(&cluster, |family| {
        vec![backend(target.addresses[family], POD_PORT)]
    });
    for family in 0..2 {
        let service = SocketAddr::new(cluster.nodes[0].spec.addresses[family], PORT);
        both_work(
            &cluster.outside,
            service,
            SocketAddr::new(target.addresses[family], POD_PORT),
            40_000,
        );
    }
}

#[test]
fn a_host_outside_reaches_a_node_port_and_its_host_network_backend_from_one_port() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let _server = Server::start_dual(&node.netns, "host", POD_PORT);
    serve(&cluster, |family| {
        vec![backend(node.spec.addresses[family], POD_PORT)]
    });
    for &own in &node.spec.addresses {
        both_work(
            &cluster.outside,
            SocketAddr::new(own, PORT),
            SocketAddr::new(own, POD_PORT),
            40_000,
        );
    }
}

#[test]
fn a_pod_of_another_node_reaches_a_node_port_and_its_backend_from_one_port() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        let target = cluster.pod(0, 0);
        serve(&cluster, |family| {
            vec![backend(target.addresses[family], POD_PORT)]
        });
        for family in 0..2 {
            let service = SocketAddr::new(node.spec.addresses[family], PORT);
            both_work(
                &cluster.pod(1, 0).netns,
                service,
                SocketAddr::new(target.addresses[family], POD_PORT),
                40_000,
            );
        }
    }
}

/// Host ports and `externalTrafficPolicy: Local` take this path.
#[test]
fn a_backend_that_sees_the_clients_address_sees_its_port() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let _server = Server::start_dual(&node.netns, "host", POD_PORT);
    for (port, target) in [
        (40_404, &cluster.pod(0, 0).addresses[..]),
        (40_405, &node.spec.addresses[..]),
    ] {
        serve(&cluster, |family| vec![backend(target[family], POD_PORT)]);
        for (family, client) in [OUTSIDE, OUTSIDE_V6].into_iter().enumerate() {
            let to = SocketAddr::new(node.spec.addresses[family], PORT);
            let client = SocketAddr::new(client, port);
            assert_eq!(call_from(&cluster.outside, port, to).unwrap().1, client);
            assert_eq!(
                ask(&datagrams_at(&cluster.outside, port, to)).unwrap().1,
                client
            );
        }
    }
}
