extern crate std;

use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{PROTO_TCP, PROTO_UDP};

use super::*;
use crate::{Flow, Transport};

const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

pub(crate) fn flow(bytes: &[u8]) -> Flow {
    Flow::parse(bytes, &IpHeader::parse(bytes).unwrap().unwrap())
}

pub(crate) fn frame(proto: u8, options: usize, l4: &[u8]) -> Vec<u8> {
    let mut bytes = std::vec![0u8; 12];
    bytes.extend(ETHERTYPE_IPV4);
    bytes.extend([
        0x45 + options as u8,
        0,
        0,
        0,
        0,
        0,
        0x40,
        0,
        64,
        proto,
        0xab,
        0xcd,
    ]);
    bytes.extend([10, 0, 0, 1, 10, 0, 0, 2]);
    bytes.extend(core::iter::repeat_n(1u8, options * 4));
    bytes.extend(l4);
    bytes
}

/// `rest` follows the IPv6 header, whose next header is `next`.
pub(crate) fn frame6(next: u8, rest: &[u8]) -> Vec<u8> {
    let mut bytes = std::vec![0u8; 12];
    bytes.extend(ETHERTYPE_IPV6);
    bytes.extend([0x60, 0, 0, 0, 0, rest.len() as u8, next, 64]);
    bytes.extend("fd00::1".parse::<std::net::Ipv6Addr>().unwrap().octets());
    bytes.extend("fd00::2".parse::<std::net::Ipv6Addr>().unwrap().octets());
    bytes.extend(rest);
    bytes
}

fn v4(a: u8, b: u8, c: u8, d: u8) -> Ip {
    Ip::from_v4(Ip4([a, b, c, d]))
}

pub(crate) const UDP_8080_TO_53: [u8; 8] = [0x1f, 0x90, 0, 53, 0, 8, 0, 0];

#[test]
fn options_move_the_transport_header() {
    for options in 0..=10 {
        let bytes = frame(PROTO_UDP, options, &UDP_8080_TO_53);
        let parsed = IpHeader::parse(&bytes[..]).unwrap().unwrap();
        assert_eq!((parsed.src, parsed.dst), (v4(10, 0, 0, 1), v4(10, 0, 0, 2)));
        assert!(parsed.part == Part::Whole && parsed.v4);
        let ports = flow(&bytes).tuple;
        assert_eq!((ports.src_port.get(), ports.dst_port.get()), (8080, 53));
    }
}

#[test]
fn extension_headers_are_followed_so_far_and_no_further() {
    let chain = |count: usize| {
        let mut rest = Vec::new();
        for index in 0..count {
            let next = if index + 1 == count { PROTO_UDP } else { 60 };
            rest.extend([next, 1]);
            rest.extend([0; 14]);
        }
        rest.extend(UDP_8080_TO_53);
        frame6(if count == 0 { PROTO_UDP } else { 60 }, &rest)
    };
    for count in 0..=4 {
        let bytes = chain(count);
        let parsed = IpHeader::parse(&bytes[..]).unwrap().unwrap();
        assert_eq!(
            (parsed.proto, parsed.l4, parsed.v4),
            (PROTO_UDP, 54 + 16 * count, false)
        );
        assert_eq!(flow(&bytes).tuple.dst_port.get(), 53);
    }
    assert_eq!(IpHeader::parse(&chain(5)[..]), Err(Malformed));
}

#[test]
fn ipv6_fragments_are_told_from_whole_packets_in_a_fragment_header() {
    let with = |second: u16| {
        let mut rest = std::vec![PROTO_UDP, 0];
        rest.extend(second.to_be_bytes());
        rest.extend([0, 0, 0, 9]);
        rest.extend(UDP_8080_TO_53);
        IpHeader::parse(&frame6(44, &rest)[..]).unwrap().unwrap()
    };
    let parts = [
        (1, Part::First),
        (8, Part::Later),
        (9, Part::Later),
        (0, Part::Whole),
        (6, Part::Whole),
    ];
    for (second, part) in parts {
        let ip = with(second);
        assert_eq!((ip.part, ip.id, ip.proto, ip.l4), (part, 9, PROTO_UDP, 62));
    }
}

#[test]
fn a_first_fragment_has_its_transport_header_and_one_fragment_header() {
    let first = |next: u8| [next, 0, 0, 1, 0, 0, 0, 9];
    let mut short = frame6(44, &[&first(PROTO_UDP)[..], &UDP_8080_TO_53].concat());
    short[19] = 15;
    let twice = frame6(
        44,
        &[&first(44)[..], &first(PROTO_UDP), &UDP_8080_TO_53].concat(),
    );
    assert_eq!(IpHeader::parse(&short[..]), Err(Malformed));
    assert_eq!(IpHeader::parse(&twice[..]), Err(Malformed));
}

#[test]
fn an_ipv4_address_in_an_ipv6_header_is_malformed() {
    let mut bytes = frame6(PROTO_UDP, &UDP_8080_TO_53);
    bytes[22..38].copy_from_slice(&v4(10, 0, 0, 1).0);
    assert_eq!(IpHeader::parse(&bytes[..]), Err(Malformed));
}

#[test]
fn fragments_and_other_protocols_have_no_ports() {
    let mut bytes = frame(PROTO_UDP, 0, &[0; 8]);
    bytes[21] = 1;
    assert_eq!(flow(&bytes).transport, Transport::Fragment);
    let icmp = frame(1, 0, &[13; 8]);
    assert_eq!(flow(&icmp).transport, Transport::Portless);
}

#[test]
fn short_and_wrong_headers_are_malformed_and_not_ours_is_ignored() {
    let bytes = frame(PROTO_TCP, 0, &[0; 13]);
    assert_eq!(flow(&bytes).transport, Transport::Truncated);
    assert_eq!(IpHeader::parse(&bytes[..30]), Err(Malformed));
    let mut wrong = bytes.clone();
    wrong[14] = 0x44;
    assert_eq!(IpHeader::parse(&wrong[..]), Err(Malformed));
    let mut arp = bytes;
    arp[13] = 6;
    assert_eq!(IpHeader::parse(&arp[..]), Ok(None));
    assert_eq!(IpHeader::parse(&arp[..9]), Ok(None));
    let six = frame6(0, &[PROTO_UDP, 200, 0, 0, 0, 0, 0, 0]);
    for len in [30, 40, 53, 56] {
        assert_eq!(IpHeader::parse(&six[..len]), Err(Malformed), "{len}");
    }
    assert_eq!(flow(&six).transport, Transport::Truncated);
}

proptest! {
    #[test]
    fn no_bytes_make_it_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..160), six: bool) {
        if bytes.len() > 14 {
            bytes[12..14].copy_from_slice(if six { &ETHERTYPE_IPV6 } else { &ETHERTYPE_IPV4 });
            bytes[14] = bytes[14] & 0x0f | if six { 0x60 } else { 0x40 };
        }
        if let Ok(Some(ip)) = IpHeader::parse(&bytes[..]) {
            Flow::parse(&bytes, &ip);
        }
    }
}
