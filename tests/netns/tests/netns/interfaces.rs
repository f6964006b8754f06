//! A node with two external interfaces, and clients and servers behind each.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_cni::{Uplink, Uplinks};
use skep_netmodel::{Backend, Protocol};
use skep_netns::{
    Cluster, INTERFACE, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call, call_at,
    connect_tun, datagrams, datagrams_at, node_port, service, there_and_back,
};
use skep_testkit::Netns;

const PORT: u16 = 30_080;
const SECOND: &str = "second";
/// Addresses of the node on its second interface, and of the host behind it.
const OWN: [&str; 2] = ["192.168.78.11", "fd00:78::11"];
const BEYOND: [&str; 2] = ["192.168.78.1", "fd00:78::1"];
/// Flags of `ip` for the families.
const FAMILIES: [&str; 2] = ["-4", "-6"];
const WITHIN: Duration = Duration::from_secs(60);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A cluster whose first node gets a second interface.
struct TwoInterfaces {
    cluster: Cluster,
    uplinks: Uplinks,
    _server: Server,
    beyond: Netns,
}

impl TwoInterfaces {
    /// Without the second interface.
    fn new() -> Self {
        let cluster = Cluster::new(&Setup::default());
        let beyond = Netns::create(&format!("{}-beyond", cluster.outside.name())).unwrap();
        let names = vec![INTERFACE.to_owned(), SECOND.to_owned()];
        let path = cluster.nodes[0].netns.path();
        let uplinks = cluster
            .block_on(Uplinks::watch(Some(&path), names))
            .unwrap();
        assert_eq!(uplinks.subscribe().borrow().len(), 1);
        let server = Server::start_dual(&beyond, "beyond", POD_PORT);
        Self {
            cluster,
            uplinks,
            _server: server,
            beyond,
        }
    }

    fn connect_second(&self) {
        let node = &self.cluster.nodes[0].netns;
        node.ip(&[
            "link",
            "add",
            SECOND,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            self.beyond.name(),
        ])
        .unwrap();
        self.configure_second();
    }

    fn configure_second(&self) {
        let node = &self.cluster.nodes[0].netns;
        for (netns, device, addresses) in [(&**node, SECOND, OWN), (&self.beyond, "eth0", BEYOND)] {
            netns
                .ip(&[
                    "addr",
                    "add",
                    &format!("{}/24", addresses[0]),
                    "dev",
                    device,
                ])
                .unwrap();
            netns
                .ip(&[
                    "addr",
                    "add",
                    &format!("{}/64", addresses[1]),
                    "dev",
                    device,
                    "nodad",
                ])
                .unwrap();
            netns.ip(&["link", "set", device, "up"]).unwrap();
        }
        self.take_up(|interfaces| interfaces.len() == 2 && interfaces[1].addresses == OWN.map(ip));
        // The node is the gateway to the network of the first interface.
        for (family, [to, via]) in [["192.168.77.0/24", OWN[0]], ["fd00:77::/64", OWN[1]]]
            .into_iter()
            .enumerate()
        {
            self.beyond
                .ip(&[FAMILIES[family], "route", "add", to, "via", via])
                .unwrap();
        }
    }

    /// Waits for a state of the interfaces, and serves them.
    fn take_up(&self, mut is_so: impl FnMut(&[Uplink]) -> bool) {
        let mut seen = self.uplinks.subscribe();
        let wait = async {
            let interfaces =
                tokio::time::timeout(WITHIN, seen.wait_for(|interfaces| is_so(interfaces))).await;
            interfaces.expect("the change is seen").unwrap().clone()
        };
        let interfaces = self.cluster.block_on(wait);
        self.cluster.nodes[0].serve_interfaces(&interfaces).unwrap();
    }

    fn serve(&self, backend: impl Fn(usize) -> Backend) {
        let mut changes = Vec::new();
        for family in 0..2 {
            for (name, protocol) in [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)] {
                changes.push(service(
                    name,
                    protocol,
                    &[node_port(PORT)],
                    &[backend(family)],
                ));
            }
        }
        self.cluster.nodes[0]
            .datapath()
            .apply_services(&changes)
            .unwrap();
    }
}

/// Node ports work at every address of both interfaces, for clients behind either, with backends on
/// this node and another.
#[test]
fn callers_behind_every_interface_are_served_at_every_address() {
    let interfaces = TwoInterfaces::new();
    interfaces.connect_second();
    callers_are_served(&interfaces);
}

/// As WireGuard's and Tailscale's. The node's own traffic must survive the added header too.
#[test]
fn an_interface_without_ethernet_is_served_like_any_other() {
    let interfaces = TwoInterfaces::new();
    let node = &interfaces.cluster.nodes[0];
    connect_tun([(&node.netns, SECOND), (&interfaces.beyond, "eth0")]);
    interfaces.configure_second();
    let missing = || {
        let found = node
            .netns
            .enter(|| node.datapath().inspect().verify_programs().unwrap())
            .unwrap();
        found
            .into_iter()
            .filter(|one| one.key.ends_with(SECOND))
            .map(|one| one.desired)
            .collect::<Vec<_>>()
    };
    assert_eq!(missing(), [""; 0]);
    // The repair must put the program back at the start of its chain.
    let index = interfaces.uplinks.subscribe().borrow()[1].index;
    node.netns
        .enter(|| skep_netns::detach(node.pin_dir(), &format!("l3_egress_{index}")))
        .unwrap()
        .unwrap();
    assert_eq!(missing(), ["l3_egress"]);
    interfaces.take_up(|_| true);
    node.kill();
    node.revive().unwrap();
    interfaces.take_up(|_| true);
    for beyond in BEYOND {
        there_and_back(&mut call(&node.netns, ip(beyond)).unwrap().2, 100_000);
    }
    callers_are_served(&interfaces);
    pods_are_masqueraded(&interfaces);
    node.netns.ip(&["link", "del", SECOND]).unwrap();
    interfaces.beyond.ip(&["link", "del", "eth0"]).unwrap();
}

fn callers_are_served(interfaces: &TwoInterfaces) {
    let cluster = &interfaces.cluster;
    for to in 0..2 {
        interfaces.serve(|family| backend(cluster.pod(to, 0).addresses[family], POD_PORT));
        for family in 0..2 {
            let first = cluster.nodes[0].spec.addresses[family];
            let callers = [
                (&cluster.outside, [OUTSIDE, OUTSIDE_V6][family], vec![first]),
                (
                    &interfaces.beyond,
                    ip(BEYOND[family]),
                    vec![ip(OWN[family]), first],
                ),
            ];
            for (caller, address, places) in callers {
                for place in places.into_iter().map(|own| SocketAddr::new(own, PORT)) {
                    // A backend on this node sees the client's address; one on another node sees
                    // the address in the Node object.
                    let seen = if to == 0 { address } else { first };
                    let (name, peer, mut stream) = call_at(caller, place).unwrap();
                    assert_eq!(
                        (name.as_str(), peer.ip()),
                        (cluster.pod(to, 0).name.as_str(), seen),
                        "{place}"
                    );
                    there_and_back(&mut stream, 100_000);
                    let (name, peer) = ask(&datagrams_at(caller, 0, place)).unwrap();
                    assert_eq!(
                        (name.as_str(), peer.ip()),
                        (cluster.pod(to, 0).name.as_str(), seen),
                        "{place}"
                    );
                }
            }
        }
    }
}

/// Sends from a client behind a router of the second interface. `route` adds the node's routes to
/// that router, and `gateway` is what the interface then has for IPv6.
fn a_client_is_answered_by_its_interface(gateway: Option<&str>, route: impl Fn(&Netns, usize)) {
    const FAR: [&str; 2] = ["203.0.113.7", "2001:db8:7::7"];
    let interfaces = TwoInterfaces::new();
    interfaces.connect_second();
    let cluster = &interfaces.cluster;
    let node = &interfaces.cluster.nodes[0];
    let _server = Server::start_dual(&node.netns, "node", 9_000);
    for (family, flag) in FAMILIES.into_iter().enumerate() {
        let far = FAR[family];
        let own = OWN[family];
        let (len, options): (_, &[&str]) = [("32", &[][..]), ("128", &["nodad"])][family];
        interfaces
            .beyond
            .ip(&[
                &["addr", "add", &format!("{far}/{len}"), "dev", "lo"],
                options,
            ]
            .concat())
            .unwrap();
        interfaces
            .beyond
            .ip(&[
                flag,
                "route",
                "add",
                &format!("{own}/{len}"),
                "dev",
                "eth0",
                "src",
                far,
            ])
            .unwrap();
        let outside = [OUTSIDE, OUTSIDE_V6][family].to_string();
        node.netns
            .ip(&[
                flag, "route", "add", "default", "via", &outside, "metric", "100",
            ])
            .unwrap();
        route(&node.netns, family);
    }
    interfaces.take_up(|all| all[1].gateway_v6.map(IpAddr::from) == gateway.map(ip));
    let pods = |node: usize| {
        move |family: usize| backend(cluster.pod(node, 0).addresses[family], POD_PORT)
    };
    let places: [(&str, &dyn Fn(usize) -> Backend); 3] = [
        ("node1-pod1", &pods(0)),
        ("node2-pod1", &pods(1)),
        ("node", &|family| {
            backend(node.spec.addresses[family], 9_000)
        }),
    ];
    for (name, backend) in places {
        interfaces.serve(backend);
        for own in OWN.map(|own| SocketAddr::new(ip(own), PORT)) {
            let (answer, _, mut stream) = call_at(&interfaces.beyond, own).unwrap();
            assert_eq!(answer, name, "{own}");
            there_and_back(&mut stream, 100_000);
            assert_eq!(
                ask(&datagrams_at(&interfaces.beyond, 0, own)).unwrap().0,
                name,
                "{own}"
            );
        }
    }
}

/// A rule by source address sends packets of the second interface's address by that interface, as
/// is usual on hosts with several interfaces.
#[test]
fn a_client_is_answered_by_its_interface_with_rules() {
    a_client_is_answered_by_its_interface(None, |node, family| {
        let flag = FAMILIES[family];
        let router = BEYOND[family];
        node.ip(&[
            flag, "route", "add", "default", "via", router, "dev", SECOND, "table", "100",
        ])
        .unwrap();
        node.ip(&[flag, "rule", "add", "from", OWN[family], "table", "100"])
            .unwrap();
    });
}

/// Each interface has a default route, and that of the other one has the lower metric.
#[test]
fn a_client_is_answered_by_its_interface_with_two_default_routes() {
    a_client_is_answered_by_its_interface(Some(BEYOND[1]), |node, family| {
        let flag = FAMILIES[family];
        let router = BEYOND[family];
        node.ip(&[
            flag, "route", "add", "default", "via", router, "dev", SECOND, "metric", "200",
        ])
        .unwrap();
    });
}

#[test]
fn pods_leave_the_cluster_under_the_address_of_their_interface() {
    let interfaces = TwoInterfaces::new();
    interfaces.connect_second();
    pods_are_masqueraded(&interfaces);
}

fn pods_are_masqueraded(interfaces: &TwoInterfaces) {
    let node = &interfaces.cluster.nodes[0];
    let pod = interfaces.cluster.pod(0, 0);
    for family in 0..2 {
        let ways = [
            ([OUTSIDE, OUTSIDE_V6][family], node.spec.addresses[family]),
            (ip(BEYOND[family]), ip(OWN[family])),
        ];
        for (to, own) in ways {
            let (_, peer, mut stream) = call(&pod.netns, to).unwrap();
            assert_eq!(peer.ip(), own, "{to}");
            there_and_back(&mut stream, 100_000);
            assert_eq!(
                ask(&datagrams(&pod.netns, 0, to)).unwrap().1.ip(),
                own,
                "{to}"
            );
        }
    }
}

/// A backend outside the cluster may only know the node's address on the link between them.
#[test]
fn a_backend_outside_of_the_cluster_sees_the_address_of_its_interface() {
    let interfaces = TwoInterfaces::new();
    interfaces.connect_second();
    interfaces.serve(|family| backend(ip(BEYOND[family]), POD_PORT));
    for (address, own) in interfaces.cluster.nodes[0].spec.addresses.iter().zip(OWN) {
        let place = SocketAddr::new(*address, PORT);
        let (name, peer, mut stream) = call_at(&interfaces.cluster.outside, place).unwrap();
        assert_eq!((name.as_str(), peer.ip()), ("beyond", ip(own)));
        there_and_back(&mut stream, 100_000);
    }
}

#[test]
fn addresses_and_interfaces_are_taken_up_as_they_come_and_go() {
    let interfaces = TwoInterfaces::new();
    let node = &interfaces.cluster.nodes[0];
    interfaces.serve(|family| backend(interfaces.cluster.pod(0, 0).addresses[family], POD_PORT));
    interfaces.connect_second();
    let mut streams = OWN.map(|own| {
        call_at(&interfaces.beyond, SocketAddr::new(ip(own), PORT))
            .unwrap()
            .2
    });

    for (more, len) in [("192.168.78.12", 24), ("fd00:78::12", 64)] {
        let nodad = if len == 24 { &[][..] } else { &["nodad"] };
        let text = format!("{more}/{len}");
        node.netns
            .ip(&[&["addr", "add", &text, "dev", SECOND], nodad].concat())
            .unwrap();
        interfaces.take_up(|interfaces| interfaces[1].addresses.contains(&ip(more)));
        call_at(&interfaces.beyond, SocketAddr::new(ip(more), PORT)).unwrap();
        node.netns
            .ip(&["addr", "del", &text, "dev", SECOND])
            .unwrap();
        interfaces.take_up(|interfaces| !interfaces[1].addresses.contains(&ip(more)));
        assert!(
            !node
                .datapath()
                .inspect()
                .node_addresses()
                .unwrap()
                .contains(&ip(more))
        );
    }

    let attached = || -> usize {
        let programs = node.datapath().inspect().programs().unwrap();
        programs
            .iter()
            .filter(|row| row.name.starts_with("host_"))
            .count()
    };
    assert_eq!(attached(), 4);
    node.netns.ip(&["link", "del", SECOND]).unwrap();
    interfaces.take_up(|interfaces| interfaces.len() == 1);
    assert_eq!(attached(), 2);
    // The new interface has another index. Connections continue.
    interfaces.connect_second();
    assert_eq!(attached(), 4);
    streams
        .iter_mut()
        .for_each(|stream| there_and_back(stream, 100_000));
}
