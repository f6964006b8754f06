extern crate std;

use core::net::IpAddr;
use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::checksum::tests::full;

const VNI: u32 = 0x73_6b_70;

fn addresses(v4: bool) -> [Ip; 2] {
    let texts = if v4 {
        ["192.0.2.1", "192.0.2.200"]
    } else {
        ["2001:db8::1", "2001:db8:ffff::2"]
    };
    texts.map(|text| text.parse::<IpAddr>().unwrap().into())
}

fn address_bytes(v4: bool) -> Vec<u8> {
    let [src, dst] = addresses(v4).map(|ip| ip.0[if v4 { 12 } else { 0 }..].to_vec());
    [src, dst].concat()
}

/// The checksum of a datagram with its pseudo header; 0 if it has a correct one.
fn udp_checksum(v4: bool, datagram: &[u8]) -> u16 {
    let len = (datagram.len() as u16).to_be_bytes();
    full(&[&address_bytes(v4), &[0, PROTO_UDP], &len, datagram])
}

/// A frame with a datagram whose checksums are correct.
fn datagram(v4: bool, tos: u8, payload: &[u8]) -> Vec<u8> {
    let len = payload.len() as u16 + 8;
    let mut udp = [
        &[0x1f, 0x90, 0, 53],
        &len.to_be_bytes()[..],
        &[0; 2],
        payload,
    ]
    .concat();
    let checksum = match udp_checksum(v4, &udp) {
        0 => u16::MAX,
        checksum => checksum,
    };
    udp[6..8].copy_from_slice(&checksum.to_be_bytes());

    let mut ip = if v4 {
        let [high, low] = (len + 20).to_be_bytes();
        [0x45, tos, high, low, 1, 2, 0x40, 0, 63, PROTO_UDP, 0, 0].to_vec()
    } else {
        let [high, low] = len.to_be_bytes();
        [
            0x60 | tos >> 4,
            tos << 4 | 5,
            6,
            7,
            high,
            low,
            PROTO_UDP,
            63,
        ]
        .to_vec()
    };
    ip.extend(address_bytes(v4));
    if v4 {
        let checksum = full(&[&ip]);
        ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
    [&[0; 12][..], &ethertype(v4).bytes(), &ip, &udp].concat()
}

fn header(frame: &[u8]) -> IpHeader {
    IpHeader::parse(frame).unwrap().unwrap()
}

fn tunnel([src, dst]: &[Ip; 2]) -> Tunnel<'_> {
    Tunnel {
        src,
        dst,
        src_port: Be16::new(40_000),
        dst_port: Be16::new(8_472),
        vni: VNI,
    }
}

fn encapsulated(frame: &[u8], over_v4: bool) -> Vec<u8> {
    let ends = addresses(over_v4);
    let mut words = [u32::MAX; 18];
    if over_v4 {
        tunnel(&ends).write_v4(&header(frame), 0x1234, &mut words);
    } else {
        tunnel(&ends).write_v6(&header(frame), &mut words);
    }
    let bytes = words.map(u32::to_ne_bytes);
    let outer = &bytes.as_flattened()[..tunnel_len(over_v4)];
    let kind = ethertype(over_v4).bytes();
    [&[0; 12][..], &kind, outer, &frame[ETH_LEN..]].concat()
}

/// Whether a receiver may remove the outer headers of a frame.
fn is_recognized(frame: &[u8]) -> bool {
    let Ok(Some(outer)) = IpHeader::parse(frame) else {
        return false;
    };
    let payload = Inner {
        outer: frame,
        over_v4: outer.v4,
    };
    let mut inner = IpHeader::default();
    inner.read(&payload) == Ok(true)
        && outer.proto == PROTO_UDP
        && tunnel(&[outer.src, outer.dst]).has_written(frame, &outer, &inner)
}

proptest! {
    #[test]
    fn outer_headers_have_correct_lengths_and_checksums(
        v4: bool,
        over_v4: bool,
        tos: u8,
        payload in prop::collection::vec(any::<u8>(), 0..1_500),
    ) {
        let frame = datagram(v4, tos, &payload);
        let len = frame.len() as u32;
        prop_assert!(may_encapsulate(&frame[..], &header(&frame), len, false, over_v4));
        let sent = encapsulated(&frame, over_v4);
        let outer = header(&sent);
        let udp = &sent[outer.l4..];

        prop_assert!(is_plain_outer(&outer));
        prop_assert_eq!([outer.src, outer.dst], addresses(over_v4));
        prop_assert_eq!(ecn(&outer), [0, 1, 2, 2][usize::from(tos & 3)]);
        prop_assert_eq!(usize::from(outer.payload_len), udp.len());
        prop_assert_eq!(&udp[..4], [0x9c, 0x40, 0x21, 0x18]);
        prop_assert_eq!(&udp[4..6], outer.payload_len.to_be_bytes());
        prop_assert_eq!(&udp[8..16], [8, 0, 0, 0, 0x73, 0x6b, 0x70, 0]);
        prop_assert_eq!(&udp[16..28], [TUNNEL_MAC; 2].concat());
        prop_assert_eq!(&udp[28..], &frame[12..]);
        if over_v4 {
            prop_assert_eq!(full(&[&sent[ETH_LEN..outer.l4]]), 0);
            prop_assert_eq!(&udp[6..8], [0, 0]);
        } else {
            prop_assert_eq!(udp_checksum(false, udp), 0);
        }
    }

    #[test]
    fn a_receiver_notices_each_changed_bit_that_matters(v4: bool, over_v4: bool, tos: u8) {
        let sent = encapsulated(&datagram(v4, tos, b"payload"), over_v4);
        prop_assert!(is_recognized(&sent));
        for bit in 0..8 * tunnel_len(over_v4) {
            let mut changed = sent.clone();
            changed[ETH_LEN + bit / 8] ^= 0x80 >> (bit % 8);
            // The DSCP, the flow label and the hop limit, which no checksum covers in IPv6.
            let is_free = !over_v4 && matches!(bit, 4..10 | 12..32 | 56..64);
            prop_assert_eq!(is_recognized(&changed), is_free, "bit {}", bit);
        }
    }

    #[test]
    fn all_kernels_derive_the_port_from_its_hash(hash: u32, a: u16, b: u16) {
        let range = [a.min(b), a.max(b)].map(u32::from);
        let source = SourcePort::of(hash, range);
        let mixed = u64::from(source.hash ^ source.hash << 16);
        for includes_last in [0, 1] {
            let offset = (mixed * u64::from(range[1] - range[0] + includes_last)) >> 32;
            prop_assert_eq!(u64::from(source.port.get()), u64::from(range[0]) + offset);
        }
        prop_assert_ne!(source.hash, 0);
        prop_assert_eq!(SourcePort::of(source.hash, range), source);
    }
}

#[test]
fn unusual_packets_are_left_to_the_device() {
    let frame = datagram(true, 0, b"payload");
    let accepts = |frame: &[u8], is_gso| {
        let len = frame.len() as u32;
        [true, false].map(|over_v4| may_encapsulate(frame, &header(frame), len, is_gso, over_v4))
    };
    let with = |at: usize, bytes: &[u8]| {
        let mut frame = frame.clone();
        frame[at..at + bytes.len()].copy_from_slice(bytes);
        frame
    };

    let tcp = with(23, &[PROTO_TCP]);
    let without_checksum = with(40, &[0, 0]);
    let with_trailer = with(38, &[0, 9]);
    assert_eq!(accepts(&tcp, true), [true, false]);
    assert_eq!(accepts(&without_checksum, false), [true, false]);
    assert_eq!(accepts(&with_trailer, false), [true, false]);

    let padded = [&frame[..], &[1]].concat();
    let fragment = with(20, &[0x20]);
    let icmp = with(23, &[1]);
    let longest = datagram(true, 0, &[0; 65_500]);
    assert_eq!(accepts(&frame, true), [false; 2]);
    for frame in [padded, fragment, icmp, longest] {
        assert_eq!(accepts(&frame, false), [false; 2]);
    }
}
