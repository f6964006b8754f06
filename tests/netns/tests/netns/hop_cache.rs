//! Packets between nodes take cached next hops, which follow the host's routes and neighbors
//! without the daemon (ADR 387).

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use skep_abi::{Metric, ROUTE_LEASE};
use skep_cni::Uplinks;
use skep_netmodel::{Protocol, RoutingMode, plan_mixed_routing, plan_routing};
use skep_netns::{
    Cluster, Crafted, INTERFACE, Member, POD_PORT, Setup, ask, backend, datagrams, datagrams_at,
    moved, node_port, service, write_element,
};
use skep_testkit::{Netns, wait_until};

use crate::mtu::{learns, unfragmented};

pub(crate) const WITHIN: Duration = Duration::from_secs(60);
/// Round trips in a row.
pub(crate) const BURST: u64 = 50;
/// Addresses that no host has, by family.
const GATEWAYS: [[&str; 2]; 2] = [
    ["192.168.77.201", "192.168.77.202"],
    ["fd00:77::201", "fd00:77::202"],
];

/// Runs a command, and returns its output.
pub(crate) fn run(netns: &Netns, line: &str) -> String {
    let mut words = line.split_whitespace();
    let mut command = netns.command(words.next().unwrap()).unwrap();
    let output = command.args(words).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn mac(netns: &Netns) -> String {
    let shown = run(netns, &format!("ip -brief link show {INTERFACE}"));
    shown.split_whitespace().nth(2).unwrap().to_owned()
}

pub(crate) fn burst(socket: &UdpSocket) {
    for _ in 0..BURST {
        ask(socket).unwrap();
    }
}

/// Waits until requests get replies, or until they get none.
pub(crate) fn wait_for_replies(socket: &UdpSocket, are_expected: bool) {
    let timeout = socket.read_timeout().unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    // Requests follow each other at once, so the hop would stay if use renewed it.
    let deadline = std::time::Instant::now() + WITHIN;
    while ask(socket).is_ok() != are_expected {
        assert!(
            std::time::Instant::now() < deadline,
            "replies: {}",
            !are_expected
        );
    }
    socket.set_read_timeout(timeout).unwrap();
}

/// Gives the first node a route to `to` over two gateways: the second node, and the host outside.
pub(crate) fn add_multipath_route(cluster: &Cluster, to: IpAddr) {
    let node = &cluster.nodes[0].netns;
    let hosts = [&*cluster.nodes[1].netns, &cluster.outside];
    let (family, gateways) = if to.is_ipv4() {
        ("ipv4", GATEWAYS[0])
    } else {
        ("ipv6", GATEWAYS[1])
    };
    let path = format!("/proc/sys/net/{family}/fib_multipath_hash_policy");
    node.enter(|| std::fs::write(path, "1")).unwrap().unwrap();

    for (gateway, host) in gateways.iter().zip(hosts) {
        let neighbor = format!("{gateway} lladdr {} dev {INTERFACE}", mac(host));
        run(node, &format!("ip neigh replace {neighbor}"));
    }
    let [first, second] = gateways;
    let to = match to {
        // A route within the pod CIDR would count as custom routing.
        _ if to == cluster.pod(1, 0).addresses[0] => "10.42.2.0/24 proto 0xd5".to_owned(),
        _ if to == cluster.pod(1, 0).addresses[1] => "fd00:42:2::/64 proto 0xd5".to_owned(),
        _ => to.to_string(),
    };
    run(
        node,
        &format!("ip route replace {to} nexthop via {first} nexthop via {second}"),
    );
}

/// Asserts that each flow to the second node's pod takes one path, and that both are taken.
pub(crate) fn assert_flows_spread(cluster: &Cluster, to: IpAddr) {
    const FLOWS: u16 = 40;
    const PACKETS: u64 = 20;
    let rule = "udp dport { 8080, 8472 } counter drop";
    let chain = format!("chain c {{ type filter hook prerouting priority 0; {rule}; }}");
    run(
        &cluster.outside,
        &format!("nft table inet t {{ {chain}; }}"),
    );
    let outside = || {
        let rules = run(&cluster.outside, "nft list table inet t");
        let mut words = rules.split_whitespace().skip_while(|it| *it != "packets");
        words.nth(1).unwrap().parse::<u64>().unwrap()
    };
    let arrived = || [cluster.nodes[1].counter(Metric::RemoteDelivery), outside()];

    let mut flows = [0; 2];
    let mut sockets = Vec::new();
    let mut before = arrived();
    for port in 4_000..4_000 + FLOWS {
        let socket = datagrams(&cluster.pod(0, 0).netns, port, to);
        for _ in 0..PACKETS {
            socket.send(b"x").unwrap();
        }
        let mut after = before;
        wait_until("all packets", WITHIN, || {
            after = arrived();
            Ok(after[0] + after[1] >= before[0] + before[1] + PACKETS)
        })
        .unwrap();

        let by_path = [0, 1].map(|path| after[path] - before[path]);
        assert!(by_path.contains(&0), "a flow is split: {by_path:?}");
        flows[usize::from(by_path[0] == 0)] += 1;
        before = after;
        // A reply to a closed port would cause an ICMP error, which is also delivered.
        sockets.push(socket);
    }
    assert!(!flows.contains(&0), "{to}: {flows:?}");
    run(&cluster.outside, "nft delete table inet t");
}

/// A socket to the second node's pod, whose packets take a cached hop.
fn cached(cluster: &Cluster, family: usize) -> UdpSocket {
    let to = cluster.pod(1, 0).addresses[family];
    let socket = datagrams(&cluster.pod(0, 0).netns, 0, to);
    wait_for_hits(&cluster.nodes[0], &socket);
    socket
}

fn wait_for_hits(node: &Member, socket: &UdpSocket) {
    ask(socket).unwrap();
    // Each miss stores the hop, so the other packets were hits.
    wait_until("hits", WITHIN, || {
        let ((), misses) = moved(node, Metric::HopCached, || burst(socket));
        Ok((1..BURST / 2).contains(&misses))
    })
    .unwrap();
}

#[test]
fn a_cached_hop_follows_routes_and_neighbors_without_the_daemon() {
    let cluster = Cluster::new(&Setup::default());
    let sockets = [0, 1].map(|family| cached(&cluster, family));
    let node = &cluster.nodes[0];
    node.kill();

    for (family, socket) in sockets.iter().enumerate() {
        let pod = cluster.pod(1, 0).addresses[family];
        let peer = cluster.nodes[1].spec.addresses[family];
        let neighbor = format!("{peer} dev {INTERFACE} lladdr {}", mac(&cluster.outside));
        let flag = ["-4", "-6"][family];
        for (noun, add, what) in [
            ("route", "add", format!("blackhole {pod}")),
            ("rule", "add", format!("to {pod} blackhole")),
            ("neigh", "replace", neighbor),
        ] {
            burst(socket);
            run(&node.netns, &format!("ip {flag} {noun} {add} {what}"));
            wait_for_replies(socket, false);
            run(&node.netns, &format!("ip {flag} {noun} delete {what}"));
            wait_for_replies(socket, true);
        }
    }
}

#[test]
fn packets_for_the_pods_of_a_linked_cluster_take_a_cached_hop() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let linked = &cluster.nodes[1].spec.pod_cidrs;
    let spec = plan_mixed_routing([&node.spec], &node.spec.name, |_| false, &[], linked);
    node.datapath().sync_remotes(&spec.remotes).unwrap();

    for family in 0..2 {
        cached(&cluster, family);
    }
}

#[test]
fn a_stale_neighbor_is_probed_although_packets_take_its_cached_hop() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0].netns;
    for family in 0..2 {
        let socket = cached(&cluster, family);
        let neighbor = format!(
            "{} dev {INTERFACE}",
            cluster.nodes[1].spec.addresses[family]
        );
        run(node, &format!("ip neigh change {neighbor} nud stale"));
        wait_until("the kernel's use of the neighbor", WITHIN, || {
            burst(&socket);
            Ok(!run(node, &format!("ip neigh show {neighbor}")).contains("STALE"))
        })
        .unwrap();
    }
}

#[test]
fn a_cached_hop_takes_no_packet_that_exceeds_its_route() {
    let cluster = Cluster::new(&Setup::default());
    let route = "10.42.2.0/24 via 192.168.77.12 proto 0xd5 mtu lock 1400";
    run(&cluster.nodes[0].netns, &format!("ip route change {route}"));
    let small = cached(&cluster, 0);
    let large = unfragmented(&cluster.pod(0, 0).netns, small.peer_addr().unwrap());

    let ((), refused) = moved(&cluster.nodes[0], Metric::PodToStack, || {
        ask(&small).unwrap();
        large.send(&[0; 1_440]).unwrap();
        ask(&small).unwrap();
    });
    assert_eq!(refused, 1);
    learns(&large, 1_440, 1_400);
}

/// On Linux 6.16 and 6.17, this needs `MULTIPATH_WITHOUT_SOURCE`.
#[test]
fn flows_spread_over_a_multipath_route() {
    let cluster = Cluster::new(&Setup::default());
    for to in cluster.pod(1, 0).addresses {
        add_multipath_route(&cluster, to);
        cluster.sync_interfaces().unwrap();
        assert_flows_spread(&cluster, to);
    }
}

#[test]
fn no_hop_is_shared_once_the_daemons_lease_has_ended() {
    let cluster = Cluster::new(&Setup::default());
    let to = cluster.pod(1, 0).addresses[1];
    cached(&cluster, 1);
    let long_ago_ns = 1_u64;
    write_element(
        cluster.nodes[0].pin_dir(),
        &ROUTE_LEASE,
        &0_u32,
        &long_ago_ns,
    )
    .unwrap();

    add_multipath_route(&cluster, to);
    assert_flows_spread(&cluster, to);
}

#[test]
fn routes_and_rules_that_tell_flows_apart_are_noticed() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0].netns;
    let uplinks = cluster
        .block_on(Uplinks::watch(Some(&node.path()), Vec::new()))
        .unwrap();
    let uniform = uplinks.uniform_routing();
    let [[a, b], [c, d]] = GATEWAYS;

    assert!(*uniform.borrow());
    for (noun, what) in [
        ("route", format!("default nexthop via {a} nexthop via {b}")),
        (
            "route",
            format!("fd00:9::/64 nexthop via {c} nexthop via {d}"),
        ),
        ("route", format!("192.0.2.0/24 tos 0x10 via {a}")),
        ("rule", "dport 2049 table 9".to_owned()),
    ] {
        for (verb, is_uniform) in [("add", false), ("delete", true)] {
            let command = format!("ip {noun} {verb} {what}");
            run(node, &command);
            wait_until(&command, WITHIN, || Ok(*uniform.borrow() == is_uniform)).unwrap();
        }
    }
}

#[test]
fn packets_from_outside_to_a_backend_take_cached_hops() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(1, 0).addresses[0];
    let frontends = [node_port(30_053)];
    let dns = service("dns", Protocol::Udp, &frontends, &[backend(pod, POD_PORT)]);
    node.datapath().apply_services(&[dns]).unwrap();
    let socket = datagrams_at(&cluster.outside, 0, (node.spec.addresses[0], 30_053).into());
    wait_for_hits(node, &socket);

    node.kill();
    run(&node.netns, &format!("ip route add blackhole {pod}"));
    wait_for_replies(&socket, false);
}

#[test]
fn a_cached_destination_follows_each_change_of_the_prefixes_at_once() {
    let cluster = Cluster::new(&Setup {
        routing: RoutingMode::Vxlan,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let specs = cluster.nodes.iter().map(|node| &node.spec);
    let remotes = plan_routing(specs, &node.spec.name, RoutingMode::Vxlan, &[]).remotes;
    let kernel = node.datapath().inspect();
    let packet = Crafted::from_pod(
        cluster.pod(0, 0),
        9,
        (cluster.pod(1, 0).addresses[0], 9),
        "",
    );
    let is_tunneled = || moved(node, Metric::PodToTunnel, || packet.run(&kernel)).1 == 1;

    // Many of these changes are within the timer tick of the packet before.
    let toggle = || {
        for _ in 0..100 {
            node.datapath().sync_remotes(&[]).unwrap();
            assert!(!is_tunneled());
            node.datapath().sync_remotes(&remotes).unwrap();
            assert!(is_tunneled());
        }
    };
    node.netns.enter(toggle).unwrap();
}
