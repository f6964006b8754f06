extern crate std;

use std::vec;
use std::vec::Vec;

use skep_abi::{Ip, Ip4};

use super::*;
use crate::checksum::tests::full;

const CLIENT: [u8; 4] = [192, 0, 2, 1];
const SERVICE: [u8; 4] = [10, 96, 0, 10];

fn v4(proto: u8, l4: &[u8]) -> Vec<u8> {
    let mut packet = vec![
        2,
        0,
        0,
        0,
        0,
        1,
        2,
        0,
        0,
        0,
        0,
        2,
        8,
        0,
        0x45,
        0,
        0,
        20 + l4.len() as u8,
        0,
        1,
        0,
        0,
        64,
        proto,
        0,
        0,
    ];
    packet.extend(CLIENT);
    packet.extend(SERVICE);
    packet.extend(l4);
    packet
}

fn v6(proto: u8, l4: &[u8]) -> Vec<u8> {
    let mut packet = vec![
        2,
        0,
        0,
        0,
        0,
        1,
        2,
        0,
        0,
        0,
        0,
        2,
        0x86,
        0xdd,
        0x60,
        0,
        0,
        0,
        0,
        l4.len() as u8,
        proto,
        64,
    ];
    packet.extend([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    packet.extend([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
    packet.extend(l4);
    packet
}

fn segment(flags: u8) -> Vec<u8> {
    let mut tcp = vec![
        0x9c,
        0x40,
        0,
        80,
        0,
        0,
        1,
        0,
        0,
        0,
        2,
        0,
        5 << 4,
        flags,
        0xff,
        0xff,
        0,
        0,
        0,
        0,
    ];
    tcp.extend(b"data");
    tcp
}

fn datagram() -> Vec<u8> {
    vec![0x9c, 0x40, 0, 53, 0, 12, 0, 0, 1, 2, 3, 4]
}

fn answer(packet: &[u8], cause: Cause) -> Vec<u8> {
    let ip = IpHeader::parse(packet).unwrap().unwrap();
    let mut reply = Reply {
        bytes: [0xaa; REPLY_MAX],
        len: 0,
    };
    refusal(packet, &ip, cause, &mut reply).unwrap();
    reply.bytes[..reply.len as usize].to_vec()
}

fn ends_are_turned(packet: &[u8], reply: &[u8]) -> IpHeader {
    let asked = IpHeader::parse(packet).unwrap().unwrap();
    let answered = IpHeader::parse(reply).unwrap().unwrap();
    assert_eq!((answered.src, answered.dst), (asked.dst, asked.src));
    assert_eq!((&packet[..6], &packet[6..12]), (&reply[6..12], &reply[..6]));
    answered
}

#[test]
fn a_segment_is_reset_with_the_numbers_that_its_sender_takes() {
    for (flags, seq, ack, out) in [
        (TCP_SYN, 0u32, 0x105u32, TCP_RST | TCP_ACK),
        (TCP_ACK, 0x200, 0, TCP_RST),
    ] {
        let four = v4(PROTO_TCP, &segment(flags));
        let bytes = answer(&four, Cause::PORT);
        assert_eq!(bytes.len(), 54);
        ends_are_turned(&four, &bytes);
        let tcp = &bytes[34..];
        assert_eq!((&tcp[..4], tcp[13]), (&[0, 80, 0x9c, 0x40][..], out));
        assert_eq!(
            (&tcp[4..8], &tcp[8..12]),
            (&seq.to_be_bytes()[..], &ack.to_be_bytes()[..])
        );
        assert_eq!(full(&[&bytes[14..34]]), 0);
        assert_eq!(full(&[&CLIENT, &SERVICE, &[0, PROTO_TCP, 0, 20], tcp]), 0);
        let six = v6(PROTO_TCP, &segment(flags));
        let bytes = answer(&six, Cause::PORT);
        assert_eq!(bytes.len(), 74);
        ends_are_turned(&six, &bytes);
        assert_eq!(&bytes[54 + 8..54 + 12], &ack.to_be_bytes());
        assert_eq!(
            full(&[&bytes[22..54], &[0, PROTO_TCP, 0, 20], &bytes[54..]]),
            0
        );
    }
    assert_eq!(answer(&v4(PROTO_TCP, &segment(TCP_RST)), Cause::PORT), []);
}

#[test]
fn a_datagram_is_unreachable_and_quoted() {
    let four = v4(PROTO_UDP, &datagram());
    let bytes = answer(&four, Cause::PORT);
    let ip = ends_are_turned(&four, &bytes);
    assert_eq!(
        (ip.proto, &bytes[34..36], &bytes[42..]),
        (PROTO_ICMP, &[3, 3][..], &four[14..42])
    );
    assert_eq!((full(&[&bytes[14..34]]), full(&[&bytes[34..]])), (0, 0));
    let inner = crate::Flow::parse(&bytes, &ip).tuple.reversed();
    assert_eq!(
        (inner.dst, inner.dst_port.get()),
        (Ip::from_v4(Ip4(SERVICE)), 53)
    );

    let six = v6(PROTO_UDP, &datagram());
    let bytes = answer(&six, Cause::PORT);
    ends_are_turned(&six, &bytes);
    assert_eq!((&bytes[54..56], &bytes[62..]), (&[1, 4][..], &six[14..62]));
    assert_eq!(
        full(&[
            &bytes[22..54],
            &[0, 0, 0, 56, 0, 0, 0, PROTO_ICMPV6],
            &bytes[54..]
        ]),
        0
    );
}

#[test]
fn oversized_packets_get_an_error_with_the_mtu() {
    let reply = answer(&v4(PROTO_TCP, &segment(TCP_ACK)), Cause(1_450));
    assert_eq!(
        (&reply[34..36], &reply[40..42]),
        (&[3, 4][..], &1_450u16.to_be_bytes()[..])
    );
    let reply = answer(&v6(PROTO_TCP, &segment(TCP_ACK)), Cause(1_430));
    assert_eq!(
        (&reply[54..56], &reply[60..62]),
        (&[2, 0][..], &1_430u16.to_be_bytes()[..])
    );
}

/// With IPv4 options or a header of IPv6 destination options of this length.
fn with_more(packet: &[u8], more: &[u8]) -> Vec<u8> {
    let mut out = packet.to_vec();
    let v4 = packet[12] == 8;
    if v4 {
        out[14] += more.len() as u8 / 4;
        out[17] += more.len() as u8;
    } else {
        out[19] += more.len() as u8;
        out[20] = 60;
    }
    let at = if v4 { 34 } else { 54 };
    out.splice(at..at, more.iter().copied());
    out
}

/// A header of IPv6 destination options of this length.
fn options(next: u8, len: usize) -> Vec<u8> {
    let mut header = vec![0; len];
    header[..4].copy_from_slice(&[next, (len / 8 - 1) as u8, 1, len as u8 - 4]);
    header
}

#[test]
fn what_stands_between_the_headers_is_quoted() {
    for len in [4, 12, 40] {
        let four = with_more(&v4(PROTO_UDP, &datagram()), &vec![1; len]);
        let bytes = answer(&four, Cause(1_450));
        let ip = ends_are_turned(&four, &bytes);
        assert_eq!(bytes[42..], four[14..42 + len]);
        assert_eq!(
            (
                full(&[&bytes[14..34]]),
                full(&[&bytes[34..]]),
                usize::from(bytes[17])
            ),
            (0, 0, bytes.len() - 14)
        );
        assert_eq!(
            crate::Flow::parse(&bytes, &ip)
                .tuple
                .reversed()
                .dst_port
                .get(),
            53
        );
        let four = with_more(&v4(PROTO_TCP, &segment(TCP_SYN)), &vec![1; len]);
        let bytes = answer(&four, Cause::PORT);
        assert_eq!(
            (bytes.len(), &bytes[42..46]),
            (54, &0x105u32.to_be_bytes()[..])
        );
    }
    for len in [8, 24, 64, 72] {
        let six = with_more(&v6(PROTO_UDP, &datagram()), &options(PROTO_UDP, len));
        let bytes = answer(&six, Cause(1_430));
        if len > EXTENSIONS_MAX {
            assert_eq!(bytes, []);
            continue;
        }
        ends_are_turned(&six, &bytes);
        assert_eq!(bytes[62..], six[14..62 + len]);
        let covered = bytes.len() as u8 - 54;
        assert_eq!(
            full(&[
                &bytes[22..54],
                &[0, 0, 0, covered, 0, 0, 0, PROTO_ICMPV6],
                &bytes[54..]
            ]),
            0
        );
        let six = with_more(&v6(PROTO_TCP, &segment(TCP_SYN)), &options(PROTO_TCP, len));
        let bytes = answer(&six, Cause::PORT);
        assert_eq!(
            (bytes.len(), &bytes[62..66]),
            (74, &0x105u32.to_be_bytes()[..])
        );
    }
}

#[test]
fn the_first_part_is_answered_and_no_other() {
    for (offset, answered) in [([0x20, 0], true), ([0x20, 1], false), ([0, 1], false)] {
        let mut four = v4(PROTO_UDP, &datagram());
        four[20..22].copy_from_slice(&offset);
        assert_eq!(
            !answer(&four, Cause::PORT).is_empty(),
            answered,
            "{offset:?}"
        );
    }
    for (offset, answered) in [([0, 1], true), ([0, 9], false), ([0, 8], false)] {
        let part = [PROTO_UDP, 0, offset[0], offset[1], 1, 2, 3, 4];
        let mut six = with_more(&v6(PROTO_UDP, &datagram()), &part);
        six[20] = 44;
        assert_eq!(
            !answer(&six, Cause::PORT).is_empty(),
            answered,
            "{offset:?}"
        );
    }
}
