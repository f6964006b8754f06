//! The flow history, and the connections that a node reports for previews.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;
use skep_abi::{FlowVerdict, FlowWatch, Metric, RECENT_PER_MINUTE_MAX};
use skep_netmodel::Owner;
use skep_netns::{
    Cluster, Member, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, ask, call, datagrams, datagrams_at,
};

use crate::policy::{rises, set_policy};

const HOUR: Duration = Duration::from_hours(1);

/// Source, destination, protocol and count, sorted. A count is at most 3, because it includes the
/// handshakes that slow neighbour discovery repeats.
fn kept(node: &Member, verdict: FlowVerdict) -> Vec<(IpAddr, SocketAddr, u8, u32)> {
    let watch = FlowWatch {
        verdicts: verdict.into(),
        ..FlowWatch::default()
    };
    let events = node
        .datapath()
        .inspect()
        .recent_flows(HOUR, &watch)
        .unwrap()
        .into_iter();
    let events = events.filter(|(event, _)| !event.dst.is_multicast());
    let mut rows: Vec<_> = events
        .map(|(it, count)| {
            (
                it.src.into(),
                (IpAddr::from(it.dst), it.dst_port.get()).into(),
                it.proto,
                count.min(3),
            )
        })
        .collect();
    rows.sort_unstable();
    rows
}

#[test]
fn each_client_and_port_has_one_entry_without_a_watcher() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let client = cluster.pod(0, 0);
    let mut expected = Vec::new();
    for (family, from) in client.addresses.into_iter().enumerate() {
        for to in [
            cluster.pod(0, 1).addresses[family],
            cluster.pod(1, 0).addresses[family],
            [OUTSIDE, OUTSIDE_V6][family],
        ] {
            for _ in 0..3 {
                call(&client.netns, to).unwrap();
                ask(&datagrams(&client.netns, 0, to)).unwrap();
            }
            client
                .netns
                .enter(|| TcpStream::connect((to, 9)))
                .unwrap()
                .unwrap_err();
            expected.extend(
                [(6, 3), (17, 0)].map(|(proto, count)| (from, (to, POD_PORT).into(), proto, count)),
            );
        }
    }
    expected.sort_unstable();
    assert_eq!(kept(&cluster.nodes[0], FlowVerdict::FORWARDED), expected);
    expected.retain(|(_, to, ..): &(_, SocketAddr, _, _)| {
        cluster.pod(1, 0).addresses.contains(&to.ip())
    });
    assert_eq!(kept(&cluster.nodes[1], FlowVerdict::FORWARDED), expected);

    set_policy(&cluster.nodes[0], json!({"policyTypes": ["Ingress"]}));
    let to = SocketAddr::new(cluster.pod(0, 1).addresses[0], 9);
    let send = || _ = datagrams_at(&client.netns, 0, to).send(b"x").unwrap();
    rises(&cluster.nodes[0], Metric::DropIngressPolicy, 2, || {
        (0..2).for_each(|_| send());
    });
    assert_eq!(
        kept(&cluster.nodes[0], FlowVerdict::DROPPED),
        [(client.addresses[0], to, 17, 2)]
    );
}

#[test]
fn a_scan_does_not_displace_the_flows_of_others() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let scanner = cluster.pod(0, 0);
    let other = cluster.pod(0, 1);
    let observed = || {
        node.netns
            .enter(|| node.datapath().inspect().observed(HOUR, &[], false))
            .unwrap()
            .unwrap()
    };
    call(&other.netns, OUTSIDE).unwrap();
    assert!(!observed().is_partial);
    let socket = scanner
        .netns
        .enter(|| std::net::UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    // More than the map holds.
    rises(node, Metric::FlowNotKept, 1, || {
        (1..30_000).for_each(|port| drop(socket.send_to(b"x", (OUTSIDE, port))));
    });
    call(&other.netns, OUTSIDE_V6).unwrap();
    let (scanned, others): (Vec<_>, Vec<_>) = kept(node, FlowVerdict::FORWARDED)
        .into_iter()
        .partition(|it| it.0 == scanner.addresses[0]);
    assert!(
        scanned.len() <= 8 * RECENT_PER_MINUTE_MAX as usize && observed().is_partial,
        "{}",
        scanned.len()
    );
    assert_eq!(
        others
            .iter()
            .filter(|it| other.addresses.contains(&it.0))
            .count(),
        2,
        "{others:?}"
    );
}

#[test]
fn idle_connections_are_open_and_have_their_opener() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let remote = cluster.pod(1, 0);
    let _open = [
        call(&pod.netns, OUTSIDE_V6).unwrap(),
        call(&remote.netns, pod.addresses[0]).unwrap(),
        call(&node.netns, pod.addresses[0]).unwrap(),
        call(&node.netns, OUTSIDE).unwrap(),
    ];
    let observe = || {
        node.datapath()
            .inspect()
            .observed(Duration::ZERO, &[pod.netns.path()], true)
    };
    let open = node
        .netns
        .enter(observe)
        .unwrap()
        .unwrap()
        .connections
        .into_iter()
        .filter(|it| it.age_s.is_none());
    let expected = [
        (
            (Owner::Pod, remote.addresses[0]),
            (Owner::Pod, pod.addresses[0]),
            POD_PORT,
        ),
        (
            (Owner::Node, node.spec.addresses[0]),
            (Owner::Other, OUTSIDE),
            POD_PORT,
        ),
        (
            (Owner::Pod, pod.addresses[1]),
            (Owner::Other, OUTSIDE_V6),
            POD_PORT,
        ),
    ];
    assert_eq!(
        open.map(|it| (it.source, it.destination, it.port))
            .collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn probes_of_a_deleted_pod_are_left_out() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let remote = cluster.pod(1, 0).addresses[0];
    let _open =
        [pod.addresses[0], pod.addresses[1], remote].map(|to| call(&node.netns, to).unwrap());
    node.datapath().remove_endpoint(&pod.addresses).unwrap();
    assert!(
        kept(node, FlowVerdict::FORWARDED)
            .iter()
            .any(|(_, to, ..)| to.ip() == pod.addresses[0])
    );
    let observed = node
        .netns
        .enter(|| node.datapath().inspect().observed(HOUR, &[], true))
        .unwrap()
        .unwrap();
    assert_eq!(
        Vec::from_iter(observed.connections.iter().map(|it| it.destination.1)),
        [remote]
    );
}
