//! The flow cache repeats exactly what the programs do, and ends when that would change.

use std::net::{IpAddr, Ipv4Addr};

use etherparse::PacketBuilder;
use nix::net::if_::if_nametoindex;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use skep_abi::{ENDPOINTS, Endpoint, Ip};
use skep_bpf::Inspector;
use skep_netmodel::{Protocol, RoutingMode};
use skep_netns::{Cluster, LINK, OUTSIDE, Setup, backend, cluster_ip, delete_element, node_port, service};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);
const REDIRECT: i32 = 7;

/// A sender at one hook of the first node.
#[derive(Clone)]
struct Flow {
    link: String,
    ifindex: u32,
    macs: [[u8; 6]; 2],
    from: (IpAddr, u16),
    to: (IpAddr, u16),
    is_tcp: bool,
}

impl Flow {
    fn of_pod(cluster: &Cluster, to: (IpAddr, u16), is_tcp: bool) -> Self {
        let pod = cluster.pod(0, 0);
        let (ifindex, macs) = (pod.attachment.host_ifindex, [pod.attachment.pod_mac.0, pod.attachment.host_mac.0]);
        Self { link: format!("pod_{ifindex}"), ifindex, macs, from: (pod.addresses[0], 40_000), to, is_tcp }
    }

    fn from_outside(cluster: &Cluster, port: u16, is_tcp: bool) -> Self {
        let (ifindex, to) = (if_nametoindex(LINK).unwrap(), (cluster.nodes[0].spec.addresses[0], port));
        Self {
            link: format!("host_ingress_{ifindex}"),
            ifindex,
            macs: [[2; 6]; 2],
            from: (OUTSIDE, 40_000),
            to,
            is_tcp,
        }
    }

    fn packet(&self, payload: &[u8], is_syn: bool) -> Vec<u8> {
        let (IpAddr::V4(from), IpAddr::V4(to)) = (self.from.0, self.to.0) else { unreachable!() };
        let ip = PacketBuilder::ethernet2(self.macs[0], self.macs[1]).ipv4(from.octets(), to.octets(), 64);
        let mut frame = Vec::new();
        match (self.is_tcp, is_syn) {
            (true, true) => ip.tcp(self.from.1, self.to.1, 1, 1_000).syn().write(&mut frame, payload),
            (true, false) => ip.tcp(self.from.1, self.to.1, 2, 1_000).ack(1).write(&mut frame, payload),
            (false, _) => ip.udp(self.from.1, self.to.1).write(&mut frame, payload),
        }
        .unwrap();
        frame
    }

    fn run(&self, kernel: &Inspector, mut packet: Vec<u8>) -> (i32, Vec<u8>) {
        (kernel.test_run(&self.link, &mut packet, self.ifindex).unwrap(), packet)
    }

    fn send(&self, kernel: &Inspector, len: usize) -> (i32, Vec<u8>) {
        self.run(kernel, self.packet(&vec![0; len], false))
    }
}

/// Runs a test on one CPU in the first node, which has a Service with a local backend on port
/// 30080, and one with a remote backend on port 30081.
fn with_node(routing: RoutingMode, test: impl FnOnce(&Cluster, &Inspector) + Send) {
    let cluster = Cluster::new(&Setup { routing, pods: 2, ..Setup::default() });
    for (node, port) in [(0, 80), (1, 81)] {
        let (frontends, backends) =
            ([cluster_ip(VIP, port), node_port(30_000 + port)], [backend(cluster.pod(node, 1).addresses[0], 8_080)]);
        let both = [Protocol::Tcp, Protocol::Udp].map(|of| service(&format!("{of}{port}"), of, &frontends, &backends));
        cluster.nodes[0].datapath().apply_services(&both).unwrap();
    }
    let pinned = || {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
        test(&cluster, &cluster.nodes[0].datapath().inspect());
    };
    cluster.nodes[0].netns.enter(pinned).unwrap();
}

#[test]
fn cached_packets_and_counters_equal_those_of_the_full_program() {
    for routing in [RoutingMode::Native, RoutingMode::Vxlan] {
        with_node(routing, |cluster, kernel| {
            let mut flows = Vec::new();
            for is_tcp in [false, true] {
                let direct = [0, 1].map(|node| (cluster.pod(node, 1).addresses[0], 9_000));
                let targets = [(VIP.into(), 80), (VIP.into(), 81), (OUTSIDE, 80)].into_iter().chain(direct);
                flows.extend(targets.map(|to| Flow::of_pod(cluster, to, is_tcp)));
                flows.extend([30_080, 30_081].map(|port| Flow::from_outside(cluster, port, is_tcp)));
            }
            let forwarded = || {
                let names = ["service_forward", "node_port_forward", "local_delivery"];
                let rows = kernel.counters().unwrap().into_iter().filter(|row| names.contains(&row.metric.name()));
                rows.map(|row| row.bytes).sum::<u64>()
            };
            // Each payload has another checksum. One datagram has none.
            let results = |flow: &Flow| {
                let mut packets: Vec<_> = (0..300u16).map(|it| flow.packet(&(it * 217).to_be_bytes(), false)).collect();
                packets[7][40..42].fill(0);
                let before = forwarded();
                (packets.into_iter().map(|packet| flow.run(kernel, packet)).collect::<Vec<_>>(), forwarded() - before)
            };
            for flow in &flows {
                assert_eq!(flow.run(kernel, flow.packet(&[], true)).0, REDIRECT);
                // Nothing is cached while debug lines are on.
                cluster.nodes[0].datapath().debug(true).unwrap();
                let full = results(flow);
                cluster.nodes[0].datapath().debug(false).unwrap();
                assert!(results(flow) == full, "{routing:?} {:?} TCP: {}", flow.to, flow.is_tcp);
            }
        });
    }
}

#[test]
fn an_entry_needs_no_table_and_ends_with_a_change_a_syn_or_its_age() {
    with_node(RoutingMode::Native, |cluster, kernel| {
        let (node, peer) = (&cluster.nodes[0], cluster.pod(0, 1));
        let flow = Flow::of_pod(cluster, (peer.addresses[0], 9_000), true);
        let delivered = flow.send(kernel, 100);
        let key = Ip::from(peer.addresses[0]);
        let attachment = &peer.attachment;
        let (ifindex, host_mac, pod_mac) = (attachment.host_ifindex, attachment.host_mac.0, attachment.pod_mac.0);
        let row = Endpoint { ifindex, host_mac, pod_mac, ..Endpoint::default() };
        // Whether a packet is still delivered after the peer's row is deleted behind the daemon's
        // back, and something has happened.
        let outlives = |event: &dyn Fn()| {
            skep_netns::write_element(node.pin_dir(), &ENDPOINTS, &key, &row).unwrap();
            skep_netns::flush_flow_caches(node.pin_dir());
            assert_eq!(flow.send(kernel, 100), delivered);
            delete_element(node.pin_dir(), &ENDPOINTS, &key).unwrap();
            event();
            flow.send(kernel, 100) == delivered
        };
        // A busy machine may take longer than an entry lives.
        assert!((0..100).any(|_| outlives(&|| {})));
        assert!(!outlives(&|| _ = node.datapath().sync_services([]).unwrap()));
        assert!(!outlives(&|| drop(flow.run(kernel, flow.packet(&[], true)))));
        assert!(!outlives(&|| drop(flow.send(kernel, 101))));
        assert!(!outlives(&|| std::thread::sleep(std::time::Duration::from_millis(400))));
    });
}

#[test]
fn a_cached_flow_lets_no_larger_packet_and_no_other_sender_pass() {
    with_node(RoutingMode::Vxlan, |cluster, kernel| {
        let flow = Flow::of_pod(cluster, (cluster.pod(1, 1).addresses[0], 9_000), false);
        let neighbour = cluster.pod(0, 1).attachment.host_ifindex;
        for other in
            [Flow { macs: [[2; 6], flow.macs[1]], ..flow.clone() }, Flow { ifindex: neighbour, ..flow.clone() }]
        {
            assert_eq!([100; 2].map(|len| flow.send(kernel, len).0), [REDIRECT; 2]);
            assert_eq!(other.send(kernel, 100).0, 2);
        }
        // The host stack answers a packet that is too large, but gets no later one.
        assert_eq!([100, 100, 1_470, 100].map(|len| flow.send(kernel, len).0), [REDIRECT, REDIRECT, -1, REDIRECT]);
    });
}
