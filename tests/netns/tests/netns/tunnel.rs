//! Programs do the work of the tunnel's device, and neither the wire nor the host's rules can tell
//! (ADR 388).

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;

use etherparse::PacketBuilder;
use nix::sys::socket::{setsockopt, sockopt};
use skep_abi::{Metric, OVERLAY_VNI, TUNNEL_MAC, TUNNEL_PORT};
use skep_cni::OVERLAY;
use skep_logic::{IpHeader, tunnel_len};
use skep_netmodel::RoutingMode::Vxlan;
use skep_netns::{
    Cluster, INTERFACE, Member, Offload, POD_PORT, Setup, ask, call, datagrams, datagrams_at,
    require, set_offload, there_and_back,
};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, Protocol, Socket, Type};

use crate::hop_cache::{
    BURST, WITHIN, add_multipath_route, assert_flows_spread, burst, run, wait_for_replies,
};

/// Bytes from the outer UDP header to the inner IP header.
const SHIM_LEN: usize = 30;

fn cluster(over_ipv6: bool) -> Cluster {
    Cluster::new(&Setup {
        routing: Vxlan,
        over_ipv6,
        ..Setup::default()
    })
}

fn socket(cluster: &Cluster, family: usize) -> UdpSocket {
    let to = cluster.pod(1, 0).addresses[family];
    datagrams(&cluster.pod(0, 0).netns, 0, to)
}

/// The packets that a node's tunnel device has sent and received while `f` ran.
fn through_device(node: &Member, f: impl FnOnce()) -> [u64; 2] {
    let packets = || {
        let shown = run(&node.netns, &format!("ip -json -stats link show {OVERLAY}"));
        let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
        ["tx", "rx"].map(|way| shown[0]["stats64"][way]["packets"].as_u64().unwrap())
    };
    let before = packets();
    f();
    let after = packets();
    [0, 1].map(|way| after[way] - before[way])
}

/// Waits until most packets of a socket bypass the node's device.
fn wait_for_bypass(node: &Member, socket: &UdpSocket) {
    wait_until("packets past the device", WITHIN, || {
        let passed = through_device(node, || burst(socket));
        Ok(passed.iter().all(|it| *it < BURST / 2))
    })
    .unwrap();
}

/// Makes the kernel segment, checksum and merge packets as NICs do, where veths would trust.
fn as_on_a_wire(cluster: &Cluster) {
    for node in &cluster.nodes {
        set_offload(&node.netns, INTERFACE, Offload::Checksums, false);
        set_offload(&node.netns, INTERFACE, Offload::Gro, true);
        set_offload(&cluster.switch, &node.spec.name, Offload::Checksums, false);
    }
}

/// Copies the frames of all interfaces in a namespace.
struct Tap(Socket);

impl Tap {
    fn open(netns: &Netns) -> Self {
        let all = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        let open = || Socket::new(Domain::PACKET, Type::from(libc::SOCK_RAW), Some(all));
        let socket = netns.enter(open).unwrap().unwrap();
        socket.set_nonblocking(true).unwrap();
        setsockopt(&socket, sockopt::RcvBuf, &(8 << 20)).unwrap();
        Self(socket)
    }

    /// The frames since the last call that have this source, with their IP headers.
    fn frames_from(&self, source: IpAddr) -> Vec<(IpHeader, Vec<u8>)> {
        let mut frames = Vec::new();
        let mut buffer = vec![0; 1 << 17];
        while let Ok(len) = (&self.0).read(&mut buffer) {
            let ip = IpHeader::parse(&buffer[..len]).unwrap_or_default();
            let ip = ip.filter(|ip| ip.src == source.into());
            frames.extend(ip.map(|ip| (ip, buffer[..len].to_vec())));
        }
        frames
    }

    /// The distinct outer headers of a node's tunnel packets, without what differs for each.
    fn outer_headers(&self, node: &Member) -> BTreeSet<Vec<u8>> {
        let frames = self.frames_from(node.spec.addresses[0]).into_iter();
        frames
            .filter(|(ip, frame)| frame[ip.l4 + 2..ip.l4 + 4] == TUNNEL_PORT.to_be_bytes())
            .map(|(ip, mut frame)| {
                if ip.v4 {
                    // The identification and the header checksum.
                    frame[18..20].fill(0);
                    frame[24..26].fill(0);
                }
                frame.truncate(ip.l4 + SHIM_LEN);
                frame
            })
            .collect()
    }
}

fn set_tos(socket: &UdpSocket, tos: i32) {
    let set = if socket.local_addr().unwrap().is_ipv4() {
        setsockopt(socket, sockopt::Ipv4Tos, &tos)
    } else {
        setsockopt(socket, sockopt::Ipv6TClass, &tos)
    };
    set.unwrap();
}

#[test]
fn programs_write_the_same_headers_as_the_device() {
    for over_ipv6 in [false, true] {
        let cluster = cluster(over_ipv6);
        as_on_a_wire(&cluster);
        let node = &cluster.nodes[0];
        let tap = Tap::open(&cluster.switch);

        let mut ports = BTreeSet::new();
        for (family, tos) in [0, 1]
            .into_iter()
            .flat_map(|it| [0, 1, 0x12, 3].map(|tos| (it, tos)))
        {
            let socket = socket(&cluster, family);
            set_tos(&socket, tos);
            // The cache is empty, so the first packet takes the device.
            cluster.sync_interfaces().unwrap();
            wait_for_bypass(node, &socket);

            let headers = tap.outer_headers(node);
            assert_eq!(headers.len(), 1, "{over_ipv6} {family} {tos}: {headers:x?}");
            let header = headers.first().unwrap();
            ports.insert(header[header.len() - SHIM_LEN..][..2].to_vec());
        }
        assert!(ports.len() > 4, "flows share their ports: {ports:?}");
    }
}

#[test]
fn streams_and_segmented_datagrams_arrive_whichever_node_bypasses() {
    for over_ipv6 in [false, true] {
        let mut cluster = cluster(over_ipv6);
        exchange(&cluster);
        as_on_a_wire(&cluster);
        exchange(&cluster);

        let node = &mut cluster.nodes[1];
        node.kill();
        node.revive_with(|options| options.tunnel_bypass = false)
            .unwrap();
        node.adopt(&node.pods[0]).unwrap();
        exchange(&cluster);
        let socket = socket(&cluster, 0);
        let passed = through_device(&cluster.nodes[1], || burst(&socket));
        assert!(passed.iter().all(|it| *it >= BURST), "{passed:?}");
    }
}

fn exchange(cluster: &Cluster) {
    const SEGMENT_LEN: usize = 1_001;
    let pod = &cluster.pod(0, 0).netns;
    for (family, to) in cluster.pod(1, 0).addresses.into_iter().enumerate() {
        there_and_back(&mut call(pod, to).unwrap().2, 2 << 20);

        let socket = socket(cluster, family);
        wait_for_bypass(&cluster.nodes[0], &socket);
        setsockopt(&socket, sockopt::UdpGsoSegment, &(SEGMENT_LEN as i32)).unwrap();
        for segments in [1, 1, 5, 5] {
            socket.send(&vec![7; segments * SEGMENT_LEN]).unwrap();
            for _ in 0..segments {
                assert_eq!(socket.recv(&mut [0; 8_000]).unwrap(), SEGMENT_LEN);
            }
        }
    }

    // TCP would hide packets that are corrupted now and then.
    let nodes = cluster.nodes.iter();
    for netns in nodes.flat_map(|node| [&*node.netns, &node.pods[0].netns]) {
        let counters = run(netns, "nstat --ignore --noupdate");
        assert!(!counters.contains("CsumErrors"), "{counters}");
        assert!(!counters.contains("InHdrErrors"), "{counters}");
    }
}

#[test]
fn the_hosts_firewall_stops_the_tunnel_without_the_daemon() {
    for over_ipv6 in [false, true] {
        let cluster = cluster(over_ipv6);
        let node = &cluster.nodes[0];
        let socket = socket(&cluster, 0);
        node.kill();

        for hook in ["input", "output"] {
            wait_for_bypass(node, &socket);
            add_rule(node, hook, "drop");
            wait_for_replies(&socket, false);
            run(&node.netns, "nft delete table inet host");
            wait_for_replies(&socket, true);
        }
    }
}

fn add_rule(node: &Member, hook: &str, action: &str) {
    let kind = if action.contains("masquerade") {
        "nat"
    } else {
        "filter"
    };
    let chain = format!("type {kind} hook {hook} priority 0; udp dport {TUNNEL_PORT} {action};");
    let table = format!("nft table inet host {{ chain c {{ {chain} }}; }}");
    run(&node.netns, &table);
}

#[test]
fn packets_that_the_host_changes_or_encrypts_keep_to_the_device() {
    let cluster = cluster(false);
    let node = &cluster.nodes[0];
    for action in [
        "ip dscp set 10",
        "meta mark set 7",
        "meta priority set 5",
        "masquerade to :2000",
    ] {
        add_rule(node, "postrouting", action);
        cluster.sync_interfaces().unwrap();
        let socket = socket(&cluster, 0);
        let [sent, _] = through_device(node, || burst(&socket));
        assert!(sent >= BURST, "{action}: {sent}");
        run(&node.netns, "nft delete table inet host");
    }

    // No key is known, so the host must neither send nor accept such packets.
    let socket = socket(&cluster, 0);
    for direction in ["out", "in"] {
        let policy = format!("src 192.168.77.0/24 dst 192.168.77.0/24 proto udp dir {direction}");
        wait_for_bypass(node, &socket);
        let add = format!("ip xfrm policy add {policy} tmpl proto esp mode transport");
        run(&node.netns, &add);
        wait_for_replies(&socket, false);
        run(&node.netns, &format!("ip xfrm policy delete {policy}"));
        wait_for_replies(&socket, true);
    }
}

#[test]
fn a_packet_that_ipsec_has_decrypted_opens_no_way_for_others() {
    let cluster = cluster(false);
    let [a, b] = [0, 1].map(|node| cluster.nodes[node].spec.addresses[0]);
    let key = format!("0x{}", "5a".repeat(20));
    for (node, directions) in cluster.nodes.iter().zip([["out", "in"], ["in", "out"]]) {
        for ((src, dst), direction) in [(a, b), (b, a)].into_iter().zip(directions) {
            let ends = format!("src {src} dst {dst}");
            let esp = format!("{ends} proto esp spi 7 mode tunnel");
            let state = format!("xfrm state add {esp} aead rfc4106(gcm(aes)) {key} 128");
            let added = node.netns.ip(&state.split(' ').collect::<Vec<_>>());
            require(added.is_ok(), "a kernel with ESP");
            let policy = format!("ip xfrm policy add {ends} proto udp dir {direction} tmpl {esp}");
            run(&node.netns, &policy);
        }
    }

    let socket = socket(&cluster, 0);
    let passed = through_device(&cluster.nodes[1], || burst(&socket));
    assert!(passed.iter().all(|it| *it >= BURST), "{passed:?}");
}

/// A counter of a namespace's IP stack.
fn stack_counter(netns: &Netns, name: &str) -> u64 {
    let shown = run(netns, &format!("nstat --ignore --noupdate --zeros {name}"));
    let mut words = shown.split_whitespace().skip_while(|it| *it != name);
    words.nth(1).unwrap().parse().unwrap()
}

#[test]
fn no_segment_overtakes_those_that_take_the_device() {
    const ROUNDS: u64 = 100;
    let cluster = cluster(false);
    // The segments of a write then arrive together, and are not merged.
    let uplink = &cluster.nodes[0].netns;
    set_offload(uplink, INTERFACE, Offload::Checksums, false);
    let server = cluster.pod(1, 0);
    let mut stream = call(&cluster.pod(0, 0).netns, server.addresses[0])
        .unwrap()
        .2;

    for _ in 0..ROUNDS {
        // A full segment, and a short one.
        there_and_back(&mut stream, 1_500);
    }
    // A sender that moves to another CPU may reorder its own segments.
    let reordered = stack_counter(&server.netns, "TcpExtTCPOFOQueue");
    assert!(reordered < ROUNDS / 10, "{reordered}");
}

#[test]
fn packets_of_an_accepted_node_are_checked_like_those_from_the_device() {
    const CE: i32 = 3;
    let cluster = cluster(false);
    let [sender, receiver] = [0, 1].map(|node| &cluster.nodes[node]);
    let tunnel = SocketAddr::new(receiver.spec.addresses[0], TUNNEL_PORT);
    let socket = datagrams_at(&sender.netns, 0, tunnel);
    omit_checksums(&socket);

    let [own, other] = [0, 1].map(|node| match cluster.pod(node, 0).addresses[0] {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(_) => unreachable!(),
    });
    let packet = |vni: u32, source: [u8; 4]| {
        let mut bytes = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
        let mut ip = etherparse::Ipv4Header::new(0, 9, 17.into(), source, other).unwrap();
        ip.ecn = etherparse::IpEcn::Ect0;
        let builder = PacketBuilder::ethernet2(TUNNEL_MAC, TUNNEL_MAC)
            .ip(etherparse::IpHeaders::Ipv4(ip, <_>::default()))
            .udp(9, 9);
        builder.write(&mut bytes, b"x").unwrap();
        bytes
    };
    // Each follows a valid packet, which lets it bypass the device if its headers do.
    let send = |bytes: &[u8], outer_ecn: i32| {
        for _ in 0..BURST {
            set_tos(&socket, 2);
            socket.send(&packet(OVERLAY_VNI, own)).unwrap();
            set_tos(&socket, outer_ecn);
            socket.send(bytes).unwrap();
        }
    };
    let wait_for_all = |what: &str, count: &dyn Fn() -> u64| {
        wait_until(what, WITHIN, || Ok(count() == BURST)).unwrap();
    };

    // A busy kernel handles packets in batches, in which all that follow a sample take the device.
    let forged = || receiver.counter(Metric::DropTunnelSource);
    wait_until("forged packets past the device", WITHIN, || {
        let before = forged();
        let [_, passed] = through_device(receiver, || {
            send(&packet(OVERLAY_VNI, other), 2);
            wait_for_all("forged", &|| forged() - before);
        });
        Ok(passed < BURST)
    })
    .unwrap();
    send(&packet(OVERLAY_VNI + 1, own), 2);
    wait_for_all("another VNI", &|| receiver.counter(Metric::DropTunnelId));
    send(&packet(OVERLAY_VNI, own), CE);
    let pod = &cluster.pod(1, 0).netns;
    wait_for_all("congested", &|| stack_counter(pod, "IpExtInCEPkts"));
}

fn omit_checksums(socket: &UdpSocket) {
    let on: libc::c_int = 1;
    // SAFETY: the option's value is an `int`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NO_CHECK,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    assert_eq!(result, 0);
}

#[test]
fn outer_packets_keep_within_the_mtu_of_their_route() {
    const MTU: usize = 1_300;
    let cluster = cluster(false);
    as_on_a_wire(&cluster);
    let node = &cluster.nodes[0];
    let peer = cluster.nodes[1].spec.addresses[0];
    let route = format!("ip route add {peer} dev {INTERFACE} mtu {MTU}");
    run(&node.netns, &route);
    let tap = Tap::open(&cluster.switch);

    let to = cluster.pod(1, 0).addresses[0];
    let mut stream = call(&cluster.pod(0, 0).netns, to).unwrap().2;
    let socket = socket(&cluster, 0);
    let fitting = MTU - tunnel_len(true) - 28;
    for _ in 0..20 {
        // Two segments that are fragmented, and a short one that fits.
        there_and_back(&mut stream, 3_000);
        for len in [fitting, fitting + 1] {
            socket.send(&vec![7; len]).unwrap();
            assert_eq!(socket.recv(&mut [0; 2_000]).unwrap(), len);
        }

        let frames = tap.frames_from(node.spec.addresses[0]);
        let longest = frames.iter().map(|(_, frame)| frame.len()).max();
        assert_eq!(longest, Some(14 + MTU));
    }
}

#[test]
fn flows_spread_over_a_multipath_route_to_the_node() {
    for over_ipv6 in [false, true] {
        let cluster = cluster(over_ipv6);
        let to = cluster.pod(1, 0).addresses[0];
        let peer = cluster.nodes[1].spec.addresses[0];
        add_multipath_route(&cluster, peer);
        cluster.sync_interfaces().unwrap();
        let [sent, _] = through_device(&cluster.nodes[0], || assert_flows_spread(&cluster, to));
        assert!(sent < 400, "{sent} of 800 packets took the device");
    }
}

#[test]
fn a_capture_shows_every_packet_without_outer_headers() {
    let cluster = cluster(false);
    let node = &cluster.nodes[0];
    let socket = socket(&cluster, 0);
    wait_for_bypass(node, &socket);

    let kernel = node.datapath().inspect();
    let mut capture = kernel.capture(64, None).unwrap();
    let server = cluster.pod(1, 0).addresses[0];
    capture.renew(&[SocketAddr::new(server, POD_PORT)]).unwrap();
    let passed = through_device(node, || burst(&socket));
    assert!(passed.iter().all(|it| *it >= BURST), "{passed:?}");

    let packets = std::iter::from_fn(|| capture.next_packet());
    let headers = packets.map(|packet| IpHeader::parse(&packet.frame).unwrap().unwrap());
    let replies = headers.filter(|ip| ip.src == server.into());
    assert_eq!(replies.count() as u64, BURST);
    ask(&socket).unwrap();
}
