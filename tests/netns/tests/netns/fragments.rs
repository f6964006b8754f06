//! Fragmented datagrams and SCTP, from and to a pod that a policy selects, in both families.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::FromRawFd as _;
use std::time::Duration;

use serde_json::json;
use skep_abi::{Metric, PROTO_ICMP, PROTO_SCTP};
use skep_netns::{Cluster, POD_PORT, Setup, datagrams, datagrams_at};
use skep_testkit::Netns;

use crate::policy::{rises, set_policy};

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const SCTP_PORT: u16 = 9;

/// A node with two pods. The second one accepts UDP and SCTP at one port each, and may open no
/// flows.
fn stage() -> Cluster {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    let ports =
        json!([{"port": POD_PORT, "protocol": "UDP"}, {"port": SCTP_PORT, "protocol": "SCTP"}]);
    set_policy(
        &cluster.nodes[0],
        json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{"ports": ports}]}),
    );
    cluster
}

#[test]
fn fragments_go_with_the_first_of_them() {
    let cluster = stage();
    let node = &cluster.nodes[0];
    let asks = &cluster.pod(0, 0).netns;
    for to in cluster.pod(0, 1).addresses {
        let socket = datagrams(asks, 0, to);
        let block: Vec<u8> = (0..20_000).map(|i| (i / 7) as u8).collect();
        for _ in 0..3 {
            socket.send(&block).unwrap();
            let mut echo = vec![0; 65_536];
            assert_eq!(socket.recv(&mut echo).unwrap(), block.len(), "{to}");
            assert!(echo[..block.len()] == block, "{to}: the datagram changes");
        }
        let other = datagrams_at(asks, 0, (to, 9_999).into());
        // 13 fragments of 1,500 bytes follow the first.
        rises(node, Metric::DropIngressPolicy, 14, || {
            other.send(&block).unwrap();
        });
    }
}

#[test]
fn policy_is_enforced_on_sctp_by_its_ports() {
    let cluster = stage();
    let node = &cluster.nodes[0];
    let asks = cluster.pod(0, 0);
    let answers = cluster.pod(0, 1);
    for family in 0..2 {
        let from = asks.addresses[family];
        let to = answers.addresses[family];
        let here = raw(&asks.netns, from, PROTO_SCTP);
        let there = raw(&answers.netns, to, PROTO_SCTP);
        here.send_to(&packet(1_000, SCTP_PORT), (to, 0)).unwrap();
        assert_eq!(ports(&there, to), (1_000, SCTP_PORT));
        // A reply passes by its flow, and other packets are dropped.
        there.send_to(&packet(SCTP_PORT, 1_000), (from, 0)).unwrap();
        assert_eq!(ports(&here, from), (SCTP_PORT, 1_000));
        rises(node, Metric::DropEgressPolicy, 1, || {
            there.send_to(&packet(SCTP_PORT, 1_001), (from, 0)).unwrap();
        });
        rises(node, Metric::DropIngressPolicy, 1, || {
            here.send_to(&packet(1_000, SCTP_PORT + 1), (to, 0))
                .unwrap();
        });
    }
}

#[test]
fn an_icmp_error_passes_only_to_the_sender_of_what_it_quotes() {
    let cluster = stage();
    let node = &cluster.nodes[0];
    let asks = cluster.pod(0, 0);
    let answers = cluster.pod(0, 1);
    let (IpAddr::V4(from), IpAddr::V4(to)) = (asks.addresses[0], answers.addresses[0]) else {
        panic!("IPv4 is first")
    };
    let flow = datagrams(&asks.netns, 4_000, to.into());
    skep_netns::ask(&flow).unwrap();
    let header = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0];
    let ports = packet(4_000, POD_PORT);
    let error = [
        &[3, 3, 0, 0, 0, 0, 0, 0][..],
        &header,
        &from.octets(),
        &to.octets(),
        &ports,
    ]
    .concat();
    let socket = raw(&answers.netns, to.into(), PROTO_ICMP);
    rises(node, Metric::LocalDelivery, 1, || {
        assert!(socket.send_to(&error, (from, 0)).is_ok());
    });
    rises(node, Metric::DropEgressPolicy, 1, || {
        assert!(socket.send_to(&error, (skep_netns::OUTSIDE, 0)).is_ok());
    });
}

/// A raw socket. It also works for SCTP where the kernel does not support that.
pub(crate) fn raw(netns: &Netns, own: IpAddr, protocol: u8) -> UdpSocket {
    netns.enter(|| raw_here(own, protocol)).unwrap()
}

/// As [`raw`], in the thread's network namespace.
pub(crate) fn raw_here(own: IpAddr, protocol: u8) -> UdpSocket {
    let domain = if own.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    // SAFETY: the call takes no pointer; the descriptor is owned from here on.
    let fd = unsafe {
        libc::socket(
            domain,
            libc::SOCK_RAW | libc::SOCK_CLOEXEC,
            i32::from(protocol),
        )
    };
    assert!(fd >= 0, "{}", std::io::Error::last_os_error());
    // SAFETY: the descriptor is new, and nothing else owns it.
    let socket = unsafe { UdpSocket::from_raw_fd(fd) };
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    socket
}

/// An SCTP header (RFC 9260, 3.1) and an empty INIT, or the server's INIT ACK. It has no checksum.
fn packet(from: u16, to: u16) -> Vec<u8> {
    [
        &from.to_be_bytes()[..],
        &to.to_be_bytes(),
        &[0; 8],
        &[1 + u8::from(from == SCTP_PORT), 0, 0, 4],
    ]
    .concat()
}

/// Source and destination port of the next packet. IPv4 sockets also return the IP header.
fn ports(socket: &UdpSocket, own: IpAddr) -> (u16, u16) {
    let mut buffer = [0; 256];
    let len = socket.recv(&mut buffer).unwrap();
    let at = if own.is_ipv4() { 20 } else { 0 };
    assert!(len >= at + 4);
    let port = |at| u16::from_be_bytes([buffer[at], buffer[at + 1]]);
    (port(at), port(at + 2))
}
