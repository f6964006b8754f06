//! The service proxy beside the rules of kube-proxy. Those lead to pod 1, and Skep's to others.

mod observer;

use std::collections::HashSet;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use skep_abi::{INHERITED, Inherited, PROTO_TCP, PROTO_UDP};
use skep_bpf::{
    Datapath, Error, ExplainContext, Explainer, Explanation, InterfaceSpec, Moving, Options, Phase,
    ProgramRow, Question, ServicePath, disable_kube_proxy_rules, has_kube_proxy_rules, now_ns,
};
use skep_netmodel::{Backend, BackendState, Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{
    CLIENT, NODE, POD_PORT, World, ask, ask_udp, call_at, cluster_ip, datagrams_at, node_port,
    read_elements, service, there_and_back, udp_socket, write_element,
};
use skep_testkit::Netns;

const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 10), 80);
const NODE_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(NODE), 30_080);

fn nft(netns: &Netns, rules: &str) {
    assert!(
        netns
            .command("nft")
            .unwrap()
            .arg(rules)
            .status()
            .unwrap()
            .success()
    );
}

fn start_kube_proxy(world: &World) {
    let rules = format!(
        "table ip kube-proxy {{
            chain endpoint {{ meta l4proto {{ tcp, udp }} dnat to {}:{POD_PORT}; }}
            chain services {{ th dport {{ 80, 30080 }} goto endpoint; }}
            chain nat-prerouting {{ type nat hook prerouting priority dstnat; jump services; }}
        }}",
        world.pods[1].address
    );
    nft(&world.node, &rules);
}

fn restart(world: &mut World) {
    world.datapath = None;
    let options = Options {
        foreign_pods: true,
        starts_detached: true,
        nat_ports: 20_000..=20_007,
        ..world.options()
    };
    world.datapath = Some(
        world
            .node
            .enter(|| Datapath::open(&options))
            .unwrap()
            .unwrap(),
    );
    let pods: Vec<_> = world.pods.iter().map(|pod| pod.address.into()).collect();
    on_node(world, |datapath, _| {
        datapath.set_node_addresses(&[NODE.into()])?;
        datapath.sync_foreign_pods(&pods)?;
        datapath.sync_interfaces(&[interface("uplink", NODE)])
    });
}

fn interface(name: &str, address: Ipv4Addr) -> InterfaceSpec {
    let ifindex = nix::net::if_::if_nametoindex(name).unwrap();
    let addresses = vec![address.into()];
    InterfaceSpec {
        ifindex,
        addresses,
        gateway_v6: None,
        is_secondary: address != NODE,
        has_containers: false,
    }
}

fn observing() -> World {
    let mut world = World::new(3);
    world.datapath = None;
    let pins = world.pin_dir();
    world
        .node
        .enter(|| skep_bpf::detach_all(pins))
        .unwrap()
        .unwrap();
    restart(&mut world);
    start_kube_proxy(&world);
    set_backends(
        &world,
        &[
            Backend {
                state: BackendState::Terminating,
                ..world.backends()[1]
            },
            world.backends()[2],
        ],
    );
    world
}

/// The programs that the daemon of an observing node holds.
pub(crate) fn observer_programs() -> Vec<ProgramRow> {
    observing().datapath().unpinned_programs().unwrap()
}

fn set_backends(world: &World, backends: &[Backend]) {
    let frontends = [
        cluster_ip(*VIP.ip(), VIP.port()),
        node_port(NODE_PORT.port()),
    ];
    let both =
        [Protocol::Tcp, Protocol::Udp].map(|it| service(&it.to_string(), it, &frontends, backends));
    world.datapath().apply_services(&both).unwrap();
}

fn on_node<T: Send>(
    world: &World,
    call: impl FnOnce(&Datapath, &[PathBuf]) -> Result<T, Error> + Send,
) -> T {
    let datapath = world.datapath();
    let pods = world
        .pods
        .iter()
        .map(|pod| pod.netns.path())
        .collect::<Vec<_>>();
    world.node.enter(|| call(datapath, &pods)).unwrap().unwrap()
}

/// Opens flows from pod 0 and from outside to `server`. The result uses them again, and checks the
/// server of the UDP flows.
fn open(world: &World, server: &str) -> impl FnMut(&str) + use<> {
    let both = |from: &Netns, to| (call_at(from, to).unwrap(), datagrams_at(from, 0, to));
    let mut flows = [
        both(&world.pods[0].netns, VIP.into()),
        world.outside(|| both(&world.client, NODE_PORT)),
    ];
    assert_eq!(
        flows.each_ref().map(|((name, ..), _)| name.as_str()),
        [server; 2]
    );
    let unconnected = udp_socket(&world.pods[0].netns);
    let mut check = move |server: &str| {
        for ((.., stream), socket) in &mut flows {
            there_and_back(stream, 10_000);
            assert_eq!(ask(socket).unwrap().0, server, "{socket:?}");
        }
        assert_eq!(ask_udp(&unconnected, VIP).unwrap().0, server);
    };
    check(server);
    check
}

#[test]
fn flows_survive_the_takeover_and_the_way_back() {
    let mut world = observing();
    let mut inherited = open(&world, "pod1");
    assert!(world.datapath().inspect().programs().unwrap().is_empty());

    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    assert!(on_node(&world, |_, _| has_kube_proxy_rules(true)));
    assert!(!on_node(&world, |_, _| disable_kube_proxy_rules()
        .and_then(|()| has_kube_proxy_rules(true))));
    on_node(&world, Datapath::prune_inherited);
    let mut own = open(&world, "pod2");
    inherited("pod1");
    set_backends(&world, &world.backends()[2..]);
    on_node(&world, Datapath::prune_inherited);
    inherited("pod2");
    drop(inherited);
    let socket = datagrams_at(&world.pods[0].netns, 0, VIP.into());

    start_kube_proxy(&world);
    world.datapath().drain().unwrap();
    restart(&mut world);
    assert_eq!(world.datapath().phase(), Phase::Draining);
    let mut returned = open(&world, "pod1");
    own("pod2");
    assert_eq!(
        on_node(&world, Datapath::dependent_flows),
        5,
        "two UDP sockets, and three flows from outside"
    );

    on_node(&world, Datapath::detach);
    returned("pod1");
    assert_eq!(ask(&socket).unwrap().0, "pod1");
    assert!(world.datapath().inspect().programs().unwrap().is_empty());
}

#[test]
fn inherited_udp_flows_expire_without_a_daemon_unless_they_are_used() {
    const SECOND_NS: u64 = 1_000_000_000;
    let world = observing();
    let outside = world.outside(|| datagrams_at(&world.client, 0, NODE_PORT));
    let unconnected = udp_socket(&world.pods[0].netns);
    let servers = || {
        [
            ask(&outside).unwrap().0,
            ask_udp(&unconnected, VIP).unwrap().0,
        ]
    };
    assert_eq!(servers(), ["pod1"; 2]);
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    on_node(&world, |_, _| disable_kube_proxy_rules());

    let flows = || {
        let mut flows = read_elements::<INHERITED>(world.pin_dir()).unwrap();
        flows.retain(|(key, _)| key.proto == PROTO_UDP);
        flows
    };
    let expiring_after = |time_ns| {
        let expiries = flows().into_iter().map(|(_, flow)| flow.expires_ns);
        expiries.filter(|it| *it > time_ns).count()
    };
    let expire_at = |expires_ns| {
        for (key, flow) in flows() {
            let flow = Inherited { expires_ns, ..flow };
            write_element(world.pin_dir(), &INHERITED, &key, &flow).unwrap();
        }
    };
    // The pod's flow has a key with its address, and one with its namespace.
    assert_eq!(expiring_after(now_ns()), 3);

    expire_at(1);
    on_node(&world, Datapath::prune_inherited);
    assert_eq!(expiring_after(now_ns()), 3, "the daemon renews flows");

    let soon_ns = now_ns() + 28 * SECOND_NS;
    expire_at(soon_ns);
    assert_eq!(servers(), ["pod1"; 2]);
    assert_eq!(expiring_after(soon_ns), 2, "packets renew flows");

    expire_at(0);
    assert_eq!(servers(), ["pod1"; 2], "entries of Skep 0.3 do not expire");

    expire_at(1);
    assert_eq!(servers(), ["pod2"; 2]);
}

#[test]
fn programs_stand_aside_only_for_a_kube_proxy_and_after_the_claim() {
    const HEALTHZ_PORT: u16 = 10_256;
    let mut world = observing();
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    let server = |world: &World| call_at(&world.pods[0].netns, VIP.into()).unwrap().0;
    let claim = |world: &World, duration, has_kube_proxy| {
        let renewed = world
            .datapath()
            .renew_claim(duration, HEALTHZ_PORT, has_kube_proxy);
        renewed.unwrap();
    };

    claim(&world, Duration::ZERO, false);
    let mut own = open(&world, "pod2");
    claim(&world, Duration::from_hours(1), true);
    assert_eq!(server(&world), "pod2");

    claim(&world, Duration::ZERO, true);
    world.datapath = None;
    // The programs' clock is some milliseconds behind.
    assert!((0..10_000).any(|_| server(&world) == "pod1"));
    let mut returned = open(&world, "pod1");
    own("pod2");

    restart(&mut world);
    assert_eq!(world.datapath().phase(), Phase::Draining);
    let socket = {
        claim(&world, Duration::from_hours(1), false);
        on_node(&world, |datapath, pods| {
            datapath.serve(pods, &HashSet::new())
        });
        datagrams_at(&world.pods[0].netns, 0, VIP.into())
    };
    assert_eq!(ask(&socket).unwrap().0, "pod2");

    let pins = world.pin_dir().to_owned();
    let pods = [world.pods[0].netns.path()];
    let detach = |world: &World| world.node.enter(|| skep_bpf::detach_proxy(&pins, &pods));
    assert!(matches!(detach(&world).unwrap(), Err(Error::Busy { .. })));
    world.datapath = None;
    detach(&world).unwrap().unwrap();
    assert_eq!(ask(&socket).unwrap().0, "pod1");
    returned("pod1");
}

#[test]
fn only_kube_proxys_chains_of_iptables_legacy_are_emptied() {
    // Chains are sorted by name, so jumps cross the emptied ones in both directions.
    const RULES: &str = "\
*filter
:AFTER-IT - [0:0]
:KUBE-EXTERNAL-SERVICES - [0:0]
:KUBE-SERVICES - [0:0]
:ZONE - [0:0]
[1:10] -A FORWARD -j KUBE-SERVICES
[2:20] -A FORWARD -j ZONE
[3:30] -A KUBE-EXTERNAL-SERVICES -p udp -m udp --dport 30080 -j DROP
[4:40] -A KUBE-SERVICES -p tcp -m comment --comment none -j DROP
[5:50] -A KUBE-SERVICES -p udp -j DROP
[6:60] -A ZONE -p tcp
[7:70] -A ZONE -g AFTER-IT
COMMIT
*nat
:KUBE-SERVICES - [0:0]
:KUBE-SVC-WEB - [0:0]
[8:80] -A PREROUTING -j KUBE-SERVICES
[9:90] -A KUBE-SERVICES -p tcp -j KUBE-SVC-WEB
[10:100] -A KUBE-SVC-WEB -p tcp -j REDIRECT --to-ports 8080
COMMIT
";
    let world = World::new(0);
    for (v4, tool) in [(true, "iptables-legacy"), (false, "ip6tables-legacy")] {
        let command = |verb| world.node.command(&format!("{tool}-{verb}")).unwrap();
        let has_rules = || on_node(&world, |_, _| has_kube_proxy_rules(v4));
        assert!(!has_rules());
        let mut restore = command("restore");
        restore.arg("--counters").stdin(Stdio::piped());
        let mut restore = restore.spawn().unwrap();
        let input = restore.stdin.take();
        input.unwrap().write_all(RULES.as_bytes()).unwrap();
        assert!(restore.wait().unwrap().success());
        assert!(has_rules());

        on_node(&world, |_, _| disable_kube_proxy_rules());
        assert!(!has_rules());
        let saved = command("save").arg("--counters").output().unwrap().stdout;
        let saved = String::from_utf8(saved).unwrap();
        let rules = |text: &str| -> HashSet<String> {
            let rules = text.lines().filter(|line| line.starts_with('['));
            rules.map(str::to_owned).collect()
        };
        let mut expected = rules(RULES);
        expected.retain(|rule| !rule.contains("-A KUBE-SERVICES") && !rule.contains("-A KUBE-EXT"));
        assert_eq!(rules(&saved), expected);
    }
}

#[test]
fn a_server_that_is_bound_to_a_cluster_ip_of_the_node_gets_its_port() {
    let world = observing();
    let per_packet = HashSet::from([world.pods[1].address.into()]);
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &per_packet)?;
        disable_kube_proxy_rules()
    });
    assert_local_server_gets_its_port(&world);
}

#[test]
fn such_a_server_also_gets_its_port_in_the_own_pod_network() {
    let world = World::new(3);
    set_backends(&world, &[world.backends()[2]]);
    assert_local_server_gets_its_port(&world);
}

fn assert_local_server_gets_its_port(world: &World) {
    // With a wider scope, it would be the source of the node's packets to pods.
    let address = VIP.ip().to_string();
    world
        .node
        .ip(&["addr", "add", &address, "dev", "lo", "scope", "host"])
        .unwrap();
    let sync = |addresses: &[IpAddr]| on_node(world, |it, _| it.sync_local_servers(addresses));
    let assigned = [IpAddr::V4(*VIP.ip())];
    let clients = [&world.pods[0].netns, &world.pods[1].netns, &world.node];
    let by_tcp = || clients.map(|from| call_at(from, VIP.into()).unwrap().0);
    let by_udp = || clients.map(|from| ask_udp(&udp_socket(from), VIP).unwrap().0);

    let wildcard = world
        .node
        .enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, VIP.port())));
    sync(&assigned);
    assert_eq!(by_udp(), ["pod2"; 3]);
    drop(wildcard);

    let cache = world.node.enter(|| UdpSocket::bind(VIP)).unwrap().unwrap();
    cache
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    sync(&[]);
    assert_eq!(
        by_udp(),
        ["pod2"; 3],
        "any process can bind with IP_FREEBIND"
    );
    sync(&assigned);
    for from in clients {
        let socket = udp_socket(from);
        socket.send_to(b"query", VIP).unwrap();
        let (_, client) = cache.recv_from(&mut [0; 16]).unwrap();
        cache.send_to(b"answer", client).unwrap();
        assert_eq!(socket.recv_from(&mut [0; 16]).unwrap(), (6, VIP.into()));
    }
    assert_eq!(by_tcp(), ["pod2"; 3]);

    drop(cache);
    sync(&assigned);
    assert_eq!(by_udp(), ["pod2"; 3]);
}

#[test]
fn a_sidecar_sees_cluster_ips_and_reaches_their_backends() {
    let world = observing();
    let pod = &world.pods[0];
    let mut inherited = open(&world, "pod1");
    let meshed = HashSet::from([pod.address.into(), world.pods[2].address.into()]);
    on_node(&world, |datapath, pods| {
        datapath
            .serve(pods, &meshed)
            .and_then(|()| disable_kube_proxy_rules())
    });
    inherited("pod1");
    let mut own = open(&world, "pod2");
    let call = |from: &Netns| {
        call_at(from, VIP.into())
            .map(|(name, client, _)| (name, client.ip()))
            .unwrap()
    };
    assert_eq!(call(&pod.netns), ("pod2".to_owned(), pod.address.into()));
    assert_eq!(
        call(&world.pods[2].netns),
        ("pod2".to_owned(), NODE.into()),
        "a pod reaches itself"
    );
    own("pod2");

    let redirect = format!(
        "ip daddr {} tcp dport 80 dnat to {}:{POD_PORT}",
        VIP.ip(),
        pod.address
    );
    nft(
        &pod.netns,
        &format!(
            "table ip mesh {{ chain out {{ type nat hook output priority 0; {redirect}; }}; }}"
        ),
    );
    assert_eq!(call(&pod.netns).0, "pod0");
    on_node(&world, |datapath, pods| {
        datapath.sync_per_packet_pods(pods, &HashSet::new())
    });
    assert_eq!(call(&pod.netns).0, "pod2");
}

#[test]
fn explain_follows_the_socket_programs_for_a_sidecar_and_during_a_drain() {
    let world = observing();
    let pods = world.pods.iter();
    let around = ExplainContext {
        netns: pods
            .map(|it| (it.address.into(), it.netns.path()))
            .collect(),
        ..ExplainContext::default()
    };
    let explain = |pod: usize| {
        let question = Question {
            source: Some(world.pods[pod].address.into()),
            destination: (*VIP.ip()).into(),
            port: VIP.port(),
            proto: PROTO_TCP,
            has_socket: true,
        };
        on_node(&world, |datapath, _| {
            Explainer::open(&datapath.inspect(), &around)?.explain(&question)
        })
    };
    let translator = |answer: &Explanation| {
        let mut steps = answer.steps.iter();
        let found = steps.find(|step| step.decision.contains("its only backend"));
        found.map(|step| step.at.clone())
    };

    let meshed = HashSet::from([world.pods[0].address.into()]);
    on_node(&world, |datapath, pods| datapath.serve(pods, &meshed));
    for (pod, program) in [(0, "foreign_egress"), (1, "connect4")] {
        let answer = explain(pod);
        assert_eq!(translator(&answer).as_deref(), Some(program), "{answer:#?}");
        assert_eq!(answer.outcome.destination.ip(), world.pods[2].address);
    }

    world.datapath().drain().unwrap();
    let answer = explain(1);
    assert_eq!(translator(&answer), None);
    assert_eq!(answer.outcome.receiver, "kube-proxy");
    assert_eq!(call_at(&world.pods[0].netns, VIP.into()).unwrap().0, "pod1");
}

/// Without a frontend, nothing but its connection tells that a packet concerns Skep.
#[test]
fn a_connection_from_outside_outlives_the_address_of_its_service() {
    let world = observing();
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    let to = SocketAddr::new(NODE.into(), 8_088);
    let serve = |frontend| {
        let change = service("lb", Protocol::Tcp, &[frontend], &world.backends()[2..]);
        world.datapath().apply_services(&[change]).unwrap();
    };

    serve(Frontend {
        address: FrontendAddress::Balancer(to.ip()),
        port: to.port(),
        scope: Scope::External,
    });
    let (_, _, mut stream) = world.outside(|| call_at(&world.client, to)).unwrap();
    serve(node_port(30_088));
    world.outside(|| call_at(&world.client, to)).unwrap_err();
    there_and_back(&mut stream, 10_000);
}

#[test]
fn paths_that_worked_with_kube_proxy_are_tried_again() {
    let world = observing();
    let _flows = open(&world, "pod1");
    let paths = on_node(&world, |datapath, pods| {
        datapath.inspect().working_paths(pods)
    });
    let broken = || {
        let broken = on_node(&world, |datapath, _| {
            datapath.inspect().broken_paths(&paths)
        });
        broken
            .iter()
            .map(ServicePath::to_string)
            .collect::<Vec<_>>()
    };
    let of_pod = format!("{VIP}/TCP from pod {}", world.pods[0].address);
    let [tcp, udp] = ["TCP", "UDP"].map(|it| format!("{NODE_PORT}/{it} from {CLIENT} at uplink"));

    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())?;
        disable_kube_proxy_rules()
    });
    assert_eq!(broken(), [""; 0]);

    on_node(&world, |datapath, _| datapath.sync_interfaces(&[]));
    assert_eq!(broken(), [tcp.as_str(), &udp]);
    let closed = Backend {
        port: POD_PORT + 1,
        ..world.backends()[2]
    };
    set_backends(&world, &[closed]);
    assert_eq!(broken(), [of_pod.as_str(), &tcp, &udp]);

    // kube-proxy could not serve these either.
    set_backends(&world, &[]);
    assert_eq!(broken(), [""; 0]);
}

#[test]
fn open_connections_outlast_the_programs() {
    // Pod 0 has a sidecar, pod 1 stands for a backend on another node, and pod 2 is a local one.
    let world = observing();
    let tunnel = Ipv4Addr::new(10, 42, 1, 0);
    let address = tunnel.to_string();
    world
        .node
        .ip(&["address", "add", &address, "dev", "veth1"])
        .unwrap();
    let meshed = HashSet::from([world.pods[0].address.into()]);
    on_node(&world, |datapath, pods| {
        datapath.sync_foreign_pods(&[0, 2].map(|pod| world.pods[pod].address.into()))?;
        datapath.sync_interfaces(&[interface("uplink", NODE), interface("veth1", tunnel)])?;
        datapath.serve(pods, &meshed)
    });
    nft(
        &world.node,
        "add chain ip kube-proxy post { type nat hook postrouting priority srcnat; }
         add chain ip kube-proxy pass { type filter hook forward priority 0; }
         add rule ip kube-proxy pass ct state invalid drop;",
    );

    let connect = |pod: usize| {
        set_backends(&world, &world.backends()[pod..=pod]);
        let both = |from: &Netns, to| (call_at(from, to).unwrap().2, datagrams_at(from, 0, to));
        let flows = [
            world.outside(|| both(&world.client, NODE_PORT)),
            both(&world.pods[0].netns, VIP.into()),
        ];
        flows.map(|(stream, socket)| (stream, ask(&socket).unwrap(), socket))
    };
    let mut flows: Vec<_> = [1, 2].into_iter().flat_map(connect).collect();
    set_backends(&world, &world.backends()[1..]);
    let mut check = || {
        for (stream, answer, socket) in &mut flows {
            there_and_back(stream, 1_000_000);
            assert_eq!(ask(socket).unwrap(), *answer, "the same backend and source");
        }
    };
    let hand_back = |moving| {
        on_node(&world, |datapath, pods| {
            datapath.inspect().hand_back_connections(moving)?;
            datapath.dependent_flows(pods)
        })
    };

    check();
    world.datapath().drain().unwrap();
    assert!(
        hand_back(Moving::Safe) <= 3,
        "only TCP connections that pass netfilter may wait"
    );
    check();
    assert_eq!(hand_back(Moving::All), 0);
    check();
    on_node(&world, Datapath::detach);
    check();
}

#[test]
fn both_proxies_share_the_snat_ports_of_a_tunnel() {
    // Pod 1 stands for a backend on another node.
    let world = observing();
    let tunnel = Ipv4Addr::new(10, 42, 1, 0);
    world
        .node
        .ip(&["address", "add", &tunnel.to_string(), "dev", "veth1"])
        .unwrap();
    set_backends(&world, &world.backends()[1..2]);
    on_node(&world, |datapath, _| datapath.sync_foreign_pods(&[]));
    on_node(&world, |datapath, _| {
        datapath.sync_interfaces(&[interface("uplink", NODE), interface("veth1", tunnel)])
    });
    nft(
        &world.node,
        "add chain ip kube-proxy post { type nat hook postrouting priority srcnat; }",
    );
    let connect = |netfilter_port: u16| {
        nft(
            &world.node,
            &format!(
                "insert rule ip kube-proxy post meta l4proto udp snat to {tunnel}:{netfilter_port}"
            ),
        );
        let socket = world.outside(|| datagrams_at(&world.client, 0, NODE_PORT));
        (ask(&socket).unwrap().1, socket)
    };
    let inherited = [20_000, 20_001, 20_002].map(connect);
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    for _ in 0..12 {
        let kernel = world.datapath().inspect();
        assert!(connect(1).0.port() > 20_002);
        kernel
            .delete_connections(&kernel.connections().unwrap())
            .unwrap();
    }
    let own = connect(1);
    world.datapath().drain().unwrap();
    let colliding = connect(own.0.port());
    for (source, socket) in inherited.into_iter().chain([own, colliding]) {
        assert_eq!(ask(&socket).unwrap().1, (tunnel, source.port()).into());
    }
}

#[test]
fn a_reply_to_the_number_of_a_node_port_is_no_client() {
    let world = observing();
    on_node(&world, |datapath, pods| {
        datapath.serve(pods, &HashSet::new())
    });
    let masquerade = format!(
        "table ip pods {{ chain out {{ type nat hook postrouting priority srcnat;
        meta l4proto udp ip daddr {CLIENT} udp dport {POD_PORT} snat to {NODE_PORT}; }}; }}"
    );
    nft(&world.node, &masquerade);
    let _server = world.outside(|| skep_netns::Server::start(&world.client, "outside", POD_PORT));

    let socket = datagrams_at(&world.pods[0].netns, 0, (CLIENT, POD_PORT).into());
    for _ in 0..2 {
        assert_eq!(ask(&socket).unwrap(), ("outside".to_owned(), NODE_PORT));
    }
    let client = world.outside(|| datagrams_at(&world.client, 0, NODE_PORT));
    assert_eq!(ask(&client).unwrap().0, "pod2");
}

#[test]
fn a_bridge_with_node_ports_must_not_call_netfilter() {
    let world = observing();
    let bridges = |sysctl: u8, option: &str| {
        for tool in ["iptables", "ip6tables"] {
            let name = format!("net/bridge/bridge-nf-call-{tool}");
            // The module may be missing.
            let _ = skep_netns::write_sysctl(&world.node, &name, &sysctl.to_string());
        }
        let set = [
            "link",
            "set",
            "br0",
            "type",
            "bridge",
            "nf_call_iptables",
            option,
        ];
        world.node.ip(&set).unwrap();
        on_node(&world, |datapath, _| Ok(datapath.filtered_bridges()))
    };
    world
        .node
        .ip(&["link", "add", "br0", "type", "bridge"])
        .unwrap();
    assert_eq!(bridges(1, "1"), [""; 0]);

    on_node(&world, |datapath, _| {
        datapath.sync_interfaces(&[interface("br0", NODE)])
    });
    assert_eq!(bridges(0, "1"), ["br0"]);
    assert_eq!(bridges(0, "0"), [""; 0]);
}
