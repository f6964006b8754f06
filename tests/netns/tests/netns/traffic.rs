//! Traffic accounting: each byte counts once in the cluster, on every path.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt::Linger};
use skep_bpf::{MeteredConnection, TrafficMeter};
use skep_netmodel::RoutingMode;
use skep_netns::{
    Cluster, POD_PORT, Setup, backend, call_at, datagrams_at, forget_flows, there_and_back,
};

use crate::per_packet::{PORT as NODE_PORT, serve, vip};

/// One segment, which is rarely retransmitted.
const LEN: u64 = 1_000;

struct Meters<'a>(&'a Cluster, [TrafficMeter; 2], Instant);

impl<'a> Meters<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let mut meters = Self(cluster, Default::default(), Instant::now());
        meters.read();
        meters
    }

    /// The bytes sent and received since the last call, and the open connections, of all nodes.
    fn read(&mut self) -> ([u64; 2], Vec<MeteredConnection>) {
        let mut sum = [0; 2];
        let mut open = Vec::new();
        let now = self.2;
        for (node, meter) in self.0.nodes.iter().zip(&mut self.1) {
            let pods: Vec<_> = node.pods.iter().map(|pod| pod.netns.path()).collect();
            let kernel = node.datapath().inspect();
            let reading = node
                .netns
                .enter(|| meter.read(&kernel, &pods, now))
                .unwrap()
                .unwrap();
            sum = reading.added.iter().fold(sum, |sum, (_, more)| {
                [sum[0] + more.sent, sum[1] + more.received]
            });
            open.extend(reading.open);
        }
        (sum, open)
    }

    fn remove_tracked(&self) {
        for node in &self.0.nodes {
            forget_flows(node.pin_dir()).unwrap();
            node.datapath().sweep_connections(None).unwrap();
        }
    }

    /// Checks a connection's bytes while it is open, and those that it carries just before its end.
    fn check(&mut self, mut stream: TcpStream) -> MeteredConnection {
        self.read();
        there_and_back(&mut stream, LEN as usize);
        let (bytes, open) = self.read();
        assert_eq!((bytes, open.len()), ([LEN; 2], 1), "{stream:?}: {open:?}");
        there_and_back(&mut stream, LEN as usize);
        setsockopt(
            &stream,
            Linger,
            &libc::linger {
                l_onoff: 1,
                l_linger: 0,
            },
        )
        .unwrap();
        drop(stream);
        self.remove_tracked();
        let (bytes, left) = self.read();
        assert_eq!((bytes, left.len()), ([LEN; 2], 0), "{open:?}");
        open[0]
    }
}

#[test]
fn each_byte_is_counted_once() {
    for (routing, has_custom_routing) in [(RoutingMode::Native, true), (RoutingMode::Vxlan, false)]
    {
        let annotations = vec![("sidecar.istio.io/status", "{}")];
        let cluster = Cluster::new(&Setup {
            pods: 2,
            routing,
            annotations,
            ..Setup::default()
        });
        cluster.nodes.iter().for_each(|node| {
            node.datapath()
                .set_custom_routing(has_custom_routing)
                .unwrap();
        });
        let node = &cluster.nodes[0];
        let mut meters = Meters::new(&cluster);
        for (place, family) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let server = &cluster.pod(place, 1).addresses;
            serve(&cluster, |family| vec![backend(server[family], POD_PORT)]);
            let direct = SocketAddr::new(server[family], POD_PORT);
            let node_port = SocketAddr::new(node.spec.addresses[family], NODE_PORT);
            // The first pod is translated per packet.
            for (pod, to) in [
                (0, vip(family, 80)),
                (0, node_port),
                (0, direct),
                (1, vip(family, 80)),
            ] {
                let seen = meters.check(
                    node.inside(|| call_at(&cluster.pod(0, pod).netns, to))
                        .unwrap()
                        .2,
                );
                assert_eq!(
                    (seen.ends[1], seen.key.service == 0, seen.rtt_us.is_some()),
                    (direct, to == direct, true)
                );
            }
            assert!(
                meters
                    .check(call_at(&cluster.outside, node_port).unwrap().2)
                    .key
                    .client
                    .is_none()
            );
            for (from, to) in [
                (&cluster.pod(0, 0).netns, vip(family, 80)),
                (&cluster.outside, node_port),
            ] {
                let socket = datagrams_at(from, 0, to);
                // The second datagram has fragments, unless they would not fit into the tunnel.
                for len in [
                    7,
                    if to == node_port && routing == RoutingMode::Vxlan {
                        700
                    } else {
                        4_000
                    },
                ] {
                    socket.send(&vec![0; len]).unwrap();
                    assert_eq!(socket.recv(&mut [0; 4_000]).unwrap(), len);
                    assert_eq!(
                        meters.read().0,
                        [len as u64; 2],
                        "{socket:?} to {to} on node {place}"
                    );
                }
                meters.remove_tracked();
                assert_eq!(meters.read().0, [0; 2]);
            }
        }
        let entries = || node.datapath().inspect().keys("TRAFFIC").unwrap().len();
        assert!(entries() > 0);
        meters.2 = meters.2.checked_add(Duration::from_mins(1)).unwrap();
        assert_eq!((meters.read().0, entries()), ([0; 2], 0));
    }
}

#[test]
fn xdp_counts_what_it_forwards() {
    let cluster = crate::xdp::wired();
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
    });
    let to = SocketAddr::new(cluster.nodes[0].spec.addresses[0], NODE_PORT);
    Meters::new(&cluster).check(call_at(&cluster.outside, to).unwrap().2);
    assert!(cluster.nodes[0].counter(skep_abi::Metric::XdpForward) > 0);
}

#[test]
fn nothing_is_counted_if_accounting_is_off() {
    let cluster = Cluster::new(&Setup {
        tune: |options| options.traffic_accounting = false,
        ..Setup::default()
    });
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
    });
    let mut meters = Meters::new(&cluster);
    call_at(
        &cluster.outside,
        SocketAddr::new(cluster.nodes[0].spec.addresses[0], NODE_PORT),
    )
    .unwrap();
    assert_eq!(meters.read().0, [0; 2]);
}
