//! The maps in which programs count and record traffic.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use serde_json::json;
use skep_abi::{
    FLOW_EVENTS, Metric, NAMESPACE_TRAFFIC_PER_MINUTE_MAX, RECENT_PER_MINUTE_MAX,
    TRAFFIC_PER_MINUTE_MAX,
};
use skep_bpf::{FlowEvent, FlowVerdict, FlowWatch, MapRow, Room, TrafficMeter, WATCHES_MAX};
use skep_codec::from_value;
use skep_netmodel::{Algorithm, Backend, Change, PolicyModel, Protocol, ServiceSpec};
use skep_netns::{
    Crafted, Member, MemberPod, OUTSIDE, POD_PORT, backend, call, forget_flows, service,
};

use super::{TOO_MANY, cluster, keys, play, serve_in};

const MODEST: u16 = 30_000;
const GREEDY: u16 = 31_000;

/// An address for benchmarks (RFC 2544).
fn numbered(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(0xc612_0000 + number)
}

fn absent_backends(count: u32) -> Vec<Backend> {
    Vec::from_iter((1..=count).map(|number| backend(numbered(number), POD_PORT)))
}

fn by(algorithm: Algorithm) -> impl Fn(&mut ServiceSpec) + Copy {
    move |spec| spec.options.algorithm = algorithm
}

fn usage(node: &Member, map: &str) -> MapRow {
    let rows = node.datapath().inspect().maps().unwrap();
    rows.into_iter().find(|row| row.name == map).unwrap()
}

fn failures() -> FlowWatch {
    FlowWatch {
        verdicts: (FlowVerdict::REFUSED | FlowVerdict::DROPPED).into(),
        ..FlowWatch::default()
    }
}

/// Sets a UDP Service without backends in each of two namespaces.
fn serve_nothing(node: &Member) {
    serve_in(node, "greedy", Protocol::Udp, GREEDY, &[], |_| {});
    serve_in(node, "modest", Protocol::Udp, MODEST, &[], |_| {});
}

#[test]
fn the_maps_by_service_have_room_for_every_service() {
    const MAPS: [&str; 3] = ["SVC_STATS", "ROUND_ROBIN", "FLOODS"];
    const SERVICES: u16 = 17;
    let cluster = cluster(1, &["a", "b"], |options| {
        options.sizes.by_name = "NAMES=16".parse().unwrap();
    });
    let node = &cluster.nodes[0];
    let backends = [0, 1].map(|pod| backend(cluster.pod(0, pod).addresses[0], POD_PORT));
    let serve_and_call = |namespace, port| {
        let round_robin = by(Algorithm::RoundRobin);
        let serve = || serve_in(node, namespace, Protocol::Tcp, port, &backends, round_robin);
        node.netns.enter(serve).unwrap();
        let to = (node.spec.addresses[0], port);
        let syn = || [Crafted::at_uplink("host_ingress", (OUTSIDE, port), to, "S")];
        play(node, syn);
    };
    let entries = || MAPS.map(|map| usage(node, map).entries.unwrap());

    (GREEDY..GREEDY + SERVICES).for_each(|port| serve_and_call("greedy", port));
    serve_and_call("modest", MODEST);
    assert_eq!(entries(), [u32::from(SERVICES) + 1; 3]);

    // They also grow in the background, and keep their entries.
    let Change::Set(spec) = service("more", Protocol::Tcp, &[], &[]) else {
        unreachable!()
    };
    let room = [Room::of(&spec); 100]
        .into_iter()
        .fold(Room::default(), Room::plus);
    let reserve = || node.datapath().reserve(room).unwrap();
    node.netns.enter(reserve).unwrap();
    serve_and_call("modest", MODEST + 1);
    assert_eq!(entries(), [u32::from(SERVICES) + 2; 3]);
    let size = |map| usage(node, map).max_entries;
    assert!(size("NAMES") > 100);
    assert_eq!(MAPS.map(size), [size("NAMES"); 3]);
}

#[test]
fn the_backends_of_a_namespace_evict_no_connection_count_of_another() {
    let cluster = cluster(1, &["client"], |options| {
        options.sizes.by_name = "CONNECTIONS=1024".parse().unwrap();
    });
    let node = &cluster.nodes[0];
    let serve = |namespace, port, backends| {
        let backends = absent_backends(backends);
        let least = by(Algorithm::LeastConnections);
        serve_in(node, namespace, Protocol::Tcp, port, &backends, least);
    };
    let syn = |from, to| Crafted::from_pod(&node.pods[0], from, (node.spec.addresses[0], to), "S");
    serve("modest", MODEST, 20);
    serve("modest", MODEST + 1, 1);
    serve("greedy", GREEDY, TOO_MANY.into());

    play(node, || (1..100).map(|port| syn(port, MODEST)));
    let before = keys(node, "CONNECTIONS");
    assert!(!before.is_empty());

    play(node, || (1..TOO_MANY).map(|port| syn(port, GREEDY)));
    assert_ne!(node.counter(Metric::LruEvicted), 0);
    let filled = keys(node, "CONNECTIONS");
    assert!(before.is_subset(&filled));

    play(node, || [syn(1, MODEST + 1)]);
    assert_eq!(keys(node, "CONNECTIONS").difference(&filled).count(), 1);
}

#[test]
fn the_rules_of_a_namespace_leave_hit_counters_to_another() {
    const COUNTERS: u16 = 64;
    const NAMESPACES: [&str; 3] = ["greedy", "modest", "client"];
    let cluster = cluster(1, &NAMESPACES, |options| {
        options.sizes.by_name = format!("POLICY_HITS={COUNTERS}").parse().unwrap();
    });
    let node = &cluster.nodes[0];
    let [greedy, modest, client] = [0, 1, 2].map(|pod| cluster.pod(0, pod));

    let mut model = PolicyModel::new([]);
    model.set_complete();
    for (pod, namespace) in node.pods.iter().zip(NAMESPACES) {
        let object = json!({
            "metadata": {"namespace": namespace, "name": pod.name},
            "spec": {"containers": [{"name": "c"}]},
            "status": {"phase": "Running", "podIPs": [{"ip": pod.addresses[0].to_string()}]},
        });
        model.upsert_namespace(&from_value(json!({"metadata": {"name": namespace}})).unwrap());
        model.attach(pod.addresses[0], namespace, &pod.name);
        model.upsert_pod(&from_value(object).unwrap());
    }
    let mut allow = |namespace: &str, ports: &[u16]| {
        let rules = Vec::from_iter(ports.iter().map(|port| json!({"ports": [{"port": port}]})));
        let policy = json!({
            "metadata": {"namespace": namespace, "name": "p"},
            "spec": {"podSelector": {}, "ingress": rules},
        });
        model.upsert_policy(&from_value(policy).unwrap());
        assert_eq!(model.take_delta().problems, []);
        node.datapath().sync_policy(model.state()).unwrap();
    };
    let ports = Vec::from_iter(1..=COUNTERS + 1);
    let fill = |from| {
        let syn = |port: &u16| Crafted::from_pod(client, from, (greedy.addresses[0], *port), "S");
        play(node, || ports.iter().map(syn));
        assert_eq!(usage(node, "POLICY_HITS").entries, Some(COUNTERS.into()));
    };

    allow("greedy", &ports);
    fill(1);
    allow("modest", &[POD_PORT]);
    fill(2);

    call(&client.netns, modest.addresses[0]).unwrap();
    let rows = node.datapath().inspect().policy().unwrap();
    let rule = rows.iter().find(|row| row.rule == "modest/p ingress[0]");
    assert_ne!(rule.unwrap().hits, 0);
}

#[test]
fn the_pairs_of_a_namespace_leave_traffic_accounting_to_another() {
    // Enough for two minutes, in case the next one begins.
    const PAIRS: u32 = 2 * (TRAFFIC_PER_MINUTE_MAX + NAMESPACE_TRAFFIC_PER_MINUTE_MAX) + 1;
    let cluster = cluster(1, &["greedy", "modest"], |_| {});
    let node = &cluster.nodes[0];
    let kernel = node.datapath().inspect();
    let backends = absent_backends(PAIRS);
    let round_robin = by(Algorithm::RoundRobin);
    let serve = || {
        serve_in(
            node,
            "greedy",
            Protocol::Udp,
            GREEDY,
            &backends,
            round_robin,
        );
    };
    node.netns.enter(serve).unwrap();

    let mut meter = TrafficMeter::default();
    let mut read_bytes = || {
        let read = || meter.read(&kernel, &[], Instant::now()).unwrap();
        let added = node.netns.enter(read).unwrap().added;
        added.iter().map(|(_, bytes)| bytes.sent).sum::<u64>()
    };
    // Each flow has one byte and another backend, and ends at once.
    let send = |pod: &MemberPod, flows: u32| {
        let send_from = |port| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port as u16)).unwrap();
            socket
                .send_to(b"x", (node.spec.addresses[0], GREEDY))
                .unwrap();
        };
        let ports = 10_000..10_000 + flows;
        pod.netns.enter(|| ports.for_each(send_from)).unwrap();
        forget_flows(node.pin_dir()).unwrap();
        node.datapath().sweep_connections(None).unwrap();
    };
    read_bytes();

    send(cluster.pod(0, 0), PAIRS);
    let refused = node.counter(Metric::TrafficNotKept);
    assert_ne!(refused, 0);
    let kept = keys(node, "TRAFFIC").len();

    send(cluster.pod(0, 1), 100);
    assert_eq!(node.counter(Metric::TrafficNotKept), refused);
    assert_eq!(keys(node, "TRAFFIC").len(), kept + 100);

    // A reading empties the crowded map, and reports each byte once.
    assert_eq!(read_bytes(), kept as u64 + 100);
    assert_eq!(keys(node, "TRAFFIC").len(), 0);
    assert_eq!(read_bytes(), 0);
}

#[test]
fn a_sender_leaves_room_for_the_flow_events_of_another() {
    let cluster = cluster(1, &["greedy", "modest"], |_| {});
    let node = &cluster.nodes[0];
    let own = node.spec.addresses[0];
    serve_nothing(node);
    let mut events = node.datapath().flow_events().unwrap();
    let mut watches = [FlowWatch::default(); WATCHES_MAX];
    watches[0] = failures();
    node.datapath().set_watches(&watches).unwrap();
    let from_pod = |pod, to| Crafted::from_pod(cluster.pod(0, pod), 5_000, (own, to), "");
    let from_outside = |from, to| Crafted::at_uplink("host_ingress", (from, 5_000), (own, to), "");

    // Nothing reads meanwhile, and either flood has more events than the buffer holds.
    let too_many = FLOW_EVENTS.entries / size_of::<FlowEvent>() as u32;
    play(node, || vec![from_pod(0, GREEDY); too_many as usize]);
    let forged = |number| from_outside(numbered(number), GREEDY);
    play(node, || (0..too_many).map(forged));
    assert_ne!(node.counter(Metric::FlowEventLost), 0);
    play(node, || {
        [from_pod(1, MODEST), from_outside(numbered(0), MODEST)]
    });

    let all = std::iter::from_fn(|| events.next_event());
    let modest = all.filter(|event| event.dst_port.get() == MODEST);
    let senders = Vec::from_iter(modest.map(|event| IpAddr::from(event.src)));
    assert_eq!(
        senders,
        [cluster.pod(0, 1).addresses[0], numbered(0).into()]
    );
}

#[test]
fn the_outside_clients_of_a_service_leave_the_history_to_those_of_another() {
    let cluster = cluster(1, &["server"], |_| {});
    let node = &cluster.nodes[0];
    serve_nothing(node);
    let datagram = |number, port| {
        let to = (node.spec.addresses[0], port);
        Crafted::at_uplink("host_ingress", (numbered(number), 5_000), to, "")
    };

    // Enough for two minutes, in case the next one begins.
    let clients = 0..3 * RECENT_PER_MINUTE_MAX;
    play(node, || clients.map(|number| datagram(number, GREEDY)));
    assert_ne!(node.counter(Metric::FlowNotKept), 0);
    play(node, || [datagram(0, MODEST)]);

    let kernel = node.datapath().inspect();
    let kept = kernel.recent_flows(Duration::from_hours(1), &failures());
    let is_modest = |(event, _): &(FlowEvent, u32)| event.dst_port.get() == MODEST;
    assert!(kept.unwrap().iter().any(is_modest));
}
