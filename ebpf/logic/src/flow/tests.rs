extern crate std;

use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::packet::ETH_LEN;
use crate::packet::tests::{UDP_8080_TO_53, flow, frame, frame6};

/// The error that a router sends about a frame.
pub(crate) fn error_about(sent: &[u8]) -> Vec<u8> {
    let message = |kind| [&[kind, 0, 0, 0, 0, 0, 0, 0], &sent[ETH_LEN..]].concat();
    let (mut error, from, to) = if sent[12] == 8 {
        (frame(PROTO_ICMP, 0, &message(3)), 26..30, 30..34)
    } else {
        (frame6(PROTO_ICMPV6, &message(2)), 22..38, 38..54)
    };
    error[to].copy_from_slice(&sent[from]);
    error
}

fn ports(flow: &Flow) -> (u16, u16) {
    (flow.tuple.src_port.get(), flow.tuple.dst_port.get())
}

#[test]
fn only_a_bare_syn_an_init_or_a_datagram_opens() {
    let opens = |proto, at: usize, value| {
        let mut header = [0; 20];
        header[at] = value;
        flow(&frame(proto, 0, &header)).opens
    };
    assert_eq!(
        [TCP_SYN, TCP_SYN | TCP_ACK, TCP_ACK].map(|flags| opens(PROTO_TCP, 13, flags)),
        [true, false, false]
    );
    assert_eq!(
        [1, 2, 0].map(|chunk| opens(PROTO_SCTP, 12, chunk)),
        [true, false, false]
    );
    assert!(opens(PROTO_UDP, 0, 0));
    assert!(flow(&frame(PROTO_TCP, 0, &[0; 20])).is_midstream());
}

#[test]
fn the_window_scale_is_found_among_the_options_of_a_syn() {
    let scale = |options: &[u8], data: &[u8]| {
        let mut segment = [&[0; TCP_LEN], options, data].concat();
        segment[12] = ((TCP_LEN + options.len()) as u8 / 4) << 4;
        let bytes = frame(PROTO_TCP, 0, &segment);
        let mut syn = flow(&bytes);
        syn.read_scale(&*bytes, &IpHeader::parse(&bytes).unwrap().unwrap());
        syn.scale
    };
    assert_eq!(scale(&[2, 4, 3, 3, 1, 3, 3, 7], &[]), Some(7));
    assert_eq!(scale(&[3, 3, 99, 0], &[]), Some(SCALE_MAX));
    assert_eq!(scale(&[0, 3, 3, 7], &[]), None);
    assert_eq!(scale(&[2, 4, 5, 0], &[3, 3, 7, 0]), None);
}

#[test]
fn an_echo_has_its_identifier_at_the_end_that_asked() {
    let echo = |kind| [kind, 0, 0, 0, 0, 7, 0, 1];
    let four = [8, 0].map(|kind| flow(&frame(PROTO_ICMP, 0, &echo(kind))));
    for [request, reply] in [
        four,
        [128, 129].map(|kind| flow(&frame6(PROTO_ICMPV6, &echo(kind)))),
    ] {
        assert_eq!(
            (ports(&request), request.opens, ports(&reply), reply.opens),
            ((7, 0), true, (0, 7), false)
        );
    }
}

#[test]
fn an_error_has_the_tuple_of_a_reply_to_the_quoted_packet() {
    let extended = [&[PROTO_UDP, 0, 0, 0, 0, 0, 0, 0], &UDP_8080_TO_53[..]].concat();
    for sent in [
        frame(PROTO_UDP, 3, &UDP_8080_TO_53),
        frame(PROTO_ICMP, 0, &[8, 0, 0, 0, 0, 7, 0, 1]),
        frame(47, 0, &[1; 8]),
        frame6(PROTO_UDP, &UDP_8080_TO_53),
        frame6(60, &extended),
    ] {
        let error = flow(&error_about(&sent));
        assert_eq!(
            (error.transport, error.tuple, error.opens),
            (Transport::Error, flow(&sent).tuple.reversed(), false)
        );
    }
}

#[test]
fn an_error_for_another_host_or_about_a_later_fragment_belongs_to_no_flow() {
    let mut sent = frame(PROTO_UDP, 0, &UDP_8080_TO_53);
    let mut misdirected = error_about(&sent);
    misdirected[33] = 9;
    assert_eq!(flow(&misdirected).transport, Transport::Portless);
    assert_eq!(
        flow(&error_about(&sent[..36])).transport,
        Transport::Truncated
    );
    sent[21] = 1;
    assert_eq!(flow(&error_about(&sent)).transport, Transport::Portless);
}

#[test]
fn fragments_share_an_id_and_only_the_first_has_ports() {
    let fragment = |proto, offset| {
        let mut bytes = frame(proto, 0, &UDP_8080_TO_53);
        bytes[18..22].copy_from_slice(&[0, 5, 0x20, offset]);
        (
            IpHeader::parse(&bytes).unwrap().unwrap().id,
            ports(&flow(&bytes)),
        )
    };
    let [first, later, other] = [
        fragment(PROTO_UDP, 0),
        fragment(PROTO_UDP, 1),
        fragment(PROTO_TCP, 1),
    ];
    assert_eq!((first.1, later), ((8080, 53), (first.0, (0, 0))));
    assert_ne!(other.0, first.0);
}

proptest! {
    #[test]
    fn no_quote_makes_it_panic(mut quote in prop::collection::vec(any::<u8>(), 54..200), six: bool) {
        (quote[12], quote[14]) = if six { (0x86, 0x60) } else { (8, 0x40 | quote[14] & 0x0f) };
        flow(&error_about(&quote));
    }
}
