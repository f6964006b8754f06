//! A pod's source address is accepted only from where that pod is.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_abi::{Metric, TUNNEL_MAC, TUNNEL_PORT};
use skep_bpf::OVERLAY_VNI;
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{Cluster, INTERFACE, Member, POD_PORT, Setup, ask, call, datagrams};
use skep_testkit::{Netns, wait_until};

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
    use std::os::fd::AsRawFd as _;

    use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket};

    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let IpAddr::V4(own) = pod.addresses[0] else {
        panic!("the first address is IPv4")
    };
    let ether =
        etherparse::PacketBuilder::ethernet2(pod.attachment.pod_mac.0, pod.attachment.host_mac.0);
    let tagged = ether
        .single_vlan(7.try_into().unwrap())
        .ipv4(own.octets(), [192, 168, 77, 1], 64)
        .udp(9, 9);
    let mut frame = Vec::new();
    tagged.write(&mut frame, b"x").unwrap();
    let send = || {
        let interfaces = nix::ifaddrs::getifaddrs()
            .unwrap()
            .filter(|interface| interface.interface_name == "eth0");
        let interface = interfaces
            .filter_map(|interface| interface.address?.as_link_addr().copied())
            .next()
            .unwrap();
        let raw = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::empty(),
            None,
        )
        .unwrap();
        sendto(raw.as_raw_fd(), &frame, &interface, MsgFlags::empty()).unwrap();
    };
    pod.netns.enter(send).unwrap();
    let is_dropped = || Ok(node.counter(Metric::DropMalformed) == 1);
    skep_testkit::wait_until("the drop", std::time::Duration::from_secs(60), is_dropped).unwrap();
    assert_eq!(node.counter(Metric::PodToLink), 0);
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
