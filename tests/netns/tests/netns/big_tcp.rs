//! BIG TCP: packets of more than 64 KiB, whose IP and UDP headers have the length 0.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use skep_abi::Metric;
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netns::{
    Cluster, INTERFACE, OUTSIDE, OUTSIDE_V6, Setup, call, call_at, on_one_cpu, require,
    there_and_back, write_sysctl,
};
use skep_testkit::{Netns, wait_until};

use crate::announce::{ADDRESSES, serve};
use crate::reordering::enter_at;

const GSO_MAX_SIZE: u32 = 180_000;

/// Raises the GSO limits of an interface. Older versions of `ip` cannot set that of IPv4. False if
/// the kernel refuses.
fn allow_big_packets(netns: &Netns, interface: &str) -> bool {
    const IFLA_GSO_MAX_SIZE: u32 = 41;
    const IFLA_GSO_IPV4_MAX_SIZE: u32 = 63;
    let set = || {
        let kind =
            u32::from(libc::RTM_SETLINK) | ((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u32) << 16;
        let header = [48, kind, 0, 0];
        let interface = [0, nix::net::if_::if_nametoindex(interface).unwrap(), 0, 0];
        let sizes = [
            IFLA_GSO_MAX_SIZE << 16 | 8,
            GSO_MAX_SIZE,
            IFLA_GSO_IPV4_MAX_SIZE << 16 | 8,
            GSO_MAX_SIZE,
        ];
        let request: Vec<u8> = [header, interface, sizes]
            .concat()
            .into_iter()
            .flat_map(u32::to_le_bytes)
            .collect();
        let netlink = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            None,
        )
        .unwrap();
        send(netlink.as_raw_fd(), &request, MsgFlags::empty()).unwrap();
        let mut answer = [0; 128];
        recv(netlink.as_raw_fd(), &mut answer, MsgFlags::empty()).unwrap();
        answer[16..20] == [0; 4]
    };
    write_sysctl(netns, "net/ipv4/tcp_min_tso_segs", "100").unwrap();
    netns.enter(set).unwrap()
}

/// Exchanges data until the client has seen a packet of more than 64 KiB.
fn carries_big_packets(client: &Netns, mut stream: TcpStream) {
    let open = || {
        socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::EthAll,
        )
        .unwrap()
    };
    wait_until("a big packet", Duration::from_secs(60), || {
        let tap = client.enter(open)?;
        nix::sys::socket::setsockopt(&tap, nix::sys::socket::sockopt::RcvBufForce, &(32 << 20))?;
        there_and_back(&mut stream, 2 << 20);
        let next = || {
            recv(
                tap.as_raw_fd(),
                &mut [0; 1],
                MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC,
            )
            .ok()
        };
        Ok(std::iter::from_fn(next).any(|len| len > 70_000))
    })
    .unwrap();
}

#[test]
fn ipv4_is_forwarded_and_translated() {
    forwards_and_translates(Native, 0);
}

#[test]
fn ipv6_is_forwarded_and_translated() {
    forwards_and_translates(Native, 1);
}

#[test]
fn ipv4_crosses_the_tunnel() {
    forwards_and_translates(Vxlan, 0);
}

#[test]
fn ipv6_crosses_the_tunnel() {
    forwards_and_translates(Vxlan, 1);
}

/// `family` is 0 for IPv4, and 1 for IPv6.
fn forwards_and_translates(routing: RoutingMode, family: usize) {
    // On a veth, two CPUs may track one end's segments at once, and lose a number (ADR 372). Its
    // ACK is then outside the window, which would look like a wrong length.
    on_one_cpu(|| transfer_on_all_paths(routing, family));
}

fn transfer_on_all_paths(routing: RoutingMode, family: usize) {
    // Older kernels accept the size for IPv4, and ignore it.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let is_old = release.starts_with("6.1.") || release.starts_with("6.2.");
    require(
        family == 1 || !is_old,
        "BIG TCP for IPv4, which came with Linux 6.3",
    );

    let cluster = Cluster::new(&Setup {
        routing,
        ..Setup::default()
    });
    if routing == Vxlan {
        for node in &cluster.nodes {
            require(
                allow_big_packets(&node.netns, skep_cni::OVERLAY),
                "a kernel with BIG TCP for VXLAN",
            );
        }
    }
    assert!(allow_big_packets(&cluster.outside, INTERFACE));
    for node in &cluster.nodes {
        assert!(
            allow_big_packets(&node.netns, INTERFACE)
                && allow_big_packets(&node.pods[0].netns, "eth0")
        );
        serve(node, &[cluster.pod(0, 0)], false);
    }
    enter_at(&cluster, 1);
    let pod = &cluster.pod(1, 0).netns;
    let outside = [OUTSIDE, OUTSIDE_V6][family];
    for to in [cluster.pod(0, 0).addresses[family], outside] {
        carries_big_packets(pod, call(pod, to).unwrap().2);
    }
    let service = SocketAddr::new(ADDRESSES[family], 80);
    carries_big_packets(
        &cluster.outside,
        call_at(&cluster.outside, service).unwrap().2,
    );

    for metric in [
        Metric::CtOutOfWindow,
        Metric::DropMalformed,
        Metric::DropNoRoute,
        Metric::Rejected,
        Metric::PodToStack,
    ] {
        assert!(
            cluster.nodes.iter().all(|node| node.counter(metric) == 0),
            "{routing}: {}",
            metric.name()
        );
    }
}
