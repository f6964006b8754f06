extern crate std;

use std::vec;
use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{Be16, Ip, Ip4};

use super::*;
use crate::checksum::tests::full;

const HOPS: u8 = 9;

/// A packet from its sender.
#[derive(Clone, Debug)]
struct Sent {
    src: (Ip, u16),
    dst: (Ip, u16),
    proto: u8,
    hops: u8,
    payload: Vec<u8>,
}

impl Sent {
    fn bytes(&self) -> Vec<u8> {
        let v4 = self.src.0.is_v4();
        let (src, dst) = (&self.src.0.0[if v4 { 12 } else { 0 }..], &self.dst.0.0[if v4 { 12 } else { 0 }..]);
        let mut l4: Vec<u8> = [self.src.1.to_be_bytes(), self.dst.1.to_be_bytes()].concat();
        let at = if self.proto == PROTO_TCP {
            l4.extend([1, 2, 3, 4, 5, 6, 7, 8, 5 << 4, 0x10, 0xff, 0xff, 0, 0, 0, 0]);
            16
        } else {
            l4.extend((8 + self.payload.len() as u16).to_be_bytes());
            l4.extend([0, 0]);
            6
        };
        l4.extend(&self.payload);
        let len = (l4.len() as u16).to_be_bytes();
        let sum = match full(&[src, dst, &[0, self.proto], &len, &l4]) {
            0 if self.proto == PROTO_UDP => u16::MAX,
            sum => sum,
        };
        l4[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        let mut packet = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
        if v4 {
            let len = (20 + l4.len() as u16).to_be_bytes();
            let mut ip = [&[0x45, 0], &len[..], &[0, 1, 0x40, 0, self.hops, self.proto, 0, 0], src, dst].concat();
            let sum = full(&[&ip]).to_be_bytes();
            ip[10..12].copy_from_slice(&sum);
            packet.extend([8, 0]);
            packet.extend(ip);
        } else {
            packet.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
            packet.extend([&len[..], &[self.proto, self.hops], src, dst].concat());
        }
        packet.extend(l4);
        packet
    }
}

/// The forwarded packet; `None` if it cannot be forwarded.
fn forwarded(mut packet: Vec<u8>, flow: &NatFlow) -> Option<Vec<u8>> {
    let frame = Frame::parse(&packet[..]).unwrap()?;
    let forwarded = XdpPacket::of(&frame, frame.ip.ports(&packet[..]).unwrap()?)?;
    let at = forwarded.checksum_at();
    let mut head = [0; XDP_V6_LEN];
    let checksum = forwarded.checksum(flow, [packet[at], packet[at + 1]]);
    if !forwarded.write(flow, [2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2], &mut head) {
        return None;
    }
    let len = if frame.ip.v4 { XDP_V4_LEN } else { XDP_V6_LEN };
    packet[..len].copy_from_slice(&head[..len]);
    packet[at..at + 2].copy_from_slice(&checksum);
    Some(packet)
}

fn flow(to: &Sent) -> NatFlow {
    let (src, dst) = (to.src, to.dst);
    NatFlow { src: src.0, dst: dst.0, src_port: Be16::new(src.1), dst_port: Be16::new(dst.1), ..NatFlow::default() }
}

fn address(v4: bool) -> BoxedStrategy<Ip> {
    if v4 { any::<[u8; 4]>().prop_map(|four| Ip4(four).into()).boxed() } else { any::<[u8; 16]>().prop_map(Ip).boxed() }
}

/// A packet, and the expected result.
fn both() -> impl Strategy<Value = (Sent, Sent)> {
    let end = |v4| (address(v4), any::<u16>());
    let parts = move |v4| (end(v4), end(v4), end(v4), end(v4));
    let proto = prop_oneof![Just(PROTO_TCP), Just(PROTO_UDP)];
    (any::<bool>().prop_flat_map(parts), proto, prop::collection::vec(any::<u8>(), 0..40)).prop_map(
        |((a, b, c, d), proto, payload)| {
            let sent = Sent { src: a, dst: b, proto, hops: HOPS, payload };
            (sent.clone(), Sent { src: c, dst: d, hops: HOPS - 1, ..sent })
        },
    )
}

proptest! {
    #[test]
    fn a_forwarded_packet_equals_a_freshly_built_one((from, to) in both()) {
        // Mapped IPv4 addresses are not valid in IPv6 packets.
        prop_assume!([from.dst.0, to.src.0, to.dst.0].iter().all(|ip| ip.is_v4() == from.src.0.is_v4()));
        prop_assert_eq!(forwarded(from.bytes(), &flow(&to)).unwrap(), to.bytes());
    }

    #[test]
    fn partial_checksums_are_detected((sent, _) in both()) {
        let mut packet = sent.bytes();
        let frame = Frame::parse(&packet[..]).unwrap().unwrap();
        let forwarded = XdpPacket::of(&frame, frame.ip.ports(&packet[..]).unwrap().unwrap()).unwrap();
        let (at, l4) = (forwarded.checksum_at(), frame.ip.l4);
        let addresses = if frame.ip.v4 { 26..34 } else { 22..54 };
        let len = ((packet.len() - l4) as u16).to_be_bytes();
        let partial = !full(&[&packet[addresses], &[0, sent.proto], &len]);
        prop_assert!(forwarded.is_partial(partial.to_be_bytes()));
        let whole = u16::from_be_bytes([packet[at], packet[at + 1]]);
        prop_assert_eq!(forwarded.is_partial(whole.to_be_bytes()), whole % u16::MAX == partial % u16::MAX);
        packet[at] ^= 1;
        prop_assert!(!forwarded.is_partial((partial ^ 1).to_be_bytes()));
    }
}

fn sent(proto: u8) -> Sent {
    let end = |last| (Ip4([192, 0, 2, last]).into(), 4_000 + u16::from(last));
    Sent { src: end(1), dst: end(2), proto, hops: HOPS, payload: b"data".to_vec() }
}

#[test]
fn a_datagram_without_a_checksum_stays_without() {
    let mut packet = sent(PROTO_UDP).bytes();
    packet[V4_L4 + 6..V4_L4 + 8].fill(0);
    let to = Sent { dst: (Ip4([10, 0, 0, 1]).into(), 53), ..sent(PROTO_UDP) };
    assert_eq!(forwarded(packet, &flow(&to)).unwrap()[V4_L4 + 6..V4_L4 + 8], [0, 0]);
}

#[test]
fn fragments_options_and_expired_packets_are_not_forwarded() {
    let to = flow(&sent(PROTO_TCP));
    assert!(forwarded(Sent { hops: 1, ..sent(PROTO_TCP) }.bytes(), &to).is_none());
    let mut first = sent(PROTO_TCP).bytes();
    first[20] = 0x20;
    assert!(forwarded(first, &to).is_none());
    let mut with_options = sent(PROTO_TCP).bytes();
    with_options[14] = 0x46;
    assert!(forwarded(with_options, &to).is_none());
}
