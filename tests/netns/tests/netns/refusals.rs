//! Rejection of packets with IP options or extension headers, and of fragments.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd as _};
use std::time::Duration;

use skep_netmodel::RoutingMode::Vxlan;
use skep_netmodel::{Backend, Change, Protocol};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, backend, cluster_ip, datagrams_at, node_port,
    service,
};
use skep_testkit::{Netns, wait_until};

use crate::mtu::{learns, path_mtu, unfragmented};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const VIPS: [&str; 2] = ["10.96.0.10", "fd00:96::10"];
const PORT: u16 = 30_080;

/// Serves UDP or TCP, at a ClusterIP and a node port of each family.
fn serve(protocol: Protocol, backends: impl Fn(usize) -> Vec<Backend>) -> Vec<Change> {
    let one = |family: usize| {
        let vip: std::net::IpAddr = VIPS[family].parse().unwrap();
        let name = format!("{protocol}{family}");
        let Change::Set(mut spec) = service(
            &name,
            protocol,
            &[cluster_ip(vip, 80), node_port(PORT)],
            &backends(family),
        ) else {
            panic!("a service is set")
        };
        std::sync::Arc::make_mut(&mut spec).name.v6 = family == 1;
        Change::Set(spec)
    };
    (0..2).map(one).collect()
}

/// Adds IPv4 options or IPv6 destination options without effect to a socket's packets.
fn add_options(socket: &impl AsRawFd, to: SocketAddr) {
    let (level, option, value) = if to.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_OPTIONS, &[1, 1, 1, 1][..])
    } else {
        (
            libc::IPPROTO_IPV6,
            libc::IPV6_DSTOPTS,
            &[0, 0, 1, 4, 0, 0, 0, 0][..],
        )
    };
    // SAFETY: the value lives until the call returns, and the length is correct.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            value.as_ptr().cast(),
            value.len() as libc::socklen_t,
        )
    };
    assert_eq!(ret, 0, "{}", std::io::Error::last_os_error());
}

/// Connects with such options in all packets.
fn connect_with_options(from: &Netns, to: SocketAddr) -> std::io::Result<()> {
    let family = if to.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    // SAFETY: the call takes no pointer.
    let fd = from
        .enter(|| unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) })
        .unwrap();
    assert!(fd >= 0, "{}", std::io::Error::last_os_error());
    // SAFETY: the descriptor is new, and nothing else owns it.
    let socket = unsafe { TcpStream::from_raw_fd(fd) };
    add_options(&socket, to);
    // This limits `connect`, too.
    socket.set_write_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let connected = match to {
        SocketAddr::V4(to) => {
            nix::sys::socket::connect(fd, &nix::sys::socket::SockaddrIn::from(to))
        }
        SocketAddr::V6(to) => {
            nix::sys::socket::connect(fd, &nix::sys::socket::SockaddrIn6::from(to))
        }
    };
    Ok(connected?)
}

fn is_refused(socket: &UdpSocket, payload: &[u8]) {
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    socket.send(payload).unwrap();
    let error = socket.recv(&mut [0; 8]).unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::ConnectionRefused,
        "{:?}: {error}",
        socket.peer_addr()
    );
}

#[test]
fn without_a_backend_options_and_parts_are_refused_too() {
    let cluster = Cluster::new(&Setup::default());
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        cluster.nodes[0]
            .datapath()
            .apply_services(&serve(protocol, |_| Vec::new()))
            .unwrap();
    }
    for (family, vip) in VIPS.iter().enumerate() {
        let vip = SocketAddr::new(vip.parse().unwrap(), 80);
        let own = SocketAddr::new(cluster.nodes[0].spec.addresses[family], PORT);
        for (from, to) in [(&cluster.pod(0, 0).netns, vip), (&cluster.outside, own)] {
            assert_eq!(
                connect_with_options(from, to).unwrap_err().kind(),
                ErrorKind::ConnectionRefused,
                "{to}"
            );
            let socket = datagrams_at(from, 0, to);
            is_refused(&socket, &[7; 8_000]);
            add_options(&socket, to);
            is_refused(&socket, b"who");
        }
    }
}

/// Applications connect UDP sockets, to any port, to learn their source address.
#[test]
fn a_udp_socket_connects_at_other_ports_and_its_datagrams_are_refused() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    node.datapath()
        .apply_services(&serve(Protocol::Udp, |_| Vec::new()))
        .unwrap();
    for (family, router) in [("-4", OUTSIDE), ("-6", OUTSIDE_V6)] {
        node.netns
            .ip(&[
                family,
                "route",
                "add",
                "default",
                "via",
                &router.to_string(),
            ])
            .unwrap();
    }
    node.inside(|| {
        for (family, vip) in VIPS.iter().enumerate() {
            let to = SocketAddr::new(vip.parse().unwrap(), 81);
            for (from, own) in [
                (&pod.netns, pod.addresses[family]),
                (&*node.netns, node.spec.addresses[family]),
            ] {
                let socket = datagrams_at(from, 0, to);
                assert_eq!(socket.local_addr().unwrap().ip(), own);
                is_refused(&socket, b"who");
            }
        }
    });
}

#[test]
fn an_external_client_learns_the_tunnel_mtu() {
    let cluster = Cluster::new(&Setup {
        routing: Vxlan,
        ..Setup::default()
    });
    for (node, other) in [(0, 1), (1, 0)] {
        let changes = serve(Protocol::Udp, |family| {
            vec![backend(cluster.pod(other, 0).addresses[family], POD_PORT)]
        });
        cluster.nodes[node]
            .datapath()
            .apply_services(&changes)
            .unwrap();
    }
    for address in &cluster.nodes[0].spec.addresses {
        let to = SocketAddr::new(*address, PORT);
        let socket = unfragmented(&cluster.outside, to);
        add_options(&socket, to);
        learns(&socket, 1_420, 1_450);
    }
    // IPv6 fragments have the size of the path MTU that the client knows.
    let to = SocketAddr::new(cluster.nodes[1].spec.addresses[1], PORT);
    let socket = datagrams_at(&cluster.outside, 0, to);
    socket
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let block = [7; 8_000];
    wait_until("a datagram in parts", REPLY_TIMEOUT, || {
        let _ = socket.send(&block);
        Ok(socket
            .recv(&mut [0; 9_000])
            .is_ok_and(|len| len == block.len()))
    })
    .unwrap();
    assert_eq!(path_mtu(&socket), 1_450);
}
