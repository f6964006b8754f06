extern crate std;

use std::vec;
use std::vec::Vec;

use proptest::prelude::*;
use skep_abi::{CtState, PROTO_TCP};

use super::*;
use crate::checksum::tests::full;
use crate::flow::tests::error_about;
use crate::option::OptionCursor;
use crate::packet::IpHeader;
use crate::packet::tests::flow;
use crate::window::track_segment;

const SYN_ACK: u8 = TCP_SYN | TCP_ACK;
const CLIENT_SEQ: u32 = u32::MAX;
const BACKEND_SEQ: u32 = 5_000;
/// Its client has offered the scale 7, SACK, and an MSS of 1,460.
const COOKIE: Cookie = Cookie(0x7e00_1234);
const OFFSET: u32 = COOKIE.0 - BACKEND_SEQ;
/// The options of Linux: MSS, SACK, timestamps and scale.
const LINUX: [u8; 20] = [
    2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 10,
];

#[derive(Clone, Debug, Default)]
struct Segment {
    v4: bool,
    is_reply: bool,
    seq: u32,
    ack: u32,
    flags: u8,
    window: u16,
    options: Vec<u8>,
}

impl Segment {
    /// The frame, with checksums that are computed over all of it.
    fn bytes(&self) -> Vec<u8> {
        let len = if self.v4 { 4 } else { 16 };
        let mut ends = [(1, 40_000_u16), (2, 80)];
        ends.rotate_left(self.is_reply.into());
        let addresses = ends.map(|(host, _)| vec![host; len]).concat();

        let mut tcp = ends.map(|(_, port)| port.to_be_bytes()).concat();
        tcp.extend([self.seq, self.ack].map(u32::to_be_bytes).concat());
        tcp.extend([(5 + self.options.len() as u8 / 4) << 4, self.flags]);
        tcp.extend(self.window.to_be_bytes());
        tcp.extend([&[0; 4][..], &self.options].concat());
        let tcp_len = tcp.len() as u8;
        let sum = full(&[&addresses, &[0, PROTO_TCP, 0, tcp_len], &tcp]);
        tcp[16..18].copy_from_slice(&sum.to_be_bytes());

        let mut ip = vec![0x86, 0xdd, 0x60, 0, 0, 0, 0, tcp_len, PROTO_TCP, 64];
        if self.v4 {
            ip = vec![8, 0, 0x45, 0, 0, 20 + tcp_len, 0, 0, 0x40, 0, 64, PROTO_TCP];
            ip.extend(full(&[&ip[2..], &addresses]).to_be_bytes());
        }
        [&[0; 12][..], &ip, &addresses, &tcp].concat()
    }

    fn flow(&self) -> Flow {
        let bytes = self.bytes();
        let mut parsed = flow(&bytes);
        parsed.read_scale(bytes.as_slice(), &header(&bytes));
        parsed
    }

    /// The frame after a change.
    fn changed(&self, change: impl FnOnce(&mut [u8], &IpHeader, &mut Flow)) -> Vec<u8> {
        let mut bytes = self.bytes();
        let ip = header(&bytes);
        change(&mut bytes, &ip, &mut self.flow());
        bytes
    }
}

fn header(bytes: &[u8]) -> IpHeader {
    IpHeader::parse(bytes).unwrap().unwrap()
}

fn from_client(flags: u8, seq: u32, ack: u32) -> Segment {
    Segment {
        seq,
        ack,
        flags,
        ..Segment::default()
    }
}

fn from_backend(flags: u8, seq: u32, ack: u32) -> Segment {
    Segment {
        is_reply: true,
        ..from_client(flags, seq, ack)
    }
}

fn syn_ack() -> Segment {
    Segment {
        window: 65_160,
        options: LINUX.into(),
        ..from_backend(SYN_ACK, BACKEND_SEQ, 0)
    }
}

/// The row after the SYN to the backend.
fn connecting() -> CtRow {
    let mut row = CtRow::default();
    row.status.state = CtState::SYN_SENT;
    let syn = from_client(TCP_SYN, CLIENT_SEQ, 0).flow();
    track_segment(&mut row.windows, CtState::SYN_SENT, &syn, false);
    prepare_proxy(&mut row, COOKIE, 500);
    row
}

fn inspect(row: &mut CtRow, segment: &Segment) -> Proxied {
    let mut proxied = Proxied::default();
    proxied.inspect(row, &segment.flow(), segment.is_reply);
    proxied
}

fn open(syn_ack: &Segment) -> (CtRow, Proxied) {
    let mut row = connecting();
    let proxied = inspect(&mut row, syn_ack);
    assert_eq!(proxied.treatment, Treatment::Complete);
    (row, proxied)
}

fn read_offer(options: &[u8]) -> Offer {
    let segment = Segment {
        options: options.into(),
        ..Segment::default()
    };
    let bytes = segment.bytes();
    let mut offer = Offer::default();
    offer.read(
        bytes.as_slice(),
        &header(&bytes),
        20 + options.len() as u8,
        &mut OptionCursor::default(),
    );
    offer
}

#[test]
fn the_offers_of_common_stacks_are_read() {
    let windows = [2, 4, 5, 180, 1, 3, 3, 10, 1, 1, 4, 2];
    let apple = [
        2, 4, 5, 180, 1, 3, 3, 10, 1, 1, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 4, 2, 0, 0,
    ];
    let expected = Offer {
        mss: 1_460,
        scale: Some(10),
        has_sack: true,
    };
    for options in [&LINUX[..], &windows, &apple] {
        assert_eq!(read_offer(options), expected);
    }
    for broken in [[1, 1, 2, 4], [9, 0, 4, 2], [0, 2, 4, 2], [3, 4, 7, 7]] {
        assert_eq!(read_offer(&broken), read_offer(&[]));
    }
    assert_eq!(read_offer(&[1, 3, 3, 200]).scale, Some(14));
}

#[test]
fn before_the_backend_answers_the_node_is_its_client() {
    let acked = COOKIE.0 + 1;
    for (segment, expected) in [
        (from_client(TCP_ACK, CLIENT_SEQ, acked), Treatment::Retry),
        (from_client(TCP_ACK, 0, acked + 1), Treatment::Drop),
        (from_client(TCP_SYN, CLIENT_SEQ, 0), Treatment::Drop),
        (from_client(TCP_RST, 0, 0), Treatment::Forward),
        (from_backend(TCP_ACK, 9, 9), Treatment::Refuse),
        (from_backend(SYN_ACK, 9, 9), Treatment::Refuse),
        (from_backend(TCP_RST, 0, 0), Treatment::Drop),
        (from_backend(TCP_ACK, 9, 0), Treatment::Drop),
    ] {
        let mut row = connecting();
        let treatment = inspect(&mut row, &segment).treatment;
        assert_eq!((treatment, row), (expected, connecting()), "{segment:?}");
    }

    let refusal = inspect(&mut connecting(), &from_backend(TCP_RST | TCP_ACK, 0, 0));
    assert_eq!(
        (refusal.treatment, refusal.offset),
        (Treatment::Translate, acked)
    );

    let mut closed = connecting();
    closed.status.state = CtState::CLOSE;
    for late in [from_client(TCP_ACK, 0, acked), syn_ack()] {
        assert_eq!(inspect(&mut closed, &late).treatment, Treatment::Refuse);
    }
}

#[test]
fn only_a_new_handshake_of_both_ends_stops_the_translation() {
    let (mut row, proxied) = open(&syn_ack());
    assert_eq!(inspect(&mut row, &syn_ack()), proxied);

    let answer = from_backend(SYN_ACK, 9, 78);
    assert_eq!(inspect(&mut row, &answer).treatment, Treatment::Drop);
    let syn = from_client(TCP_SYN, 77, 0);
    assert_eq!(inspect(&mut row, &syn).treatment, Treatment::Forward);
    track_segment(&mut row.windows, CtState::ESTABLISHED, &syn.flow(), false);
    assert_eq!(
        inspect(&mut row, &from_client(TCP_ACK, 0, 0)).offset,
        OFFSET
    );

    for segment in [answer, from_client(TCP_ACK, 78, 10)] {
        let proxied = inspect(&mut row, &segment);
        assert_eq!((proxied.treatment, proxied.offset), (Treatment::Forward, 0));
    }
}

#[test]
fn windows_keep_their_size_in_bytes() {
    let (_, scaling) = open(&syn_ack());
    assert_eq!(scaling.window_for_client(100, 10), 400);
    assert_eq!(scaling.window_for_client(u16::MAX, 14), u16::MAX);
    assert_eq!(scaling.window_for_backend(100), 100);

    let (_, plain) = open(&from_backend(SYN_ACK, BACKEND_SEQ, 0));
    assert_eq!(plain.window_for_client(1_024, plain.proxy.backend_scale), 4);
    assert_eq!(plain.window_for_backend(100), 12_800);
    assert_eq!(plain.window_for_backend(1_000), u16::MAX);

    let mut unscaled_client = plain;
    unscaled_client.proxy.offer = PackedOffer::of(&Offer::default()).0;
    assert_eq!(unscaled_client.window_for_client(100, 0), 100);
    assert_eq!(unscaled_client.window_for_backend(100), 100);
}

#[test]
fn a_syn_gets_a_cookie_and_its_ack_becomes_a_syn() {
    for v4 in [true, false] {
        let written = |segment: Segment, handshake| {
            let segment = Segment { v4, ..segment };
            let mut bytes = segment.bytes();
            let ip = header(&bytes);
            bytes.resize(handshake_len(&ip) as usize, 0);
            write_handshake(bytes.as_mut_slice(), &ip, &segment.flow(), &handshake).unwrap();
            bytes
        };
        let answer = Segment {
            v4,
            options: vec![2, 4, 5, 130, 1, 3, 3, COOKIE_SCALE, 1, 1, 4, 2],
            ..from_backend(SYN_ACK, COOKIE.0, 0)
        };
        let syn = Segment {
            v4,
            window: 64_000,
            options: vec![2, 4, 5, 180, 1, 3, 3, 7, 1, 1, 4, 2],
            ..from_client(TCP_SYN, CLIENT_SEQ, 0)
        };

        let first = Segment {
            options: LINUX.into(),
            ..syn
        };
        let handshake = cookie_syn_ack(COOKIE, CLIENT_SEQ, 1_410);
        assert_eq!(written(first, handshake), answer.bytes());
        let handshake = backend_syn(COOKIE.offer(), CLIENT_SEQ, 500);
        assert_eq!(written(from_client(TCP_ACK, 0, 1), handshake), syn.bytes());
    }
}

#[test]
fn a_syn_ack_becomes_a_window_update_and_an_ack() {
    for v4 in [true, false] {
        let syn_ack = Segment { v4, ..syn_ack() };
        let (_, proxied) = open(&syn_ack);
        let update = Segment {
            v4,
            window: 65_160 >> COOKIE_SCALE,
            options: vec![0; LINUX.len()],
            ..from_backend(TCP_ACK, COOKIE.0 + 1, 0)
        };
        let ack = Segment {
            v4,
            window: 500,
            options: update.options.clone(),
            ..from_client(TCP_ACK, 0, COOKIE.0 + 1)
        };

        syn_ack.changed(|bytes, ip, flow| {
            rewrite_syn_ack(bytes, ip, flow, &proxied).unwrap();
            assert_eq!(bytes, update.bytes());
            turn_around(bytes, ip, flow, 500).unwrap();
            assert_eq!(bytes, ack.bytes());
            turn_around(bytes, ip, flow, update.window).unwrap();
            assert_eq!(bytes, update.bytes());
        });
    }
}

#[test]
fn an_error_quotes_the_backends_own_number() {
    let quoted = |seq| {
        let segment = Segment {
            v4: true,
            ..from_backend(TCP_ACK, seq, 0)
        };
        segment.bytes()
    };
    let mut error = error_about(&quoted(COOKIE.0 + 9));
    let ip = header(&error);
    let before = full(&[&error[ip.l4..]]);
    let parsed = flow(&error);

    rewrite_quote_for_backend(error.as_mut_slice(), &ip, &parsed, OFFSET).unwrap();
    let seq = &error[parsed.quoted.l4 + 4..][..4];
    assert_eq!(seq, (BACKEND_SEQ + 9).to_be_bytes());
    assert_eq!(full(&[&error[ip.l4..]]), before);
}

proptest! {
    #[test]
    fn acknowledgments_and_sack_blocks_are_shifted(v4: bool, ack: u32, offset: u32, padding in 0_usize..4, blocks in prop::collection::vec(any::<[u32; 2]>(), 1..=4)) {
        let segment = |by: u32| {
            let mut options = vec![1; padding];
            options.extend([5, 2 + 8 * blocks.len() as u8]);
            options.extend(blocks.concat().iter().flat_map(|edge| edge.wrapping_sub(by).to_be_bytes()));
            options.resize(options.len().next_multiple_of(4), 0);
            Segment { v4, options, ..from_client(TCP_ACK, 7, ack.wrapping_sub(by)) }
        };
        let proxied = Proxied { offset, ..open(&syn_ack()).1 };
        let shifted = segment(0).changed(|bytes, ip, flow| {
            rewrite_for_backend(bytes, ip, flow, &proxied).unwrap();
            shift_sacks(bytes, ip, flow, offset, &mut OptionCursor::default()).unwrap();
        });
        prop_assert_eq!(shifted, segment(offset).bytes());
    }

    #[test]
    fn the_backends_numbers_follow_the_cookie(v4: bool, sent: u32, window in 0_u16..16_000) {
        let segment = |first: u32, window| Segment { v4, window, ..from_backend(TCP_ACK, first.wrapping_add(sent), 7) };
        let (_, proxied) = open(&syn_ack());
        let shifted = segment(BACKEND_SEQ, window).changed(|bytes, ip, flow| rewrite_for_client(bytes, ip, flow, &proxied).unwrap());
        prop_assert_eq!(shifted, segment(COOKIE.0, 4 * window).bytes());
    }

    #[test]
    fn any_options_leave_a_valid_segment(words in prop::collection::vec(prop::array::uniform4(0_u8..12), 0..=10), offset: u32) {
        let segment = Segment { options: words.concat(), ..from_client(TCP_ACK, 1, 2) };
        read_offer(&segment.options);
        let shifted = segment.changed(|bytes, ip, flow| shift_sacks(bytes, ip, flow, offset, &mut OptionCursor::default()).unwrap());
        let options = shifted[shifted.len() - segment.options.len()..].to_vec();
        prop_assert_eq!(shifted, Segment { options, ..segment }.bytes());
    }
}
