//! What a node reports while kube-proxy serves it.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use skep_abi::RECENT_PER_MINUTE_MAX;
use skep_bpf::{
    Datapath, FlowEvent, FlowEvents, FlowVerdict, FlowWatch, Metric, TrafficMeter, reason_name,
};
use skep_netmodel::Protocol;
use skep_netns::{
    CLIENT, POD_PORT, World, ask, backend, call_at, cluster_ip, counter, datagrams_at, service,
    there_and_back,
};
use skep_testkit::Netns;

use super::{NODE_PORT, VIP, nft, observing, on_node, restart, set_backends};
use crate::events::{next, watch};

const EMPTY: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 11);

fn all_flows() -> FlowWatch {
    let verdicts = FlowVerdict::FORWARDED | FlowVerdict::REFUSED | FlowVerdict::DROPPED;
    FlowWatch {
        verdicts: verdicts.into(),
        ..FlowWatch::default()
    }
}

/// A node whose daemon knows the pods, and a watcher of all its flows.
fn watched() -> (World, FlowEvents) {
    let world = observing();
    let paths = Vec::from_iter(world.pods.iter().map(|pod| pod.netns.path()));
    let cookies = skep_bpf::netns_cookies(&paths).into_iter().flatten();
    let addresses = world.pods.iter().map(|pod| pod.address.into());
    let cookies: HashMap<IpAddr, u64> = addresses.zip(cookies).collect();
    world.datapath().set_foreign_namespaces(&cookies).unwrap();

    let events = watch(&world, &[all_flows()]);
    (world, events)
}

/// `SOURCE > DESTINATION SERVICE REASON`
fn describe(world: &World, event: &FlowEvent) -> String {
    let service = world.datapath().inspect().service_name(event.service);
    let service = service.unwrap().unwrap_or_default();
    let source = IpAddr::from(event.src);
    let destination = SocketAddr::new(event.dst.into(), event.dst_port.get());
    let reason = reason_name(event.reason);
    let line = format!("{source} > {destination} {service} {reason}");
    Vec::from_iter(line.split_whitespace()).join(" ")
}

fn expect(world: &World, events: &mut FlowEvents, expected: &str) -> FlowEvent {
    let event = next(events, |_| true);
    assert_eq!(describe(world, &event), expected);
    event
}

/// The connections, refusals and failures of a Service.
fn stats(world: &World, name: &str) -> [u64; 3] {
    let rows = world.datapath().inspect().service_stats().unwrap();
    let row = rows.into_iter().find(|it| it.service == name).unwrap();
    [row.connections, row.refused, row.failed]
}

fn fail_to_connect(from: &Netns, to: SocketAddr) {
    let connect = || TcpStream::connect_timeout(&to, Duration::from_millis(200));
    from.enter(connect).unwrap().unwrap_err();
}

#[test]
fn each_connection_is_reported_once_with_the_backend_that_netfilter_chose() {
    let (world, mut events) = watched();
    let client = &world.pods[0].netns;
    let backend = format!("10.42.0.3:{POD_PORT}");

    let (name, _, mut stream) = call_at(client, VIP.into()).unwrap();
    there_and_back(&mut stream, 100_000);
    assert_eq!((&*name, stream.peer_addr().unwrap()), ("pod1", VIP.into()));
    let event = expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > {backend} test/TCP"),
    );
    assert!(event.latency_us > 0);

    world.outside(|| call_at(&world.client, NODE_PORT)).unwrap();
    expect(
        &world,
        &mut events,
        &format!("{CLIENT} > {backend} test/TCP"),
    );

    let socket = datagrams_at(client, 0, VIP.into());
    for _ in 0..3 {
        assert_eq!(ask(&socket).unwrap().0, "pod1");
    }
    expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > {backend} test/UDP"),
    );

    call_at(client, (world.pods[2].address, POD_PORT).into()).unwrap();
    expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > 10.42.0.4:{POD_PORT}"),
    );

    assert_eq!(stats(&world, "test/TCP"), [2, 0, 0]);
    assert_eq!(stats(&world, "test/UDP"), [1, 0, 0]);
    let kernel = world.datapath().inspect();
    let history = kernel.recent_flows(Duration::MAX, &all_flows()).unwrap();
    let forwarded = history.iter().filter(|it| it.0.reason == 0);
    assert_eq!(Vec::from_iter(forwarded.map(|it| it.1)), [1; 4]);
}

#[test]
fn connections_of_ipv6_are_reported() {
    let (world, mut events) = watched();
    let [client, server] = [0, 1].map(|pod| &world.pods[pod].netns);
    let ip = |netns: &Netns, line: &str| netns.ip(&Vec::from_iter(line.split(' '))).unwrap();
    for (number, pod) in [client, server].into_iter().enumerate() {
        let veth = format!("veth{number}");
        ip(
            &world.node,
            &format!("addr add fd00:{number}::1/64 dev {veth} nodad"),
        );
        ip(pod, &format!("addr add fd00:{number}::2/64 dev eth0 nodad"));
        ip(pod, &format!("route add default via fd00:{number}::1"));
    }
    skep_netns::write_sysctl(&world.node, "net/ipv6/conf/all/forwarding", "1").unwrap();
    nft(
        &world.node,
        "table ip6 kube-proxy { chain services { type nat hook prerouting priority dstnat;
            tcp dport 80 dnat to [fd00:1::2]:81; }; }",
    );
    let [vip, pod]: [Ipv6Addr; 2] = ["fd00:96::1", "fd00:1::2"].map(|it| it.parse().unwrap());
    let v6 = service(
        "v6",
        Protocol::Tcp,
        &[cluster_ip(vip, 80)],
        &[backend(pod, 81)],
    );
    world.datapath().apply_services(&[v6]).unwrap();

    let _listener = server.enter(|| TcpListener::bind((pod, 81))).unwrap();
    client
        .enter(|| TcpStream::connect((vip, 80)))
        .unwrap()
        .unwrap();
    let event = next(&mut events, |it| it.verdict == FlowVerdict::FORWARDED);
    assert_eq!(describe(&world, &event), "fd00::2 > [fd00:1::2]:81 test/v6");
}

#[test]
fn failures_have_their_service_and_their_reason() {
    let (mut world, mut events) = watched();
    let backend = format!("10.42.0.3:{POD_PORT}");
    world.pods[1].server = None;
    let client = &world.pods[0].netns;

    fail_to_connect(client, VIP.into());
    expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > {backend} test/TCP reset"),
    );
    world.outside(|| fail_to_connect(&world.client, NODE_PORT));
    expect(
        &world,
        &mut events,
        &format!("{CLIENT} > {backend} test/TCP reset"),
    );
    assert_eq!(stats(&world, "test/TCP"), [0, 0, 2]);

    datagrams_at(client, 0, VIP.into()).send(b"x").unwrap();
    expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > {backend} test/UDP"),
    );
    expect(
        &world,
        &mut events,
        &format!("10.42.0.2 > {backend} kernel_no_socket"),
    );

    // The policy of another CNI plugin.
    nft(
        &world.node,
        "table ip cni { chain deny { type filter hook forward priority 0; drop; }; }",
    );
    fail_to_connect(client, VIP.into());
    let dropped = format!("10.42.0.2 > {backend} test/TCP kernel_netfilter_drop");
    expect(&world, &mut events, &dropped);
    let event = next(&mut events, |it| it.verdict == FlowVerdict::REFUSED);
    let unanswered = format!("10.42.0.2 > {backend} test/TCP unanswered");
    assert_eq!(describe(&world, &event), unanswered);
}

#[test]
fn kube_proxys_rejection_of_a_service_without_backends_counts_once() {
    let (world, mut events) = watched();
    let client = &world.pods[0].netns;
    let frontends = [cluster_ip(EMPTY, 81)];
    let both = [Protocol::Tcp, Protocol::Udp]
        .map(|it| service(&format!("empty-{it}"), it, &frontends, &[]));
    world.datapath().apply_services(&both).unwrap();
    nft(
        &world.node,
        "table ip kube-proxy { chain filter { type filter hook prerouting priority -110;
            ip daddr 10.96.0.11 reject; }; }",
    );

    fail_to_connect(client, (EMPTY, 81).into());
    let ends = "10.42.0.2 > 10.96.0.11:81";
    expect(
        &world,
        &mut events,
        &format!("{ends} test/empty-TCP no_backend"),
    );
    let socket = datagrams_at(client, 0, (EMPTY, 81).into());
    socket.send(b"x").unwrap();
    // The first attempt may only return the error of the earlier datagram.
    socket.send(b"x").or_else(|_| socket.send(b"x")).unwrap();
    expect(
        &world,
        &mut events,
        &format!("{ends} test/empty-UDP no_backend"),
    );

    assert_eq!(stats(&world, "test/empty-TCP"), [0, 1, 0]);
    assert_eq!(stats(&world, "test/empty-UDP"), [0, 1, 0]);
    assert_eq!(counter(&world, Metric::DropNoBackend), 2);

    fail_to_connect(client, (EMPTY, 82).into());
    let event = next(&mut events, |it| it.verdict == FlowVerdict::REFUSED);
    assert_eq!(
        describe(&world, &event),
        "10.42.0.2 > 10.96.0.11:82 unknown_port"
    );
}

#[test]
fn packets_with_the_address_of_a_pod_do_not_hide_its_connections() {
    let (world, _events) = watched();
    let [victim, server, other] = [0, 1, 2].map(|number| &world.pods[number]);
    let address = format!("{}/32", victim.address);
    let borrowed = other.netns.ip(&["addr", "add", &address, "dev", "eth0"]);
    borrowed.unwrap();
    let bind = || UdpSocket::bind((victim.address, 0));
    let socket = other.netns.enter(bind).unwrap().unwrap();
    socket.set_ttl(1).unwrap();
    for port in 1..=3 * RECENT_PER_MINUTE_MAX as u16 {
        socket.send_to(b"x", (server.address, port)).unwrap();
    }
    assert!(counter(&world, Metric::FlowNotKept) > 0);

    fail_to_connect(&victim.netns, (server.address, 81).into());
    let kernel = world.datapath().inspect();
    let history = kernel.recent_flows(Duration::MAX, &all_flows()).unwrap();
    assert!(history.iter().any(|it| reason_name(it.0.reason) == "reset"));
}

#[test]
fn bytes_count_for_their_backend_also_if_the_connection_is_older_than_the_daemon() {
    let mut world = observing();
    world.datapath = None;
    let (.., mut older) = call_at(&world.pods[0].netns, VIP.into()).unwrap();
    there_and_back(&mut older, 7_000);
    restart(&mut world);

    let mut meter = TrafficMeter::default();
    let now = Instant::now();
    let mut read = || {
        let reading = on_node(&world, |it, pods| meter.read(&it.inspect(), pods, now));
        let kernel = world.datapath().inspect();
        let added = reading.added.into_iter().map(|(key, bytes)| {
            let service = kernel.service_port_name(key.service).unwrap();
            format!("{service} {} {}", IpAddr::from(key.server), bytes.received)
        });
        Vec::from_iter(added)
    };

    // The first reading may come before the Services.
    world.datapath().sync_services([]).unwrap();
    read();
    set_backends(&world, &world.backends());
    assert_eq!(read(), [""; 0]);

    let (.., mut newer) = call_at(&world.pods[0].netns, VIP.into()).unwrap();
    read();
    there_and_back(&mut older, 1_000);
    there_and_back(&mut newer, 500);
    assert_eq!(read(), ["test/TCP 10.42.0.3 1500"]);

    there_and_back(&mut newer, 300);
    let reset = socket2::SockRef::from(&newer).set_linger(Some(Duration::ZERO));
    reset.unwrap();
    drop(newer);
    assert_eq!(read(), ["test/TCP 10.42.0.3 300"]);
}

#[test]
fn the_observer_is_attached_only_while_kube_proxy_serves() {
    let world = observing();
    let observers = || {
        let mut rows = world.datapath().unpinned_programs().unwrap();
        rows.retain(|it| it.name.starts_with("observe_"));
        rows
    };
    assert_eq!(world.datapath().observer_limitation(), None);
    assert_eq!(observers().len(), 2);
    assert_eq!(on_node(&world, |it, _| it.other_programs()), [""; 0]);

    on_node(&world, |it, pods| it.serve(pods, &HashSet::new()));
    assert_eq!(observers(), []);
    call_at(&world.pods[0].netns, VIP.into()).unwrap();
    let kernel = world.datapath().inspect();
    let history = kernel.recent_flows(Duration::MAX, &all_flows()).unwrap();
    let kept = Vec::from_iter(history.iter().map(|it| (describe(&world, &it.0), it.1)));
    assert_eq!(kept, [(format!("10.42.0.2 > 10.42.0.4:{POD_PORT}"), 1)]);

    on_node(&world, Datapath::detach);
    assert_eq!(observers().len(), 2);
}
