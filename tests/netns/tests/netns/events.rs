//! Flow events and service stats.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use skep_abi::{REASON_RESET, REASON_UNANSWERED, REASON_UNKNOWN_PORT};
use skep_bpf::{FlowEvent, FlowEvents, FlowVerdict, FlowWatch, WATCHES_MAX, reason_name};
use skep_netmodel::Protocol;
use skep_netns::{
    NODE, POD_PORT, World, ask_udp, call_tcp, cluster_ip, node_port, service, udp_socket,
};
use socket2::{Domain, Socket, Type};

const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 10), 80);
const DNS: SocketAddrV4 = SocketAddrV4::new(*VIP.ip(), 53);
const EMPTY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 11), 80);
const ALL: FlowVerdict = FlowVerdict::FORWARDED
    .union(FlowVerdict::REFUSED)
    .union(FlowVerdict::DROPPED);

/// Watches with these filters.
pub(crate) fn watch(world: &World, watches: &[FlowWatch]) -> FlowEvents {
    let events = world.datapath().flow_events().unwrap();
    let mut rows = [FlowWatch::default(); WATCHES_MAX];
    rows[..watches.len()].copy_from_slice(watches);
    world.datapath().set_watches(&rows).unwrap();
    events
}

/// The next event, without waiting. Skips multicast: the kernel sends MLD reports and router
/// solicitations from new interfaces at random times, and they are dropped.
fn pending(events: &mut FlowEvents) -> Option<FlowEvent> {
    std::iter::from_fn(|| events.next_event()).find(|event| !IpAddr::from(event.dst).is_multicast())
}

/// The next event that `is` selects.
pub(crate) fn next(events: &mut FlowEvents, mut is: impl FnMut(&FlowEvent) -> bool) -> FlowEvent {
    let began = Instant::now();
    loop {
        match pending(events) {
            Some(event) if is(&event) => return event,
            _ => assert!(began.elapsed() < Duration::from_secs(20), "no such event"),
        }
    }
}

fn serve(world: &World) {
    let web = service(
        "web",
        Protocol::Tcp,
        &[cluster_ip(*VIP.ip(), VIP.port())],
        &world.backends()[1..],
    );
    let dns = service(
        "dns",
        Protocol::Udp,
        &[cluster_ip(*DNS.ip(), DNS.port())],
        &world.backends()[1..],
    );
    let empty = service(
        "empty",
        Protocol::Tcp,
        &[cluster_ip(*EMPTY.ip(), EMPTY.port())],
        &[],
    );
    let outside = service(
        "outside",
        Protocol::Tcp,
        &[node_port(30_080)],
        &world.backends()[1..],
    );
    world
        .datapath()
        .apply_services(&[web, dns, empty, outside])
        .unwrap();
}

/// An address as it is in events.
pub(crate) fn ip(address: Ipv4Addr) -> skep_abi::Ip {
    IpAddr::from(address).into()
}

#[test]
fn connections_and_refusals_are_reported_while_somebody_watches() {
    let world = World::new(2);
    serve(&world);
    let client = &world.pods[0];
    call_tcp(&client.netns, VIP).unwrap();
    let all = FlowWatch {
        verdicts: ALL.into(),
        ..FlowWatch::default()
    };
    let mut events = watch(&world, &[all]);
    assert_eq!(pending(&mut events), None, "nobody watched");

    let (_, _, stream) = call_tcp(&client.netns, VIP).unwrap();
    let event = next(&mut events, |event| event.service != 0);
    assert_eq!(
        (event.src, event.dst),
        (ip(client.address), ip(world.pods[1].address))
    );
    assert_eq!(event.src_port.get(), stream.local_addr().unwrap().port());
    assert_eq!(
        (event.dst_port.get(), event.service_port.get()),
        (POD_PORT, 80)
    );
    assert_eq!(
        (event.verdict, event.reason, event.watches),
        (FlowVerdict::FORWARDED, 0, 1)
    );
    assert!((1..10_000_000).contains(&event.latency_us), "{event:?}");
    let name = world
        .datapath()
        .inspect()
        .service_name(event.service)
        .unwrap();
    assert_eq!(name.as_deref(), Some("test/web"));

    // Directly, without a service.
    let pod = SocketAddrV4::new(world.pods[1].address, POD_PORT);
    call_tcp(&client.netns, pod).unwrap();
    let event = next(&mut events, |event| event.service == 0);
    assert_eq!(
        (event.dst, event.verdict),
        (ip(*pod.ip()), FlowVerdict::FORWARDED)
    );
    assert_ne!(event.latency_us, 0);

    // The socket has no address yet when the call is refused, so the namespace tells who it was.
    call_tcp(&client.netns, EMPTY).unwrap_err();
    let event = next(&mut events, |event| event.verdict == FlowVerdict::REFUSED);
    assert_eq!(
        (event.dst, event.reason),
        (ip(*EMPTY.ip()), skep_abi::Metric::DropNoBackend as u32)
    );
    assert_eq!(
        skep_bpf::netns_cookies(&[client.netns.path()]),
        [Some(event.netns)]
    );
    call_tcp(&client.netns, SocketAddrV4::new(*VIP.ip(), 81)).unwrap_err();
    assert_eq!(
        next(&mut events, |event| event.verdict == FlowVerdict::REFUSED).reason,
        REASON_UNKNOWN_PORT
    );
    call_tcp(&client.netns, SocketAddrV4::new(*pod.ip(), 9)).unwrap_err();
    let event = next(&mut events, |event| event.verdict == FlowVerdict::REFUSED);
    assert_eq!((event.dst_port.get(), event.reason), (9, REASON_RESET));
    // This client gives up before it sends its SYN again.
    let silent = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 7).into();
    world
        .node
        .ip(&["route", "add", "blackhole", "192.0.2.1"])
        .unwrap();
    client
        .netns
        .enter(|| TcpStream::connect_timeout(&silent, Duration::from_millis(50)))
        .unwrap()
        .unwrap_err();
    let event = next(&mut events, |event| event.verdict == FlowVerdict::REFUSED);
    assert_eq!((event.dst_port.get(), event.reason), (7, REASON_UNANSWERED));

    ask_udp(&udp_socket(&client.netns), DNS).unwrap();
    let event = next(&mut events, |event| event.proto == skep_abi::PROTO_UDP);
    assert_eq!(
        (event.dst, event.service_port.get(), event.verdict),
        (ip(*pod.ip()), 53, FlowVerdict::FORWARDED)
    );

    // From outside, a packet opens the flow.
    world.outside(|| call_tcp(&world.client, SocketAddrV4::new(NODE, 30_080)).unwrap());
    let event = next(&mut events, |event| event.service_port.get() == 30_080);
    assert_eq!(
        (event.src, event.dst),
        (ip(skep_netns::CLIENT), ip(*pod.ip()))
    );

    world
        .datapath()
        .set_watches(&[FlowWatch::default(); WATCHES_MAX])
        .unwrap();
    while events.next_event().is_some() {}
    call_tcp(&client.netns, VIP).unwrap();
    assert_eq!(events.next_event(), None, "nobody watches any more");
}

#[test]
fn decisions_about_a_followed_connection_are_reported() {
    let world = World::new(2);
    serve(&world);
    let client = &world.pods[0];
    let netns = skep_bpf::netns_cookies(&[client.netns.path()])[0].unwrap();
    let addrs = [ip(client.address), skep_abi::Ip::NONE];
    let mut events = watch(
        &world,
        &[FlowWatch {
            verdicts: (ALL | FlowVerdict::DECIDED).into(),
            addrs,
            netns,
            ..FlowWatch::default()
        }],
    );
    let (_, _, stream) = call_tcp(&client.netns, VIP).unwrap();
    let mut decided = Vec::new();
    let last = next(&mut events, |event| {
        if event.verdict == FlowVerdict::DECIDED {
            decided.push((
                reason_name(event.reason),
                event.src_port.get(),
                event.dst_port.get(),
                event.service_port.get(),
            ));
        }
        event.verdict != FlowVerdict::DECIDED
    });
    // The call, its SYN, and the answer. Later packets are not reported.
    let port = stream.local_addr().unwrap().port();
    let expected = [
        ("connect", 0, POD_PORT, 80),
        ("local_delivery", port, POD_PORT, 0),
        ("local_delivery", POD_PORT, port, 0),
    ];
    assert_eq!(decided, expected);
    assert_eq!(
        (last.verdict, last.src_port.get()),
        (FlowVerdict::FORWARDED, port)
    );

    // Plain flow watchers do not get these events.
    drop(stream);
    let mut events = watch(
        &world,
        &[FlowWatch {
            verdicts: ALL.into(),
            ..FlowWatch::default()
        }],
    );
    call_tcp(&client.netns, VIP).unwrap();
    assert_eq!(
        next(&mut events, |event| event.verdict != FlowVerdict::DROPPED).verdict,
        FlowVerdict::FORWARDED
    );
}

#[test]
fn each_watcher_gets_what_it_asked_for() {
    let world = World::new(3);
    serve(&world);
    let ids = world
        .datapath()
        .inspect()
        .service_ids("test/empty")
        .unwrap();
    let mut services = [0; 16];
    services[..ids.len()].copy_from_slice(&ids);
    let pod = FlowWatch {
        addrs: [ip(world.pods[0].address), ip(Ipv4Addr::LOCALHOST)],
        ..FlowWatch::default()
    };
    let mut events = watch(
        &world,
        &[
            FlowWatch {
                verdicts: ALL.into(),
                ..pod
            },
            FlowWatch {
                verdicts: ALL.into(),
                services,
                ..FlowWatch::default()
            },
            FlowWatch {
                verdicts: FlowVerdict::REFUSED.into(),
                ..FlowWatch::default()
            },
        ],
    );
    call_tcp(&world.pods[2].netns, VIP).unwrap();
    call_tcp(&world.pods[0].netns, VIP).unwrap();
    assert_eq!(
        next(&mut events, |_| true).watches,
        1,
        "the first call was of no watched pod"
    );
    call_tcp(&world.pods[2].netns, EMPTY).unwrap_err();
    assert_eq!(next(&mut events, |_| true).watches, 0b110);
}

#[test]
fn service_stats_are_recorded() {
    let mut world = World::new(2);
    serve(&world);
    let pod = &world.pods[0].netns;
    for _ in 0..5 {
        call_tcp(pod, VIP).unwrap();
    }
    let socket = udp_socket(pod);
    for _ in 0..3 {
        ask_udp(&socket, DNS).unwrap();
    }
    for _ in 0..2 {
        call_tcp(pod, EMPTY).unwrap_err();
    }
    world.outside(|| call_tcp(&world.client, SocketAddrV4::new(NODE, 30_080)).unwrap());
    let rows = world.datapath().inspect().service_stats().unwrap();
    let stats: Vec<_> = rows
        .iter()
        .map(|row| {
            (
                row.service.as_str(),
                row.connections,
                row.refused,
                row.retransmits,
            )
        })
        .collect();
    let expected = [
        ("test/dns", 1, 0, 0),
        ("test/empty", 0, 2, 0),
        ("test/outside", 1, 0, 0),
        ("test/web", 5, 0, 0),
    ];
    assert_eq!(stats, expected);
    let measured =
        |row: &skep_bpf::ServiceStatsRow| row.latency.iter().map(|(_, count)| count).sum::<u64>();
    assert_eq!(
        rows.iter().map(measured).collect::<Vec<_>>(),
        [0, 0, 0, 5],
        "only sockets know their latency"
    );

    // They survive the daemon, and end with their service.
    world.datapath = None;
    world.open().unwrap();
    assert_eq!(world.datapath().inspect().service_stats().unwrap(), rows);
    let web = skep_netmodel::Change::Remove(match service("web", Protocol::Tcp, &[], &[]) {
        skep_netmodel::Change::Set(spec) => spec.name.clone(),
        skep_netmodel::Change::Remove(name) => name,
    });
    world.datapath().apply_services(&[web]).unwrap();
    let left: BTreeSet<String> = world
        .datapath()
        .inspect()
        .service_stats()
        .unwrap()
        .into_iter()
        .map(|row| row.service)
        .collect();
    assert!(
        !left.contains("test/web") && left.contains("test/dns"),
        "{left:?}"
    );
}

#[test]
fn retransmits_count_for_the_service() {
    let world = World::new(2);
    serve(&world);
    // Nobody accepts, and the queue has room for one connection. Further SYNs are ignored and sent
    // again after a second.
    let pod = &world.pods[1];
    let listener = pod
        .netns
        .enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7_000)).unwrap())
        .unwrap();
    nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::new(0).unwrap()).unwrap();
    let slow = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 12), 80);
    let backend = skep_netns::backend(pod.address, 7_000);
    let change = service(
        "slow",
        Protocol::Tcp,
        &[cluster_ip(*slow.ip(), slow.port())],
        &[backend],
    );
    world.datapath().apply_services(&[change]).unwrap();
    let began = Instant::now();
    let connect = || TcpStream::connect_timeout(&slow.into(), Duration::from_millis(1_500));
    let streams = world.pods[0]
        .netns
        .enter(|| [connect(), connect(), connect()])
        .unwrap();
    let rows = world.datapath().inspect().service_stats().unwrap();
    let row = rows.iter().find(|row| row.service == "test/slow").unwrap();
    assert!(row.retransmits > 0, "{row:?}");

    // When the queue has room again, a second SYN makes the connection. Its latency has the time
    // between the two.
    drop(streams);
    let open = || Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None);
    let late = world.pods[0].netns.enter(open).unwrap().unwrap();
    assert_eq!(
        late.connect(&slow.into()).unwrap_err().raw_os_error(),
        Some(libc::EINPROGRESS)
    );
    std::thread::sleep(Duration::from_millis(500));
    let _accepted = [listener.accept().unwrap(), listener.accept().unwrap()];
    let rows = world.datapath().inspect().service_stats().unwrap();
    let row = rows.iter().find(|row| row.service == "test/slow").unwrap();
    let slowest = row.latency.iter().rfind(|(_, count)| *count > 0).unwrap();
    // No connection can have taken longer than the test, however slow the host is.
    let possible_us = 500_000..=began.elapsed().as_micros();
    assert!(possible_us.contains(&u128::from(slowest.0)), "{row:?}");
}
