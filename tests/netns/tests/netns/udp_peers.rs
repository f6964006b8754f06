//! Sockets that are not one flow, or not in a pod's own network namespace (ADR 298).

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use skep_netmodel::Protocol;
use skep_netns::{
    Cluster, POD_PORT, Server, Setup, World, ask_udp, backend, call_at, cluster_ip, service,
    udp_socket,
};
use skep_testkit::{Cgroup, Netns};

fn vip(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, number), 80)
}

#[test]
fn each_peer_of_a_socket_keeps_its_backend_and_its_address() {
    let world = World::new(3);
    let change = |number| {
        service(
            &format!("s{number}"),
            Protocol::Udp,
            &[cluster_ip(*vip(number).ip(), 80)],
            &world.backends()[1..],
        )
    };
    world
        .datapath()
        .apply_services(&[1, 2, 3].map(change))
        .unwrap();
    let direct = |pod: usize| SocketAddrV4::new(world.pods[pod].address, POD_PORT);
    for from in [&world.pods[0].netns, &world.node] {
        let socket = udp_socket(from);
        let mut answers = BTreeMap::new();
        for to in [vip(1), vip(2), direct(1), vip(3), direct(2)].repeat(20) {
            let answer = ask_udp(&socket, to).unwrap();
            assert_eq!(answer.2, to.into());
            assert_eq!(*answers.entry(to).or_insert_with(|| answer.clone()), answer);
        }
        assert_eq!(
            answers[&vip(1)].1.port(),
            socket.local_addr().unwrap().port()
        );
        // Direct flows keep their port if they are first.
        let socket = udp_socket(from);
        let seen = [direct(1), direct(2), vip(1), direct(1), direct(2)]
            .map(|to| ask_udp(&socket, to).unwrap());
        assert_eq!(seen[..2], seen[3..]);
    }
}

#[test]
fn another_network_namespace_is_translated_only_if_it_is_outside_the_pods() {
    let mut cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let name = format!("{}-inner", cluster.outside.name());
    let inner = Netns::create(&name).unwrap();
    let elsewhere = Cgroup::create(&name).unwrap();
    inner
        .ip(&["address", "add", &vip(1).ip().to_string(), "dev", "lo"])
        .unwrap();
    let _servers =
        [("own", 80), ("backend", 81)].map(|(name, port)| Server::start(&inner, name, port));
    let node = &mut cluster.nodes[0];
    let change = service(
        "web",
        Protocol::Tcp,
        &[cluster_ip(*vip(1).ip(), 80)],
        &[backend(*vip(1).ip(), 81)],
    );
    node.datapath().apply_services(&[change]).unwrap();
    assert_eq!(
        node.inside(|| call_at(&inner, vip(1).into())).unwrap().0,
        "own"
    );
    node.kill();
    node.revive_with(|options| options.pods_cgroup = elsewhere.path().into())
        .unwrap();
    assert_eq!(
        node.inside(|| call_at(&inner, vip(1).into())).unwrap().0,
        "backend"
    );
}
