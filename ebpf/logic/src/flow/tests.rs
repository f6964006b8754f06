extern crate std;

use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{Be16, Ip, PROTO_TCP};

use super::*;

#[test]
fn fragments_of_ipv6_share_a_key_too() {
    let part = |word: u16, payload: &[u8]| -> Flow {
        let mut bytes = std::vec![0u8; 12];
        bytes.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 16, 44, 64]);
        bytes.extend([0xfd; 32]);
        bytes.extend([17, 0]);
        bytes.extend(word.to_be_bytes());
        bytes.extend([1, 2, 3, 4]);
        bytes.extend(payload);
        Flow::of(&bytes[..], &Frame::parse(&bytes[..]).unwrap().unwrap()).unwrap()
    };
    let (first, later) = (part(1, &[0, 9, 0, 80]), part(1_449, &[]));
    assert_eq!((first.part, first.dst_port.get()), (Part::First, 80));
    assert_eq!((later.part, later.dst_port.get(), later.id), (Part::Later, 0, 0x0102_0304));
    assert_eq!(first.fragment_key(), later.fragment_key());
}

#[test]
fn fragments_share_a_key_and_only_the_first_has_ports() {
    let datagram = |offset: u16, payload: &[u8]| -> Vec<u8> {
        let [high, low] = offset.to_be_bytes();
        let mut bytes = std::vec![0u8; 12];
        bytes.extend([8, 0, 0x45, 0, 0, 0, 0x12, 0x34, high, low, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        bytes.extend(payload);
        bytes
    };
    let parts: Vec<Flow> = [(0x2000, &[0, 9, 0, 80][..]), (0x2001, &[][..]), (0x0002, &[1][..])]
        .into_iter()
        .map(|(offset, payload)| {
            let bytes = datagram(offset, payload);
            Flow::of(&bytes[..], &Frame::parse(&bytes[..]).unwrap().unwrap()).unwrap()
        })
        .collect();
    assert_eq!(parts.iter().map(|part| part.part).collect::<Vec<_>>(), [Part::First, Part::Later, Part::Later]);
    assert_eq!(parts.iter().map(Flow::fragment_key).collect::<std::collections::HashSet<_>>().len(), 1);
    assert_eq!((parts[0].dst_port.get(), parts[1].dst_port.get()), (80, 0));
}

proptest! {
    #[test]
    fn both_directions_have_one_key(a: [u8; 16], b: [u8; 16], ports: (u16, u16)) {
        let [src_port, dst_port] = [ports.0, ports.1].map(Be16::new);
        let one = Flow { src: Ip(a), dst: Ip(b), src_port, dst_port, proto: PROTO_TCP, ..Flow::default() };
        let other = Flow { src: Ip(b), dst: Ip(a), src_port: dst_port, dst_port: src_port, ..one };
        prop_assert_eq!(one.key().0, other.key().0);
        prop_assert!(a == b || one.key().1 != other.key().1);
    }

    #[test]
    fn no_bytes_make_it_panic(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
        if let Ok(Some(frame)) = Frame::parse(&bytes[..]) {
            let _ = Flow::of(&bytes[..], &frame);
            let _ = Flow::reported(&bytes[..], frame.ip.l4, frame.ip.v4);
        }
    }
}
