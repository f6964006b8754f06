//! Large packets between a Service and a client outside.

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use skep_netmodel::RoutingMode::Vxlan;
use skep_netns::{Cluster, Setup, datagrams_at};
use skep_testkit::wait_until;

use crate::announce::{ADDRESSES, serve};
use crate::mtu::path_mtu;
use crate::reordering::enter_at;

/// Two nodes, and a Service with the pod of the first. Its clients come by the second.
fn stage(setup: &Setup, dsr: bool) -> Cluster {
    let cluster = Cluster::new(setup);
    cluster.nodes.iter().for_each(|node| serve(node, &[cluster.pod(0, 0)], dsr));
    enter_at(&cluster, 1);
    cluster
}

/// An IPv4 client whose packets routers may fragment.
fn fragmentable(cluster: &Cluster) -> UdpSocket {
    let socket = datagrams_at(&cluster.outside, 0, SocketAddr::new(ADDRESSES[0], 80));
    let value = libc::IP_PMTUDISC_DONT;
    let (at, len) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the value is an int that lives until the call returns.
    assert_eq!(unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, at, len) }, 0);
    socket
}

fn is_echoed(socket: &UdpSocket, len: usize) -> bool {
    let (block, mut echo): (Vec<u8>, _) = ((0..len).map(|i| (i / 7) as u8).collect(), vec![0; 65_536]);
    socket.send(&block).and_then(|_| socket.recv(&mut echo)).is_ok_and(|len| echo[..len] == block)
}

/// Sends datagrams until one is echoed. The first ones are lost while their sender learns an MTU.
fn is_eventually_echoed(socket: &UdpSocket, len: usize) {
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    wait_until("an echo", Duration::from_secs(30), || Ok(is_echoed(socket, len))).unwrap();
}

#[test]
fn datagrams_of_any_size_pass_the_tunnel() {
    for dsr in [false, true] {
        let cluster = stage(&Setup { routing: Vxlan, ..Setup::default() }, dsr);
        let socket = fragmentable(&cluster);
        for len in [1_422, 1_423, 1_472, 1_473, 1_475, 9_000, 60_000] {
            assert!(is_echoed(&socket, len), "{len} bytes, direct server return: {dsr}");
        }
    }
}

/// The kernel does not fragment an outer IPv6 packet.
#[test]
fn a_sender_without_df_learns_the_mtu_of_a_tunnel_over_ipv6() {
    let cluster = Cluster::new(&Setup { routing: Vxlan, over_ipv6: true, ..Setup::default() });
    serve(&cluster.nodes[1], &[cluster.pod(0, 0)], false);
    let via = cluster.nodes[1].spec.addresses[1].to_string();
    cluster.outside.ip(&["route", "add", &ADDRESSES[0].to_string(), "via", &via]).unwrap();
    let socket = fragmentable(&cluster);
    is_eventually_echoed(&socket, 9_000);
    assert_eq!(path_mtu(&socket), 1_430);
}
