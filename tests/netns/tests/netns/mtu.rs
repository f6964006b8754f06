//! Packets that are too large, and the errors that tell their sender.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netns::{
    Cluster, INTERFACE, OUTSIDE, POD_PORT, Setup, ask, call, datagrams, datagrams_at,
    there_and_back,
};
use skep_testkit::{Netns, wait_until};

/// Routers may limit the rate of errors, and the first one may be lost while neighbours are
/// resolved.
const WITHIN: Duration = Duration::from_secs(30);

fn cluster(routing: RoutingMode) -> Cluster {
    Cluster::new(&Setup {
        routing,
        ..Setup::default()
    })
}

/// Sends 1 MiB in both directions, by TCP and by datagrams of several sizes. The largest are
/// fragmented.
fn a_mebibyte(cluster: &Cluster, to: IpAddr) {
    let pod = cluster.pod(0, 0);
    let block: Vec<u8> = (0..1u32 << 20)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let (_, _, mut stream) = call(&pod.netns, to).unwrap();
    there_and_back(&mut stream, 1 << 20);
    let mut echo = vec![0; 65_536];
    let socket = datagrams(&pod.netns, 0, to);
    for size in [1_200, 8_000, 60_000] {
        for part in block.chunks(size) {
            socket.send(part).unwrap();
            let len = socket.recv(&mut echo).unwrap();
            assert!(
                echo[..len] == *part,
                "datagrams of {size} bytes to {to} change"
            );
        }
    }
}

#[test]
fn a_mebibyte_arrives_natively() {
    let cluster = cluster(Native);
    cluster
        .pod(1, 0)
        .addresses
        .into_iter()
        .for_each(|to| a_mebibyte(&cluster, to));
}

#[test]
fn a_mebibyte_arrives_through_the_tunnel() {
    let cluster = cluster(Vxlan);
    cluster
        .pod(1, 0)
        .addresses
        .into_iter()
        .for_each(|to| a_mebibyte(&cluster, to));
}

#[test]
fn pod_mtu_follows_the_uplink() {
    for (routing, mtu) in [(Native, 1500), (Vxlan, 1450)] {
        let cluster = cluster(routing);
        assert_eq!(cluster.nodes[0].network.mtu(), mtu);
        let output = cluster
            .pod(0, 0)
            .netns
            .command("ip")
            .unwrap()
            .args(["-o", "link", "show", "eth0"])
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(&format!("mtu {mtu} ")), "{text}");
    }
}

/// A socket that sends no fragments, so that it gets errors.
pub(crate) fn unfragmented(from: &Netns, to: SocketAddr) -> UdpSocket {
    let socket = datagrams_at(from, 0, to);
    let (level, option) = if to.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER)
    };
    let value = libc::IP_PMTUDISC_DO;
    let len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the value is an int that lives until the call returns.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            len,
        )
    };
    assert_eq!(ret, 0);
    socket
}

fn from_pod(cluster: &Cluster, to: IpAddr) -> UdpSocket {
    unfragmented(&cluster.pod(0, 0).netns, SocketAddr::new(to, POD_PORT))
}

pub(crate) fn path_mtu(socket: &UdpSocket) -> i32 {
    let (level, option) = if socket.peer_addr().unwrap().is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU)
    };
    let mut value = 0i32;
    let mut len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the buffer is an int that lives until the call returns.
    let ret = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw mut value).cast(),
            &raw mut len,
        )
    };
    assert_eq!(ret, 0);
    value
}

/// Sends too large datagrams until the socket knows the MTU.
pub(crate) fn learns(socket: &UdpSocket, payload: usize, expected: i32) {
    let deadline = Instant::now() + WITHIN;
    while Instant::now() < deadline {
        let _ = socket.send(&vec![b'x'; payload]);
        if path_mtu(socket) == expected {
            let error = socket.send(&vec![b'x'; payload]).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
            // Datagrams queue up while a neighbour is resolved, which waits up to two seconds for a
            // new link's duplicate address detection. Each gets an error that makes one call fail.
            wait_until("the reply to a datagram within the MTU", WITHIN, || {
                Ok(ask(socket).is_ok())
            })
            .unwrap();
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!(
        "the path MTU to {:?} is {}, not {expected}",
        socket.peer_addr(),
        path_mtu(socket)
    );
}

#[test]
fn a_pod_learns_the_tunnel_mtu() {
    let cluster = cluster(Vxlan);
    // Both ends of the pod's veth get an MTU as if there were no tunnel.
    cluster
        .pod(0, 0)
        .netns
        .ip(&["link", "set", "eth0", "mtu", "1500"])
        .unwrap();
    let host_end = cluster
        .block_on(cluster.nodes[0].network.attachments())
        .remove(0)
        .host_ifname;
    cluster.nodes[0]
        .netns
        .ip(&["link", "set", &host_end, "mtu", "1500"])
        .unwrap();
    for to in cluster.pod(1, 0).addresses {
        learns(&from_pod(&cluster, to), 1_440, 1_450);
    }
}

#[test]
fn a_pod_learns_the_path_mtu_to_another_node() {
    let cluster = cluster(Native);
    let netns = &cluster.nodes[0].netns;
    netns
        .ip(&[
            "route",
            "change",
            "10.42.2.0/24",
            "via",
            "192.168.77.12",
            "proto",
            "0xd5",
            "mtu",
            "lock",
            "1400",
        ])
        .unwrap();
    netns
        .ip(&[
            "-6",
            "route",
            "change",
            "fd00:42:2::/64",
            "via",
            "fd00:77::12",
            "proto",
            "0xd5",
            "mtu",
            "lock",
            "1400",
        ])
        .unwrap();
    for to in cluster.pod(1, 0).addresses {
        learns(&from_pod(&cluster, to), 1_440, 1_400);
        a_mebibyte(&cluster, to);
    }
}

/// An interface with a smaller MTU is behind the host outside. Its errors come to the node's
/// address and port.
#[test]
fn a_pod_learns_the_mtu_of_an_external_router() {
    let cluster = cluster(Native);
    let router = &cluster.outside;
    let far = Netns::create(&format!("skr{}-far", std::process::id())).unwrap();
    router
        .ip(&[
            "link",
            "add",
            "far",
            "mtu",
            "1300",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            far.name(),
        ])
        .unwrap();
    far.ip(&["link", "set", "eth0", "mtu", "1300", "up"])
        .unwrap();
    for (netns, device, four, six) in [
        (router, "far", "192.0.2.1/24", "fd00:f::1/64"),
        (&far, "eth0", "192.0.2.2/24", "fd00:f::2/64"),
    ] {
        netns.ip(&["addr", "add", four, "dev", device]).unwrap();
        netns
            .ip(&["addr", "add", six, "dev", device, "nodad"])
            .unwrap();
        netns.ip(&["link", "set", device, "up"]).unwrap();
    }
    far.ip(&["route", "add", "default", "via", "192.0.2.1"])
        .unwrap();
    far.ip(&["-6", "route", "add", "default", "via", "fd00:f::1"])
        .unwrap();
    let forward = || {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").unwrap();
    };
    router.enter(forward).unwrap();
    let node = &cluster.nodes[0].netns;
    node.ip(&["route", "add", "192.0.2.0/24", "via", "192.168.77.1"])
        .unwrap();
    node.ip(&["-6", "route", "add", "fd00:f::/64", "via", "fd00:77::1"])
        .unwrap();
    let _server = skep_netns::Server::start_dual(&far, "far", POD_PORT);
    for to in ["192.0.2.2", "fd00:f::2"] {
        learns(&from_pod(&cluster, to.parse().unwrap()), 1_400, 1_300);
        let (name, _, mut stream) = call(&cluster.pod(0, 0).netns, to.parse().unwrap()).unwrap();
        assert_eq!(name, "far");
        let block = vec![7; 100_000];
        let mut writer = stream.try_clone().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| writer.write_all(&block).unwrap());
            stream.read_exact(&mut vec![0; block.len()]).unwrap();
        });
    }
}

#[test]
fn a_pod_learns_the_mtu_of_an_ipv4_route_that_is_not_locked() {
    let cluster = cluster(Native);
    cluster.nodes[0]
        .netns
        .ip(&[
            "route",
            "add",
            &OUTSIDE.to_string(),
            "dev",
            INTERFACE,
            "mtu",
            "1400",
        ])
        .unwrap();
    learns(&from_pod(&cluster, OUTSIDE), 1_440, 1_400);
}
