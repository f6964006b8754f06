//! The connection table over time, and when it is full (ADR 327).

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::json;
use skep_abi::{CONNTRACK, Metric};
use skep_bpf::{ConnectionRow, Options};
use skep_netmodel::PolicyState;
use skep_netns::{
    Cluster, Crafted, Member, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, ask, backend, call, call_at,
    call_often, datagrams_at, forget_flows, there_and_back,
};
use skep_testkit::wait_until;
use socket2::SockRef;

use crate::per_packet::{PORT, serve, vip};
use crate::policy::set_policy;

const ROWS: u16 = 512;

fn small(options: &mut Options) {
    options.sizes.connections = ROWS.into();
}

/// One node with three pods, of which the last is behind a Service.
fn cluster(tune: fn(&mut Options)) -> Cluster {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 3,
        tune,
        ..Setup::default()
    });
    serve(&cluster, |family| {
        vec![backend(cluster.pod(0, 2).addresses[family], POD_PORT)]
    });
    cluster
}

fn node_port(cluster: &Cluster, family: usize) -> SocketAddr {
    SocketAddr::new(cluster.nodes[0].spec.addresses[family], PORT)
}

/// Connections of the second pod and from outside, in both families.
fn open_each_kind(cluster: &Cluster) -> Vec<TcpStream> {
    let pod = &cluster.pod(0, 1).netns;
    let outside = &cluster.outside;
    let each = |(family, host)| {
        [
            call(pod, host),
            call_at(pod, vip(family, 80)),
            call_at(outside, node_port(cluster, family)),
        ]
    };
    [OUTSIDE, OUTSIDE_V6]
        .into_iter()
        .enumerate()
        .flat_map(each)
        .map(|opened| opened.unwrap().2)
        .collect()
}

fn all_work(streams: &mut [TcpStream]) {
    streams
        .iter_mut()
        .for_each(|stream| there_and_back(stream, 1_000));
}

fn connections(node: &Member, target: &str) -> Vec<ConnectionRow> {
    node.datapath()
        .inspect()
        .connections()
        .unwrap()
        .into_iter()
        .filter(|row| row.matches(target))
        .collect()
}

/// Plays packets between a port outside and the Service; `<` marks those of the backend. Returns
/// whether all pass.
fn play(cluster: &Cluster, port: u16, packets: &str) -> bool {
    let node = &cluster.nodes[0];
    let client = (OUTSIDE, port);
    let packet = |flags: &str| match flags.strip_prefix('<') {
        Some(flags) => Crafted::from_pod(cluster.pod(0, 2), POD_PORT, client, flags),
        None => Crafted::at_uplink("host_ingress", client, node_port(cluster, 0), flags),
    };
    node.netns
        .enter(|| {
            packets
                .split(' ')
                .all(|flags| packet(flags).run(&node.datapath().inspect()).is_some())
        })
        .unwrap()
}

#[test]
fn closed_connections_displace_no_idle_one_and_need_no_daemon() {
    let cluster = cluster(small);
    let node = &cluster.nodes[0];
    let mut idle = open_each_kind(&cluster);
    node.kill();
    call_often(
        &cluster.outside,
        node_port(&cluster, 0),
        3 * usize::from(ROWS),
    )
    .unwrap();
    call_often(
        &cluster.pod(0, 0).netns,
        (OUTSIDE_V6, POD_PORT).into(),
        3 * usize::from(ROWS),
    )
    .unwrap();
    all_work(&mut idle);
    node.revive().unwrap();
    assert_eq!(
        [Metric::DropTableFull, Metric::CtEvicted].map(|metric| node.counter(metric)),
        [0; 2]
    );
}

#[test]
fn a_syn_flood_evicts_only_itself() {
    let cluster = cluster(small);
    let node = &cluster.nodes[0];
    let mut idle = open_each_kind(&cluster);
    ask(&datagrams_at(&cluster.pod(0, 0).netns, 0, vip(0, 80))).unwrap();
    assert!((1..4 * ROWS).all(|port| play(&cluster, port, "S <SA")));
    assert!(node.counter(Metric::CtEvicted) > u64::from(3 * ROWS));
    assert_eq!(
        connections(node, &cluster.pod(0, 0).addresses[0].to_string()).len(),
        1
    );
    idle.extend(open_each_kind(&cluster));
    all_work(&mut idle);
}

#[test]
fn completed_handshakes_from_outside_fill_only_their_share() {
    let cluster = cluster(small);
    let node = &cluster.nodes[0];
    let mut idle = open_each_kind(&cluster);
    let admitted = (1..=ROWS)
        .filter(|port| play(&cluster, *port, "S <SA A"))
        .count() as u16;
    assert!(
        (ROWS * 3 / 4..ROWS * 7 / 8).contains(&admitted),
        "{admitted}"
    );
    assert_eq!(
        node.counter(Metric::DropTableFull),
        u64::from(ROWS - admitted)
    );
    idle.push(call(&cluster.pod(0, 0).netns, OUTSIDE).unwrap().2);
    all_work(&mut idle);

    assert!((1..=20).all(|port| play(&cluster, port, "FA <FA A2")));
    call_at(&cluster.outside, node_port(&cluster, 0)).unwrap();
}

#[test]
fn neither_a_pod_nor_its_namespace_takes_the_whole_table() {
    let cluster = cluster(small);
    let node = &cluster.nodes[0];
    let server = cluster.pod(0, 2);
    set_policy(node, json!({"ingress": [{}]}));
    let kernel = node.datapath().inspect();
    let fill = |pod| {
        let opens = |port: &u16| {
            let [syn, ack] = ["S", "A"].map(|flags| {
                Crafted::from_pod(cluster.pod(0, pod), *port, (server.addresses[0], 80), flags)
            });
            let answer =
                Crafted::from_pod(server, 80, (cluster.pod(0, pod).addresses[0], *port), "SA");
            [syn, answer, ack]
                .iter()
                .all(|packet| packet.run(&kernel).is_some())
        };
        node.netns
            .enter(|| (1..=ROWS).filter(opens).count())
            .unwrap()
    };
    let first = fill(0);
    let second = fill(1);
    assert!(
        first == 421 && first + second <= 449,
        "7/8 and 14/15 of 480 rows, and one of the reserve: {first}, {second}"
    );
    call_at(&cluster.outside, node_port(&cluster, 0)).unwrap();

    node.datapath()
        .remove_endpoint(&cluster.pod(0, 0).addresses)
        .unwrap();
    assert_eq!(
        kernel.connection_counts().unwrap().used as usize,
        second + 1
    );
}

#[test]
fn a_deleted_pod_leaves_no_connection() {
    let cluster = cluster(|_| {});
    let node = &cluster.nodes[0];
    let _streams = open_each_kind(&cluster);
    let kinds = || {
        node.datapath()
            .inspect()
            .connections()
            .unwrap()
            .iter()
            .map(|row| row.kind)
            .collect::<Vec<_>>()
    };
    assert_eq!(kinds().len(), 6);
    node.datapath()
        .remove_endpoint(&cluster.pod(0, 2).addresses)
        .unwrap();
    assert_eq!(kinds(), ["masquerade"; 2]);
    node.datapath()
        .remove_endpoint(&cluster.pod(0, 1).addresses)
        .unwrap();
    assert_eq!(
        node.datapath()
            .inspect()
            .entries("CT_BUCKETS")
            .unwrap()
            .unwrap(),
        []
    );
}

#[test]
fn ports_that_were_used_before_reach_a_new_backend() {
    let cluster = cluster(|options| {
        options.timeouts = options
            .timeouts
            .with("udp", Duration::from_secs(5))
            .unwrap();
    });
    let node = &cluster.nodes[0];
    let answers = || {
        (1..40).map(|port| {
            ask(&datagrams_at(
                &cluster.outside,
                port,
                node_port(&cluster, 0),
            ))
            .unwrap()
            .0
        })
    };
    assert_eq!(answers().collect::<BTreeSet<_>>().len(), 1);
    assert!((1..40).all(|port| play(&cluster, port, "S <SA A R")));
    serve(&cluster, |family| {
        [1, 2]
            .map(|pod| backend(cluster.pod(0, pod).addresses[family], POD_PORT))
            .to_vec()
    });

    assert!((1..40).all(|port| play(&cluster, port, "S")));
    assert_ne!(
        connections(node, &cluster.pod(0, 1).addresses[0].to_string()),
        []
    );
    let are_expired = || {
        Ok(connections(node, &OUTSIDE.to_string())
            .iter()
            .all(|row| row.state == "syn-sent"))
    };
    wait_until(
        "the queries to expire",
        Duration::from_secs(60),
        are_expired,
    )
    .unwrap();
    assert_eq!(answers().collect::<BTreeSet<_>>().len(), 2);
}

#[test]
fn segments_that_their_receiver_discards_leave_a_connection_established() {
    let cluster = cluster(|_| {});
    let node = &cluster.nodes[0];
    let state = || {
        let rows = connections(node, &format!("{OUTSIDE}:40000"));
        (rows[0].state, rows[0].after[1].ip())
    };
    let server = cluster.pod(0, 2).addresses[0];
    assert!(play(&cluster, 40_000, "S <SA A"));

    // The backend keeps its connections, and a new one would go to another.
    serve(&cluster, |family| {
        vec![backend(cluster.pod(0, 1).addresses[family], POD_PORT)]
    });
    for packets in ["R? FA? A? R?", "R+ <R+ A+ R+", "F FA2", "S S?", "FA+ <A"] {
        assert!(play(&cluster, 40_000, packets));
        assert_eq!(state(), ("established", server), "{packets}");
    }
    assert_eq!(node.counter(Metric::CtOutOfWindow), 9);

    node.datapath().sync_services([]).unwrap();
    assert!(play(&cluster, 40_000, "S? R"));
    assert_eq!(state(), ("close", server));
}

#[test]
fn a_half_closed_connection_expires_within_minutes() {
    let cluster = cluster(|_| {});
    assert!(play(&cluster, 40_000, "S <SA A FA <A2"));
    let rows = connections(&cluster.nodes[0], &format!("{OUTSIDE}:40000"));
    assert_eq!(rows[0].state, "close-wait");
    assert!(rows[0].expires_s <= 301, "{}", rows[0].expires_s);
}

#[test]
fn aborted_transfers_leave_no_open_connection() {
    const TRANSFERS: usize = 24;
    let cluster = cluster(|_| {});
    let node = &cluster.nodes[0];
    let server = cluster.pod(0, 2);
    serve(&cluster, |family| {
        vec![backend(server.addresses[family], PORT)]
    });
    let listen = || TcpListener::bind(("::", PORT)).unwrap();
    let listener = server.netns.enter(listen).unwrap();

    let block = vec![0; 4 << 20];
    for number in 0..TRANSFERS {
        let connect = || TcpStream::connect(node_port(&cluster, number % 2)).unwrap();
        let mut ends = [
            cluster.outside.enter(connect).unwrap(),
            listener.accept().unwrap().0,
        ];
        ends.rotate_left(number / 2 % 2);
        let [mut writer, mut reader] = ends;

        // Windows grow with a first block. The second is not read, and mostly not acknowledged.
        std::thread::scope(|scope| {
            scope.spawn(|| writer.write_all(&block).unwrap());
            reader.read_exact(&mut block.clone()).unwrap();
        });
        writer.set_nonblocking(true).unwrap();
        let _ = writer.write(&block);
        let aborting = if number / 4 % 2 == 0 { writer } else { reader };
        SockRef::from(&aborting)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(aborting);

        let kernel = node.datapath().inspect();
        let is_closed = || Ok(kernel.connection_counts()?.open == 0);
        wait_until("the entry to close", Duration::from_secs(20), is_closed).unwrap();
    }
}

#[test]
fn a_verdict_belongs_to_one_connection_and_its_direction() {
    let cluster = cluster(|_| {});
    let node = &cluster.nodes[0];
    let [client, server] = [0, 2].map(|pod| cluster.pod(0, pod));
    set_policy(
        node,
        json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{}]}),
    );
    let passes = |packet: Crafted| {
        node.netns
            .enter(|| packet.run(&node.datapath().inspect()))
            .unwrap()
            .is_some()
    };
    let asks = |flags| {
        passes(Crafted::from_pod(
            client,
            4_000,
            (server.addresses[0], 80),
            flags,
        ))
    };
    let answers = |port, flags| {
        passes(Crafted::from_pod(
            server,
            80,
            (client.addresses[0], port),
            flags,
        ))
    };
    assert!(
        !answers(4_000, "SA") && !asks("A"),
        "no socket tells who opened it"
    );
    assert!(asks("S") && answers(4_000, "SA") && asks("A") && !answers(4_001, "A"));
    assert!(
        !answers(4_000, "S") && answers(4_000, "A"),
        "a SYN the other way is another connection"
    );
    set_policy(node, json!({"policyTypes": ["Ingress", "Egress"]}));
    assert!(!asks("A") && !answers(4_000, "A"));
    assert_eq!(
        connections(node, &client.addresses[0].to_string())[0].state,
        "unacknowledged",
        "it expires soon"
    );
    set_policy(
        node,
        json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{}]}),
    );
    assert!(answers(4_000, "A") && asks("R") && !answers(4_000, "S") && !answers(4_000, "A"));
}

#[test]
fn an_isolated_pod_gets_replies_from_outside_also_through_a_service() {
    let cluster = cluster(|_| {});
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 2).netns;
    set_policy(
        node,
        json!({"policyTypes": ["Ingress", "Egress"], "egress": [{}]}),
    );
    let mut direct = call(pod, OUTSIDE).unwrap().2;
    let rows = connections(node, &OUTSIDE.to_string());
    assert_eq!(
        rows.iter()
            .map(|row| (row.kind, row.verdict))
            .collect::<Vec<_>>(),
        [("masquerade", "allowed")]
    );
    serve(&cluster, |family| {
        vec![backend([OUTSIDE, OUTSIDE_V6][family], POD_PORT)]
    });
    for (family, &address) in node.spec.addresses.iter().enumerate() {
        there_and_back(&mut call_at(pod, vip(family, 80)).unwrap().2, 100_000);
        assert_eq!(
            ask(&datagrams_at(pod, 0, vip(family, 80))).unwrap().1.ip(),
            address
        );
    }
    there_and_back(&mut direct, 1_000);
}

#[test]
fn a_resized_table_keeps_its_connections() {
    let mut cluster = cluster(small);
    let mut open = open_each_kind(&cluster);
    cluster.nodes[0].kill();
    cluster.nodes[0]
        .revive_with(|options| options.sizes.connections = 4_096)
        .unwrap();
    open.extend(open_each_kind(&cluster));
    let node = &cluster.nodes[0];
    let datapath = cluster.nodes[0].datapath();
    for pod in &node.pods {
        node.adopt(pod).unwrap();
    }
    datapath.sync_remotes(&[]).unwrap();
    datapath.sync_policy(&PolicyState::default()).unwrap();
    node.netns
        .enter(|| datapath.sync_services([]))
        .unwrap()
        .unwrap();
    let counts = datapath.inspect().connection_counts().unwrap();
    assert_eq!((counts.rows, counts.open), (4_096, 12));
    all_work(&mut open);
    call(&cluster.pod(0, 0).netns, OUTSIDE).unwrap();
}

#[test]
fn two_cpus_leave_the_table_and_its_counters_consistent() {
    let cluster = cluster(|options| options.sizes.connections = 64);
    let node = &cluster.nodes[0];
    let kernel = cluster.nodes[0].datapath().inspect();
    let mut idle = open_each_kind(&cluster);
    let churn = || {
        let packet = |n: u16| {
            Crafted::at_uplink(
                "host_ingress",
                (OUTSIDE, 1 + n % 70),
                node_port(&cluster, 0),
                ["S", "R", ""][usize::from(n % 3)],
            )
        };
        (0..210)
            .map(packet)
            .collect::<Vec<_>>()
            .iter()
            .cycle()
            .take(40_000)
            .for_each(|packet| drop(packet.run(&kernel)));
    };
    std::thread::scope(|scope| {
        (0..2).for_each(|_| drop(scope.spawn(|| node.netns.enter(churn).unwrap())));
    });
    all_work(&mut idle);
    for netns in [&cluster.outside, &cluster.pod(0, 1).netns] {
        netns.ip(&["address", "flush", "scope", "global"]).unwrap();
    }
    forget_flows(node.pin_dir()).unwrap();
    node.datapath().sweep_connections(None).unwrap();
    let counts = kernel.connection_counts().unwrap();
    assert_eq!(
        (
            counts.used,
            counts.open,
            kernel.entries("CT_BUCKETS").unwrap().unwrap()
        ),
        (0, 0, vec![])
    );
}

#[test]
fn the_maps_take_78_mib_and_hold_200_000_connections() {
    let cluster = cluster(|options| {
        options.sizes.connections = CONNTRACK.entries;
        options.timeouts = options
            .timeouts
            .with("udp", Duration::from_hours(1))
            .unwrap();
    });
    let node = &cluster.nodes[0];
    let maps = cluster.nodes[0].datapath().inspect().maps().unwrap();
    // Before Linux 6.4, the kernel reports the memory of a full map.
    if maps
        .iter()
        .any(|map| map.name == "POLICY" && map.memory_bytes == 0)
    {
        // Per-CPU arrays count with the values of one CPU, so that the host does not matter.
        let size = |map: &skep_bpf::MapRow| match map.kind {
            "percpu_array" => u64::from(map.max_entries * map.value_size),
            _ => map.memory_bytes,
        };
        let bytes: u64 = maps.iter().map(size).sum();
        assert!(bytes <= 78 << 20, "{bytes} bytes in {maps:#?}");
    }
    let flood = |own_port| {
        let socket = UdpSocket::bind(("0.0.0.0", own_port)).unwrap();
        (10_000..60_000).for_each(|port| _ = socket.send_to(&[], (OUTSIDE, port)).unwrap());
    };
    cluster
        .pod(0, 0)
        .netns
        .enter(|| (1..=4).for_each(flood))
        .unwrap();
    assert_eq!(node.counter(Metric::CtEvicted), 0);
    // A bucket has no overflow, and the seed is random (ADR 390). One run in a hundred has a
    // connection that finds its bucket full, and fewer than one in a million has eight.
    assert!(node.counter(Metric::DropTableFull) < 8);
    assert!(node.datapath().inspect().connection_counts().unwrap().open > 190_000);
}
