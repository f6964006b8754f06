//! Fragments that arrive before the first one of their datagram.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use etherparse::PacketBuilder;
use serde_json::json;
use skep_abi::{Metric, PROTO_UDP};
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netns::{Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, ask, datagrams_at};
use skep_testkit::{Netns, wait_until};

use crate::announce::{ADDRESSES, serve};
use crate::fragments::raw;
use crate::policy::set_policy;

/// `IPPROTO_RAW`: the socket sends whole IP packets.
pub(crate) const RAW: u8 = 255;
const FRAGMENT_LEN: usize = 1_200;
/// Orders of a datagram's four fragments.
const ORDERS: [[usize; 4]; 4] = [[0, 1, 2, 3], [3, 2, 1, 0], [1, 0, 3, 2], [2, 3, 0, 1]];

/// The IP packets of a fragmented datagram.
pub(crate) fn fragments(from: SocketAddr, to: SocketAddr, id: u16, payload: &[u8]) -> Vec<Vec<u8>> {
    let (builder, addresses) = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (
            PacketBuilder::ipv4(from.octets(), to.octets(), 64),
            [from.octets(), to.octets()].concat(),
        ),
        (IpAddr::V6(from), IpAddr::V6(to)) => (
            PacketBuilder::ipv6(from.octets(), to.octets(), 64),
            [from.octets(), to.octets()].concat(),
        ),
        _ => panic!("the ends have one family"),
    };
    let mut whole = Vec::new();
    builder
        .udp(from.port(), to.port())
        .write(&mut whole, payload)
        .unwrap();
    let datagram = &whole[whole.len() - payload.len() - 8..];
    let fragment = |(number, part): (usize, &[u8])| {
        let offset = number * FRAGMENT_LEN;
        let more = u16::from(offset + part.len() < datagram.len());
        let offset = offset as u16;
        let id = id.to_be_bytes();
        if to.is_ipv4() {
            // The kernel fills in the length and the checksum.
            let place = (more << 13 | offset >> 3).to_be_bytes();
            [
                &[0x45, 0, 0, 0][..],
                &id,
                &place,
                &[64, PROTO_UDP, 0, 0],
                &addresses,
                part,
            ]
            .concat()
        } else {
            let len = (part.len() as u16 + 8).to_be_bytes();
            let place = (offset | more).to_be_bytes();
            [
                &[0x60, 0, 0, 0][..],
                &len,
                &[44, 64],
                &addresses,
                &[PROTO_UDP, 0],
                &place,
                &[0, 0],
                &id,
                part,
            ]
            .concat()
        }
    };
    datagram
        .chunks(FRAGMENT_LEN)
        .enumerate()
        .map(fragment)
        .collect()
}

/// Sends a datagram in each order, and compares the echoes. `ids` counts the datagrams.
fn is_echoed_in_any_order(from: &Netns, socket: &UdpSocket, ids: &mut u16) {
    let own = socket.local_addr().unwrap();
    let to = socket.peer_addr().unwrap();
    ask(socket).unwrap();
    let sender = raw(from, own.ip(), RAW);
    for order in ORDERS {
        *ids += 1;
        let payload: Vec<u8> = (0..4_000).map(|i| (i / 7 + *ids) as u8).collect();
        let packets = fragments(own, to, *ids, &payload);
        for number in order {
            sender.send_to(&packets[number], (to.ip(), 0)).unwrap();
        }
        let mut echo = vec![0; 5_000];
        let len = socket
            .recv(&mut echo)
            .unwrap_or_else(|error| panic!("{to}, order {order:?}: {error}"));
        assert!(
            echo[..len] == payload,
            "{to}, order {order:?}: the datagram changes"
        );
    }
}

/// Routes the Service's addresses from the host outside to a node.
pub(crate) fn enter_at(cluster: &Cluster, node: usize) {
    for (address, via) in ADDRESSES.iter().zip(&cluster.nodes[node].spec.addresses) {
        cluster
            .outside
            .ip(&[
                "route",
                "replace",
                &address.to_string(),
                "via",
                &via.to_string(),
            ])
            .unwrap();
    }
}

#[test]
fn fragments_reach_a_service_in_any_order() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            ..Setup::default()
        });
        let mut ids = 0;
        for (port, (entry, dsr)) in (40_000..).zip([(0, false), (1, false), (1, true)]) {
            cluster
                .nodes
                .iter()
                .for_each(|node| serve(node, &[cluster.pod(0, 0)], dsr));
            enter_at(&cluster, entry);
            for address in ADDRESSES {
                let socket = datagrams_at(&cluster.outside, port, SocketAddr::new(address, 80));
                is_echoed_in_any_order(&cluster.outside, &socket, &mut ids);
            }
        }
    }
}

#[test]
fn fragments_reach_a_pod_with_a_policy_in_any_order() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let mut ids = 0;
        set_policy(
            &cluster.nodes[0],
            json!({"ingress": [{"ports": [{"port": POD_PORT, "protocol": "UDP"}]}]}),
        );
        let from = &cluster.pod(1, 0).netns;
        for to in cluster.pod(0, 1).addresses {
            is_echoed_in_any_order(
                from,
                &datagrams_at(from, 0, SocketAddr::new(to, POD_PORT)),
                &mut ids,
            );
        }
        assert!(cluster.nodes[0].counter(Metric::FragmentHeld) > 0);
    }
}

#[test]
fn fragments_without_a_first_one_are_bounded_and_do_not_block_others() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    serve(node, &[cluster.pod(0, 0)], false);
    enter_at(&cluster, 0);
    for (client, address) in [OUTSIDE, OUTSIDE_V6].into_iter().zip(ADDRESSES) {
        let socket = datagrams_at(&cluster.outside, 0, SocketAddr::new(address, 80));
        ask(&socket).unwrap();
        let sender = raw(&cluster.outside, client, RAW);
        let dropped = node.counter(Metric::DropFragment);
        let send_orphan = |id| {
            let packets = fragments(
                socket.local_addr().unwrap(),
                socket.peer_addr().unwrap(),
                id,
                &[0; 2_000],
            );
            sender.send_to(&packets[1], (address, 0)).unwrap();
        };
        wait_until("the limit of one datagram", Duration::from_secs(30), || {
            send_orphan(1_000);
            Ok(node.counter(Metric::DropFragment) > dropped)
        })
        .unwrap();
        (1_001..2_000).for_each(send_orphan);
        is_echoed_in_any_order(&cluster.outside, &socket, &mut 0);
    }
}
