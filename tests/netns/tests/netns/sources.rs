//! A pod's source address is accepted only from where that pod is.

use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use etherparse::PacketBuilder;
use nix::sys::socket::{LinkAddr, MsgFlags, sendto};
use skep_abi::{KERNEL_LAYOUT, KernelLayout, Metric, TUNNEL_MAC, TUNNEL_PORT};
use skep_bpf::OVERLAY_VNI;
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{
    Cluster, INTERFACE, Member, POD_PORT, Setup, ask, call, datagrams, write_element,
};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, Socket, Type};

use crate::hop_cache::WITHIN;

/// Sends a datagram, and waits until the node counts it.
fn is_counted(
    node: &Member,
    metric: Metric,
    (from, own): (&Netns, IpAddr),
    to: SocketAddr,
    payload: &[u8],
) {
    let before = node.counter(metric);
    from.enter(|| UdpSocket::bind((own, 0))?.send_to(payload, to))
        .unwrap()
        .unwrap();
    wait_until(metric.name(), Duration::from_secs(30), || {
        Ok(node.counter(metric) > before)
    })
    .unwrap();
}

/// A VXLAN header and an IPv4 frame without content.
fn encapsulated(src: IpAddr, dst: IpAddr) -> Vec<u8> {
    let (IpAddr::V4(src), IpAddr::V4(dst)) = (src, dst) else {
        panic!("the inner packet is IPv4")
    };
    let vxlan = [[8, 0, 0, 0], (OVERLAY_VNI << 8).to_be_bytes()].concat();
    let ip = [
        &[0x45, 0, 0, 40, 0, 0, 0, 0, 64, 253, 0, 0][..],
        &src.octets(),
        &dst.octets(),
        &[0; 20],
    ]
    .concat();
    [&vxlan[..], &TUNNEL_MAC, &TUNNEL_MAC, &[8, 0], &ip].concat()
}

#[test]
fn a_tunnel_packet_comes_from_the_node_that_has_its_source() {
    let cluster = Cluster::new(&Setup {
        routing: Vxlan,
        nodes: 3,
        ..Setup::default()
    });
    let [target, sender, third] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    let end = SocketAddr::new(target.spec.addresses[0], TUNNEL_PORT);
    let to = target.pods[0].addresses[0];
    let node = (&*sender.netns, sender.spec.addresses[0]);
    let stranger = (&cluster.outside, skep_netns::OUTSIDE);
    let own = sender.pods[0].addresses[0];
    let elsewhere = IpAddr::from([198, 51, 100, 1]);
    for source in [own, sender.spec.addresses[0], elsewhere] {
        is_counted(
            target,
            Metric::RemoteDelivery,
            node,
            end,
            &encapsulated(source, to),
        );
        is_counted(
            target,
            Metric::DropTunnelSource,
            stranger,
            end,
            &encapsulated(source, to),
        );
    }
    for source in [third.pods[0].addresses[0], third.spec.addresses[0], to] {
        is_counted(
            target,
            Metric::DropTunnelSource,
            node,
            end,
            &encapsulated(source, to),
        );
    }
    assert_eq!(
        (
            target.counter(Metric::RemoteDelivery),
            target.counter(Metric::DropTunnelSource)
        ),
        (3, 6)
    );
}

#[test]
fn a_pod_cannot_send_to_the_tunnel_port_of_a_host() {
    let cluster = Cluster::new(&Setup {
        routing: Vxlan,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    for family in 0..2 {
        let from = (&pod.netns, pod.addresses[family]);
        let outside = [skep_netns::OUTSIDE, skep_netns::OUTSIDE_V6][family];
        for host in [
            node.spec.addresses[family],
            cluster.nodes[1].spec.addresses[family],
            outside,
        ] {
            is_counted(
                node,
                Metric::DropTunnelPort,
                from,
                SocketAddr::new(host, TUNNEL_PORT),
                b"x",
            );
        }
        let other_pod = SocketAddr::new(cluster.pod(1, 0).addresses[family], TUNNEL_PORT);
        is_counted(
            &cluster.nodes[1],
            Metric::RemoteDelivery,
            from,
            other_pod,
            b"x",
        );
    }
}

#[test]
fn the_tunnel_uses_the_nodes_address_whichever_the_route_prefers() {
    let cluster = Cluster::new(&Setup {
        routing: Vxlan,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let to = cluster.pod(1, 0).addresses[0];
    let peer = cluster.nodes[1].spec.addresses[0].to_string();
    node.netns
        .ip(&["addr", "add", "192.168.77.200/24", "dev", INTERFACE])
        .unwrap();
    node.netns
        .ip(&[
            "route",
            "add",
            &peer,
            "dev",
            INTERFACE,
            "src",
            "192.168.77.200",
        ])
        .unwrap();
    ask(&datagrams(&cluster.pod(0, 0).netns, 0, to)).unwrap();
    call(&node.netns, to).unwrap();
}

#[test]
fn a_host_on_the_link_cannot_use_the_address_of_a_pod_that_cannot_be_there() {
    for (routing, owner, is_assigned) in [
        (Native, 0, true),
        (Native, 0, false),
        (Vxlan, 0, true),
        (Vxlan, 1, true),
    ] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        for family in 0..2 {
            let source = cluster.pod(owner, 1).addresses[family];
            let to = node.pods[0].addresses[family];
            let source = if is_assigned {
                source
            } else {
                node.spec.pod_cidrs[family].hosts().nth(200).unwrap()
            };
            let options = [&[][..], &["nodad"]][family];
            cluster
                .outside
                .ip(&[
                    &["addr", "add", &source.to_string(), "dev", INTERFACE],
                    options,
                ]
                .concat())
                .unwrap();
            cluster
                .outside
                .ip(&[
                    "route",
                    "add",
                    &to.to_string(),
                    "via",
                    &node.spec.addresses[family].to_string(),
                ])
                .unwrap();
            // So the neighbour is known, and need not answer to the borrowed address.
            let _refused = call(&cluster.outside, node.spec.addresses[family]);
            is_counted(
                node,
                Metric::DropPodSource,
                (&cluster.outside, source),
                SocketAddr::new(to, POD_PORT),
                b"x",
            );
        }
        assert_eq!(node.counter(Metric::RemoteDelivery), 0);
    }
}

#[test]
fn a_pod_cannot_send_on_a_vlan() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let IpAddr::V4(own) = pod.addresses[0] else {
        panic!("the first address is IPv4")
    };
    let ether = PacketBuilder::ethernet2(pod.attachment.pod_mac.0, pod.attachment.host_mac.0);
    let tagged = ether
        .single_vlan(7.try_into().unwrap())
        .ipv4(own.octets(), [192, 168, 77, 1], 64)
        .udp(9, 9);
    let mut frame = Vec::new();
    tagged.write(&mut frame, b"x").unwrap();
    send_from_sandbox(&pod.netns, &frame, None);
    let is_dropped = || Ok(node.counter(Metric::DropMalformed) == 1);
    skep_testkit::wait_until("the drop", std::time::Duration::from_secs(60), is_dropped).unwrap();
    assert_eq!(node.counter(Metric::PodToLink), 0);
}

/// Sends a frame as a sandbox does. With `checksum`, it asks the device to sum from an offset on,
/// and to write the result this many bytes further (`virtio_net_hdr`).
fn send_from_sandbox(pod: &Netns, frame: &[u8], checksum: Option<(u16, u16)>) {
    let (start, offset) = checksum.unwrap_or_default();
    let header = [checksum.is_some().into(), 0, 0, start, offset].map(u16::to_le_bytes);
    let send = || {
        let socket = offloading_socket(0);
        let message = [header.as_flattened(), frame].concat();
        sendto(
            socket.as_raw_fd(),
            &message,
            &pod_interface(),
            MsgFlags::empty(),
        )
        .unwrap();
    };
    pod.enter(send).unwrap();
}

/// A packet socket whose frames begin with a `virtio_net_hdr`. It receives those of `ethertype`.
fn offloading_socket(ethertype: u16) -> Socket {
    const PACKET_VNET_HDR: i32 = 15;
    let protocol = i32::from(ethertype.to_be()).into();
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
    let on = 1_i32;
    // SAFETY: the value is an integer of this length.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            PACKET_VNET_HDR,
            (&raw const on).cast(),
            4,
        )
    };
    assert_eq!(set, 0);
    socket.set_read_timeout(Some(WITHIN)).unwrap();
    socket
}

/// The start and the offset of the checksum that an [`offloading_socket`] receives with a frame.
fn received_offload(mut socket: &Socket, frame: &[u8], l4: u16) -> (u16, u16) {
    const HEADER_LEN: usize = 10;
    let mut buffer = [0; 2_048];
    loop {
        let len = socket.read(&mut buffer).unwrap();
        let (header, received) = buffer[..len].split_at(HEADER_LEN);
        if received.get(l4.into()..) == frame.get(l4.into()..) {
            let word = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
            return (word(6), word(8));
        }
    }
}

/// The interface of the pod whose network namespace the thread is in.
fn pod_interface() -> LinkAddr {
    let interfaces = nix::ifaddrs::getifaddrs().unwrap();
    interfaces
        .filter(|interface| interface.interface_name == "eth0")
        .find_map(|interface| interface.address?.as_link_addr().copied())
        .unwrap()
}

#[test]
fn a_pod_offloads_no_checksum_into_the_headers() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let [pod, peer] = [0, 1].map(|index| cluster.pod(0, index));
    let is_delivered = |frame: &[u8], checksum| {
        let counters = || [Metric::LocalDelivery, Metric::DropMalformed].map(|it| node.counter(it));
        let before = counters();
        send_from_sandbox(&pod.netns, frame, checksum);
        wait_until("a verdict", Duration::from_secs(30), || {
            Ok(counters() != before)
        })
        .unwrap();
        counters()[1] == before[1]
    };

    for family in [0, 1] {
        let ip = || {
            let ether =
                PacketBuilder::ethernet2(pod.attachment.pod_mac.0, pod.attachment.host_mac.0);
            match (pod.addresses[family], peer.addresses[family]) {
                (IpAddr::V4(src), IpAddr::V4(dst)) => ether.ipv4(src.octets(), dst.octets(), 64),
                (IpAddr::V6(src), IpAddr::V6(dst)) => ether.ipv6(src.octets(), dst.octets(), 64),
                _ => panic!("pods have their families in one order"),
            }
        };
        // The peer answers none of these.
        let _sink = peer
            .netns
            .enter(|| UdpSocket::bind((peer.addresses[family], 9)).unwrap());
        let [mut udp, mut tcp, mut icmp] = [const { Vec::new() }; 3];
        ip().udp(9, 9).write(&mut udp, &[0; 8]).unwrap();
        ip().tcp(9, 9, 0, 0).rst().write(&mut tcp, &[0; 8]).unwrap();
        if family == 0 {
            ip().icmpv4_echo_reply(9, 9)
                .write(&mut icmp, &[0; 8])
                .unwrap();
        } else {
            ip().icmpv6_echo_reply(9, 9)
                .write(&mut icmp, &[0; 8])
                .unwrap();
        }

        let l4 = [34, 54][family];
        for (frame, own) in [(&udp, 6), (&tcp, 16)] {
            assert!(is_delivered(frame, None));
            assert!(is_delivered(frame, Some((l4, own))));
            // Some kernels move the checksum to its own field when a frame leaves the namespace.
            let is_stopped = |checksum| {
                let all = libc::ETH_P_ALL as u16;
                let tap = peer.netns.enter(|| offloading_socket(all)).unwrap();
                !is_delivered(frame, Some(checksum))
                    || received_offload(&tap, frame, l4) == (l4, own)
            };
            // As for the inner packet of a tunnel.
            assert_eq!(is_stopped((l4 + own + 4, 2)), *frame == tcp);
            // The length, or the window.
            assert!(is_stopped((l4, own - 2)));
        }
        assert!(is_delivered(&icmp, None));
        assert!(!is_delivered(&icmp, Some((l4, 2))));

        if family == 1 {
            // As on a kernel that programs cannot read.
            let unknown = KernelLayout::default();
            write_element(node.pin_dir(), &KERNEL_LAYOUT, &0_u32, &unknown).unwrap();
            assert!(is_delivered(&udp, None) && !is_delivered(&udp, Some((l4, 6))));
            // The RST has no socket.
            let connect = || TcpStream::connect_timeout(&(peer.addresses[1], 9).into(), WITHIN);
            let error = pod.netns.enter(connect).unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        }
    }
}

#[test]
fn a_frame_with_a_second_tag_and_no_vlan_is_dropped() {
    const DROP: i32 = 2;
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let is_dropped = |ethertype: [u8; 2]| {
        let ifindex = nix::net::if_::if_nametoindex(INTERFACE).unwrap();
        let mut frame = [&[0; 12][..], &ethertype, &[0; 50]].concat();
        node.datapath()
            .inspect()
            .test_run(&format!("host_ingress_{ifindex}"), &mut frame, ifindex)
            .unwrap()
            == DROP
    };
    let lldp = [0x88, 0xcc];
    assert_eq!(
        node.netns
            .enter(|| [[0x81, 0x00], [0x88, 0xa8], lldp].map(is_dropped))
            .unwrap(),
        [true, true, false]
    );
}
