//! A node forwards as Linux does: by its routes and rules, through any interface, and with a
//! router's errors (ADR 84).

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use skep_abi::Metric;
use skep_cni::Uplinks;
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netmodel::{Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call, call_at,
    connect_tun, datagrams, datagrams_at, moved, service, there_and_back,
};
use skep_testkit::{Netns, wait_until};

use crate::per_packet::{PORT, serve, vip};
use crate::policy::set_policy;

const OUTSIDES: [IpAddr; 2] = [OUTSIDE, OUTSIDE_V6];
const FAMILIES: [&str; 2] = ["-4", "-6"];

fn ip(netns: &Netns, command: &str) {
    netns
        .ip(&command.split_whitespace().collect::<Vec<_>>())
        .unwrap();
}

fn address(family: usize, subnet: u8, host: u8) -> IpAddr {
    [
        format!("192.168.{subnet}.{host}"),
        format!("fd00:{subnet}::{host}"),
    ][family]
        .parse()
        .unwrap()
}

fn add_addresses(netns: &Netns, device: &str, subnet: u8, host: u8) {
    ip(
        netns,
        &format!("address add {}/24 dev {device}", address(0, subnet, host)),
    );
    ip(
        netns,
        &format!(
            "address add {}/64 dev {device} nodad",
            address(1, subnet, host)
        ),
    );
    ip(netns, &format!("link set {device} up"));
}

/// Host 2 of subnet 88, behind a secondary interface of the first node. It has no other routes.
fn storage(cluster: &Cluster, kind: &str) -> (Server, Netns) {
    let node = &cluster.nodes[0].netns;
    let far = Netns::create(&format!("{}-{kind}", cluster.outside.name())).unwrap();
    match kind {
        "tun" => connect_tun([(node, "storage"), (&far, "eth0")]),
        "veth" => ip(
            node,
            &format!(
                "link add storage type veth peer name eth0 netns {}",
                far.name()
            ),
        ),
        "bridge" => {
            ip(node, "link add storage type bridge");
            ip(
                node,
                &format!(
                    "link add port up master storage type veth peer name eth0 netns {}",
                    far.name()
                ),
            );
        }
        _ => {
            ip(node, "link add storage link uplink type macvlan");
            ip(
                &cluster.switch,
                &format!(
                    "link add far up master br0 type veth peer name eth0 netns {}",
                    far.name()
                ),
            );
        }
    }
    // Without a link-local address, the node solicits no neighbour for a forwarded packet.
    ip(node, "address add fe80::1/64 dev storage nodad");
    add_addresses(node, "storage", 88, 1);
    add_addresses(&far, "eth0", 88, 2);
    cluster.sync_interfaces().unwrap();
    (Server::start_dual(&far, "storage", POD_PORT), far)
}

/// The server that answers a datagram with this TTL, or the ICMP error.
fn probe(from: &Netns, to: SocketAddr, hops: i32) -> Result<String, ErrorKind> {
    let socket = datagrams_at(from, 0, to);
    let set = if to.is_ipv4() {
        setsockopt(&socket, sockopt::Ipv4Ttl, &hops).and(setsockopt(
            &socket,
            sockopt::Ipv4RecvErr,
            &true,
        ))
    } else {
        setsockopt(&socket, sockopt::Ipv6Ttl, &hops).and(setsockopt(
            &socket,
            sockopt::Ipv6RecvErr,
            &true,
        ))
    };
    set.unwrap();
    let answer = || {
        ask(&socket)
            .map(|(name, _)| name)
            .map_err(|error| error.kind())
    };
    // Linux limits the rate of errors about routes, whatever `icmp_ratelimit` is.
    answer().or_else(|error| {
        if error == ErrorKind::WouldBlock {
            answer()
        } else {
            Err(error)
        }
    })
}

#[test]
fn pods_are_masqueraded_on_a_secondary_interface_which_has_no_node_ports() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    for kind in ["veth", "tun", "macvlan"] {
        let (_server, far) = storage(&cluster, kind);
        serve(&cluster, |family| {
            vec![backend(address(family, 88, 2), POD_PORT)]
        });
        for (family, primary) in node.spec.addresses.iter().enumerate() {
            let [own, to] = [1, 2].map(|host| address(family, 88, host));
            for (from, to) in [
                (&pod.netns, (to, POD_PORT)),
                (&cluster.outside, (*primary, PORT)),
            ] {
                let (_, peer, mut stream) = call_at(from, to.into())
                    .unwrap_or_else(|error| panic!("{kind} {to:?}: {error}"));
                assert_eq!(
                    [
                        peer.ip(),
                        ask(&datagrams_at(from, 0, to.into())).unwrap().1.ip()
                    ],
                    [own; 2]
                );
                there_and_back(&mut stream, 100_000);
            }
            ip(&far, &format!("route add default via {own}"));
            // The programs of a macvlan's parent see its frames first.
            for at in &[own, *primary][..if kind == "macvlan" { 1 } else { 2 }] {
                assert_eq!(
                    call_at(&far, (*at, PORT).into()).unwrap_err().kind(),
                    ErrorKind::ConnectionRefused
                );
            }
        }
        assert_eq!(
            node.netns
                .enter(|| node.datapath().inspect().verify_programs())
                .unwrap()
                .unwrap(),
            []
        );
        ip(&node.netns, "link delete storage");
    }
}

/// `tun` stands for the interface of a VPN.
#[test]
fn a_routed_cluster_ip_is_served_on_any_interface_but_only_with_the_setting() {
    for (is_on, routing) in [(true, Native), (true, Vxlan), (false, Native)] {
        let mut setup = Setup {
            routing,
            ..Setup::default()
        };
        if is_on {
            setup.tune = |options| options.routed_cluster_ips = true;
        }
        let cluster = Cluster::new(&setup);
        let node = &cluster.nodes[0];
        let (_server, far) = storage(&cluster, "tun");

        for (family, primary) in node.spec.addresses.iter().enumerate() {
            let frontend = vip(family, 80);
            let secondary = address(family, 88, 1);
            for (client, own, via) in [
                (&cluster.outside, OUTSIDES[family], *primary),
                (&far, address(family, 88, 2), secondary),
            ] {
                ip(client, &format!("route add {} via {via}", frontend.ip()));
                if is_on {
                    a_cluster_ip_answers(&cluster, family, client, [own, *primary]);
                    continue;
                }

                // The node has no route for the untranslated packet.
                serve(&cluster, |family| {
                    vec![backend(cluster.pod(0, 0).addresses[family], POD_PORT)]
                });
                probe(client, frontend, 64).unwrap_err();
                assert_eq!(node.counter(Metric::NodePortForward), 0);
            }
        }
        ip(&node.netns, "link delete storage");
        ip(&far, "link delete eth0");
    }
}

/// `seen` has the client's address for a backend on the first node, and for one on the second.
fn a_cluster_ip_answers(cluster: &Cluster, family: usize, client: &Netns, seen: [IpAddr; 2]) {
    let frontend = vip(family, 80);
    for (node, seen) in seen.into_iter().enumerate() {
        let pod = cluster.pod(node, 0);
        serve(cluster, |family| {
            vec![backend(pod.addresses[family], POD_PORT)]
        });

        let (name, peer, mut stream) = call_at(client, frontend).unwrap();
        assert_eq!((&name, peer.ip()), (&pod.name, seen));
        there_and_back(&mut stream, 100_000);
        let (name, peer) = ask(&datagrams_at(client, 0, frontend)).unwrap();
        assert_eq!((&name, peer.ip()), (&pod.name, seen));
    }

    let closed = SocketAddr::new(frontend.ip(), frontend.port() + 1);
    let refusal = call_at(client, closed).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_secondary_interface_keeps_its_netfilter_rules_and_policies_and_mtus_apply() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        routing: Vxlan,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let (_server, far) = storage(&cluster, "bridge");
    set_policy(node, serde_json::json!({"policyTypes": ["Ingress"]}));
    for (family, own) in node.spec.addresses.iter().enumerate() {
        let table = ["ip", "ip6"][family];
        let to = SocketAddr::new(address(family, 88, 2), POD_PORT);
        let rules = format!(
            "table {table} docker {{ chain pre {{ type nat hook prerouting priority dstnat; tcp dport 5000 dnat to {to}; }}; }}"
        );
        assert!(
            node.netns
                .command("nft")
                .unwrap()
                .arg(rules)
                .status()
                .unwrap()
                .success()
        );
        ip(
            &far,
            &format!("route add default via {}", address(family, 88, 1)),
        );
        for to in [to, SocketAddr::new(*own, 5_000)] {
            there_and_back(&mut call_at(pod, to).unwrap().2, 100_000);
        }
        // The first reply is too large for the pod, and teaches the server the path's MTU.
        let socket = datagrams_at(pod, 0, to);
        socket
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let is_echoed = || {
            socket
                .send(&[7; 1_440])
                .and_then(|_| socket.recv(&mut [0; 1_500]))
                .is_ok()
        };
        wait_until("a large reply", Duration::from_secs(20), || Ok(is_echoed())).unwrap();
    }
}

#[test]
fn the_source_follows_the_route_and_a_flow_keeps_it_while_the_node_has_it() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    add_addresses(&node.netns, "uplink", 99, 1);
    add_addresses(&cluster.outside, "uplink", 99, 2);
    cluster.sync_interfaces().unwrap();
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        let first = node.spec.addresses[family];
        let second = address(family, 99, 1);
        assert_eq!(call(pod, address(family, 99, 2)).unwrap().1.ip(), second);
        let [old, new] = [0; 2].map(|port| datagrams(pod, port, to));
        assert_eq!(ask(&old).unwrap().1.ip(), first);
        ip(
            &node.netns,
            &format!("route add {to} dev uplink src {second}"),
        );
        ip(
            &cluster.outside,
            &format!("route add {second} dev uplink src {to}"),
        );
        assert_eq!(
            [&old, &new].map(|socket| ask(socket).unwrap().1.ip()),
            [first, second]
        );
        ip(
            &node.netns,
            &format!("address delete {second}/{} dev uplink", [24, 64][family]),
        );
        cluster.sync_interfaces().unwrap();
        assert_eq!(ask(&new).unwrap().1.ip(), first);
    }
}

#[test]
fn rules_select_by_all_fields_of_the_packet_before_snat() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0].netns;
    let pod = cluster.pod(0, 0);
    let (_server, far) = storage(&cluster, "veth");
    for (family, to) in OUTSIDES.into_iter().enumerate() {
        ip(&far, &format!("address add {to} dev lo"));
        ip(
            &far,
            &format!("route add {} dev eth0 src {to}", address(family, 88, 1)),
        );
        ip(
            node,
            &format!("route add {to} via {} table 9", address(family, 88, 2)),
        );
        let socket = datagrams(&pod.netns, 4_000, to);
        let tos = if family == 0 {
            setsockopt(&socket, sockopt::Ipv4Tos, &0x10)
        } else {
            setsockopt(&socket, sockopt::Ipv6TClass, &0x10)
        };
        tos.unwrap();
        let from = format!("from {}", pod.addresses[family]);
        let iif = format!("iif {}", pod.attachment.host_ifname);
        for selector in [
            &from,
            &iif,
            "ipproto udp",
            "sport 4000",
            &format!("dport {POD_PORT}"),
            "tos 0x10",
        ] {
            for (verb, server) in [("add", "storage"), ("delete", "outside")] {
                ip(
                    node,
                    &format!("{} rule {verb} {selector} table 9", FAMILIES[family]),
                );
                assert_eq!(ask(&socket).unwrap().0, server, "{selector}");
            }
        }
    }
}

#[test]
fn routes_and_rules_apply_to_packets_for_pods() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        let client = cluster.pod(0, 0);
        let uplinks = cluster
            .block_on(Uplinks::watch(Some(&node.netns.path()), Vec::new()))
            .unwrap();
        let change = |command: String, is_custom: bool| {
            ip(&node.netns, &command);
            let mut seen = uplinks.custom_routing();
            let wait = async {
                tokio::time::timeout(
                    Duration::from_mins(1),
                    seen.wait_for(|now| *now == is_custom),
                )
                .await
                .is_ok()
            };
            assert!(cluster.block_on(wait), "{command}");
            node.datapath().set_custom_routing(is_custom).unwrap();
        };
        serve(&cluster, |family| {
            vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
        });
        for (family, flag) in FAMILIES.into_iter().enumerate() {
            let [local, remote] =
                [cluster.pod(0, 1), cluster.pod(1, 0)].map(|pod| pod.addresses[family]);
            let paths = [
                (&client.netns, (local, POD_PORT)),
                (&client.netns, (remote, POD_PORT)),
                (&cluster.outside, (node.spec.addresses[family], PORT)),
            ];
            let prohibited = [ErrorKind::HostUnreachable, ErrorKind::PermissionDenied][family];
            for (noun, what, denied) in [
                ("rule", format!("to {local} prohibit"), [true, false, false]),
                ("route", format!("prohibit {remote}"), [false, true, true]),
                (
                    "rule",
                    format!("from {} unreachable", OUTSIDES[family]),
                    [false, false, true],
                ),
            ] {
                change(format!("{flag} {noun} add {what}"), true);
                let errors = paths.map(|(from, to)| probe(from, to.into(), 64).err());
                let error = if what.contains("prohibit") {
                    prohibited
                } else {
                    ErrorKind::NetworkUnreachable
                };
                assert_eq!(
                    errors,
                    denied.map(|is| is.then_some(error)),
                    "{routing:?}: {what}"
                );
                change(format!("{flag} {noun} delete {what}"), false);
            }
        }
    }
}

#[test]
fn a_dead_neighbour_is_unreachable() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    for family in 0..2 {
        let to = (address(family, 77, 99), POD_PORT).into();
        assert_eq!(
            probe(&cluster.pod(0, 0).netns, to, 64),
            Err(ErrorKind::HostUnreachable),
            "{to}"
        );
    }
}

#[test]
fn each_node_answers_an_expired_ttl() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let pod = &cluster.pod(0, 0).netns;
        for (routers, server) in [(1, cluster.pod(0, 1)), (2, cluster.pod(1, 0))] {
            serve(&cluster, |family| {
                vec![backend(server.addresses[family], POD_PORT)]
            });
            for (family, own) in cluster.nodes[0].spec.addresses.iter().enumerate() {
                let direct = (server.addresses[family], POD_PORT).into();
                for (from, to) in [
                    (pod, direct),
                    (pod, vip(family, 80)),
                    (&cluster.outside, (*own, PORT).into()),
                ] {
                    for hops in 1..=routers {
                        assert_eq!(
                            probe(from, to, hops),
                            Err(ErrorKind::HostUnreachable),
                            "{routing:?} {to} {hops}"
                        );
                    }
                    assert_eq!(probe(from, to, routers + 1).as_ref(), Ok(&server.name));
                }
            }
        }
    }
}

#[test]
fn a_closed_port_of_an_external_address_is_refused_unless_the_host_has_the_address() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let _server = Server::start_dual(&node.netns, "host", POD_PORT);
    for (family, router) in OUTSIDES.into_iter().enumerate() {
        let at = address(family, 99, 1);
        ip(
            &cluster.outside,
            &format!("route add {at} via {}", node.spec.addresses[family]),
        );
        ip(&node.netns, &format!("route add default via {router}"));
        let frontend = Frontend {
            address: FrontendAddress::Balancer(at),
            port: 80,
            scope: Scope::External,
        };
        let backends = [backend(cluster.pod(0, 0).addresses[family], POD_PORT)];
        node.datapath()
            .apply_services(&[service("web", Protocol::Tcp, &[frontend], &backends)])
            .unwrap();
        let errors = || {
            [
                call(&cluster.outside, at).unwrap_err().kind(),
                probe(&cluster.outside, (at, 80).into(), 64).unwrap_err(),
            ]
        };
        assert_eq!(
            moved(node, Metric::Rejected, errors),
            ([ErrorKind::ConnectionRefused; 2], 2)
        );
        ip(&node.netns, &format!("address add {at} dev lo"));
        assert_eq!(call(&cluster.outside, at).unwrap().0, "host");
    }
}
