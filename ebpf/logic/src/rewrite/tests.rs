extern crate std;

use std::vec;
use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::Ip4;

use super::*;
use crate::checksum::tests::full;
use crate::flow::tests::error_about;
use crate::packet::tests::flow;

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
        let src = &self.src.0.0[if v4 { 12 } else { 0 }..];
        let dst = &self.dst.0.0[if v4 { 12 } else { 0 }..];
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
            let mut ip = [
                &[0x45, 0],
                &len[..],
                &[0, 1, 0x40, 0, self.hops, self.proto, 0, 0],
                src,
                dst,
            ]
            .concat();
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

impl PacketMut for [u8] {
    fn write<const N: usize>(
        &mut self,
        offset: usize,
        words: &[u32; N],
        _: bool,
    ) -> Result<(), Malformed> {
        self.get_mut(offset..offset + 4 * N)
            .ok_or(Malformed)?
            .copy_from_slice(words.map(u32::to_ne_bytes).as_flattened());
        Ok(())
    }
}

/// The packet after translation and a hop.
fn forwarded(mut packet: Vec<u8>, to: &Tuple) -> Vec<u8> {
    let mut ip = IpHeader::parse(&packet).unwrap().unwrap();
    let mut parsed = flow(&packet);
    let bytes = packet.as_mut_slice();
    let hops = ip.hops() - 1;
    if is_common(&ip) {
        rewrite(bytes, &mut ip, &mut parsed, to)
    } else {
        rewrite_uncommon(bytes, &mut ip, &mut parsed, to, crate::crc32c_multiply)
    }
    .unwrap();
    set_hops(bytes, &mut ip, hops).unwrap();
    assert_eq!(
        (
            IpHeader::parse(&packet).unwrap(),
            flow(&packet).tuple,
            parsed.tuple
        ),
        (Some(ip), *to, *to)
    );
    packet
}

fn address(v4: bool) -> BoxedStrategy<Ip> {
    if v4 {
        any::<[u8; 4]>().prop_map(|four| Ip4(four).into()).boxed()
    } else {
        any::<[u8; 16]>().prop_map(Ip).boxed()
    }
}

/// A packet, and the expected result.
fn both() -> impl Strategy<Value = (Sent, Sent)> {
    let end = |v4| (address(v4), any::<u16>());
    let parts = move |v4| (end(v4), end(v4), end(v4), end(v4));
    let proto = prop_oneof![Just(PROTO_TCP), Just(PROTO_UDP)];
    (
        any::<bool>().prop_flat_map(parts),
        proto,
        prop::collection::vec(any::<u8>(), 0..40),
    )
        .prop_map(|((a, b, c, d), proto, payload)| {
            let sent = Sent {
                src: a,
                dst: b,
                proto,
                hops: HOPS,
                payload,
            };
            (
                sent.clone(),
                Sent {
                    src: c,
                    dst: d,
                    hops: HOPS - 1,
                    ..sent
                },
            )
        })
}

proptest! {
    #[test]
    fn a_forwarded_packet_equals_a_freshly_built_one((from, to) in both()) {
        // Mapped IPv4 addresses are not valid in IPv6 packets.
        prop_assume!([from.dst.0, to.src.0, to.dst.0].iter().all(|ip| ip.is_v4() == from.src.0.is_v4()));
        prop_assert_eq!(forwarded(from.bytes(), &flow(&to.bytes()).tuple), to.bytes());
    }

    #[test]
    fn partial_checksums_are_detected((sent, _) in both()) {
        let mut packet = sent.bytes();
        let ip = IpHeader::parse(&packet).unwrap().unwrap();
        let at = checksum_at(&ip);
        let addresses = if ip.v4 { 26..34 } else { 22..54 };
        let partial = !full(&[&packet[addresses], &[0, sent.proto], &ip.payload_len.to_be_bytes()]);
        for field in [partial, partial ^ 1] {
            packet[at..at + 2].copy_from_slice(&field.to_be_bytes());
            prop_assert_eq!(has_partial_checksum(&packet[..], &ip), field == partial);
        }
    }

    #[test]
    fn a_translated_error_keeps_its_checksums((from, to) in both()) {
        let sums = |error: &[u8]| {
            let parts = if from.src.0.is_v4() { [&error[14..34], &error[34..], &error[42..62]] } else { [&error[22..]; 3] };
            parts.map(|part| full(&[part]) % u16::MAX)
        };
        let error = error_about(&from.bytes());
        prop_assert_eq!(sums(&error), sums(&forwarded(error, &flow(&to.bytes()).tuple.reversed())));
    }
}

fn sent(proto: u8) -> Sent {
    let end = |last| (Ip4([192, 0, 2, last]).into(), 4_000 + u16::from(last));
    Sent {
        src: end(1),
        dst: end(2),
        proto,
        hops: HOPS,
        payload: b"data".to_vec(),
    }
}

#[test]
fn a_datagram_without_a_checksum_stays_without() {
    let mut packet = sent(PROTO_UDP).bytes();
    packet[40..42].fill(0);
    let to = Sent {
        dst: (Ip4([10, 0, 0, 1]).into(), 53),
        ..sent(PROTO_UDP)
    };
    assert_eq!(forwarded(packet, &flow(&to.bytes()).tuple)[40..42], [0, 0]);
}
