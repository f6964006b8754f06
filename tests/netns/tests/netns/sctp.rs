//! SCTP Services and host ports. Raw sockets stand in for SCTP's, which a kernel may lack.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use skep_abi::{Metric, PROTO_SCTP};
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netmodel::{Backend, Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{Cluster, OUTSIDE, OUTSIDE_V6, Setup, backend, cluster_ip, node_port, service};
use skep_testkit::Netns;

use crate::fragments::raw;
use crate::per_packet::{PORT, vip};
use crate::policy::rises;

const TARGET_PORT: u16 = 38_412;
const HOST_PORT: u16 = 9_899;
const DATA: u8 = 0;
pub(crate) const INIT: u8 = 1;
pub(crate) const INIT_ACK: u8 = 2;

/// One end of an association.
struct Peer {
    socket: UdpSocket,
    port: u16,
}

impl Peer {
    fn new(netns: &Netns, own: IpAddr, port: u16) -> Self {
        Self {
            socket: raw(netns, own, PROTO_SCTP),
            port,
        }
    }

    fn send(&self, to: SocketAddr, chunk: u8, len: u16) {
        self.socket
            .send_to(&packet(self.port, to.port(), chunk, len), (to.ip(), 0))
            .unwrap();
    }

    /// Receives a packet and compares it, with its checksum. Returns its source.
    fn receive(&self, chunk: u8, len: u16) -> SocketAddr {
        let (packet_read, from) = self.receive_any();
        assert!(
            packet_read == packet(from.port(), self.port, chunk, len),
            "from {from}: {packet_read:02x?}"
        );
        from
    }

    fn receive_any(&self) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 2_000];
        let (len, from) = self.socket.recv_from(&mut buffer).unwrap();
        // IPv4 sockets also return the IP header.
        let packet = &buffer[if from.is_ipv4() { 20 } else { 0 }..len];
        (
            packet.to_vec(),
            SocketAddr::new(from.ip(), u16::from_be_bytes([packet[0], packet[1]])),
        )
    }
}

/// A packet with one chunk of `len` bytes.
fn packet(from: u16, to: u16, chunk: u8, len: u16) -> Vec<u8> {
    encode(
        from,
        to,
        chunk,
        &(4..len).map(|i| i as u8).collect::<Vec<_>>(),
    )
}

/// A packet with one chunk, and its CRC32c (RFC 9260, 3.1). Both ends use the value's first bytes
/// as their tag.
pub(crate) fn encode(from: u16, to: u16, chunk: u8, value: &[u8]) -> Vec<u8> {
    let tag = if chunk == INIT { &[0; 4] } else { &value[..4] };
    let len = (4 + value.len() as u16).to_be_bytes();
    let mut bytes = [
        &from.to_be_bytes()[..],
        &to.to_be_bytes(),
        tag,
        &[0; 4],
        &[chunk, 0],
        &len,
        value,
    ]
    .concat();
    let step = |crc: u32, _| {
        if crc & 1 == 0 {
            crc >> 1
        } else {
            crc >> 1 ^ 0x82f6_3b78
        }
    };
    let crc = !bytes
        .iter()
        .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step));
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// A cluster IP, a node port and a host port on the first node.
fn serve(cluster: &Cluster, family: usize, backends: &[Backend]) -> [SocketAddr; 3] {
    let own = cluster.nodes[0].spec.addresses[family];
    let vip = vip(family, 80);
    let host_port = Frontend {
        address: FrontendAddress::External(own),
        port: HOST_PORT,
        scope: Scope::External,
    };
    let change = service(
        "core",
        Protocol::Sctp,
        &[cluster_ip(vip.ip(), 80), node_port(PORT), host_port],
        backends,
    );
    cluster.nodes[0]
        .datapath()
        .apply_services(&[change])
        .unwrap();
    [
        vip,
        SocketAddr::new(own, PORT),
        SocketAddr::new(own, HOST_PORT),
    ]
}

/// Opens an association and exchanges data. Returns the client as the server sees it.
fn associate(client: &Peer, to: SocketAddr, server: &Peer) -> SocketAddr {
    client.send(to, INIT, 20);
    let seen = server.receive(INIT, 20);
    server.send(seen, INIT_ACK, 200);
    assert_eq!(client.receive(INIT_ACK, 200), to);
    client.send(to, DATA, 1_300);
    assert_eq!(server.receive(DATA, 1_300), seen);
    seen
}

#[test]
fn pods_and_hosts_outside_reach_an_sctp_service() {
    for (routing, node) in [(Native, 0), (Native, 1), (Vxlan, 1)] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let pod = cluster.pod(0, 0);
        let target = cluster.pod(node, 1);
        for (family, outside) in [OUTSIDE, OUTSIDE_V6].into_iter().enumerate() {
            let places = serve(
                &cluster,
                family,
                &[backend(target.addresses[family], TARGET_PORT)],
            );
            let server = Peer::new(&target.netns, target.addresses[family], TARGET_PORT);
            for to in places {
                let client = Peer::new(&pod.netns, pod.addresses[family], 5_000);
                assert_eq!(associate(&client, to, &server).ip(), pod.addresses[family]);
            }
            for (port, to) in (5_000..).zip(&places[1..]) {
                let seen = associate(&Peer::new(&cluster.outside, outside, port), *to, &server);
                assert_eq!(seen == SocketAddr::new(outside, port), node == 0, "{seen}");
            }
        }
    }
}

#[test]
fn an_association_keeps_a_backend_that_is_no_longer_listed_and_new_ones_are_refused() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        ..Setup::default()
    });
    let pod = cluster.pod(0, 0);
    let target = cluster.pod(0, 1);
    let [to, ..] = serve(&cluster, 0, &[backend(target.addresses[0], TARGET_PORT)]);
    let client = Peer::new(&pod.netns, pod.addresses[0], 5_000);
    let server = Peer::new(&target.netns, target.addresses[0], TARGET_PORT);
    let seen = associate(&client, to, &server);
    serve(&cluster, 0, &[]);
    client.send(to, DATA, 100);
    assert_eq!(server.receive(DATA, 100), seen);
    rises(&cluster.nodes[0], Metric::Rejected, 1, || {
        Peer {
            port: 5_001,
            ..client
        }
        .send(to, INIT, 20);
    });
}

#[test]
fn sctp_is_masqueraded_and_an_offloaded_checksum_stays_zero() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let pod = cluster.pod(0, 0);
    for (family, outside) in [OUTSIDE, OUTSIDE_V6].into_iter().enumerate() {
        let client = Peer::new(&pod.netns, pod.addresses[family], 5_000);
        let server = Peer::new(&cluster.outside, outside, TARGET_PORT);
        let seen = associate(&client, SocketAddr::new(outside, TARGET_PORT), &server);
        assert_eq!(seen.ip(), cluster.nodes[0].spec.addresses[family]);
        let mut offloaded = packet(client.port, TARGET_PORT, DATA, 100);
        offloaded[8..12].fill(0);
        client.socket.send_to(&offloaded, (outside, 0)).unwrap();
        let (received, from) = server.receive_any();
        assert_eq!((&received[2..], from), (&offloaded[2..], seen));
    }
}
