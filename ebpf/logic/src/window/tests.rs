extern crate std;

use std::format;

use proptest::prelude::*;
use skep_abi::{CtEntryFlags, CtStatus, PROTO_SCTP};

use super::*;
use crate::conntrack::tests::packet;
use crate::conntrack::{advance, first_status};

/// The first sequence numbers of client and server. The client's soon wrap.
const FIRST: [u32; 2] = [u32::MAX - 500, 1 << 30];
/// After this, both ends have a window of 1,000 times 2¹⁰.
const OPEN: &str = ">S:0 <SA:0:1 >A:1:1 <A:1:1";

/// A connection, as `update_connection` keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Tracked {
    status: CtStatus,
    windows: CtWindows,
}

impl Tracked {
    /// Plays packets of the form `FLAGS:SEQ:ACK:LEN`, with numbers relative to [`FIRST`]. A SYN
    /// offers a scale, unless it has the letter `N`.
    fn after(packets: &str) -> Self {
        let mut tracked = Self::default();
        for text in packets.split(' ') {
            let (mut flow, direction) = packet(PROTO_TCP, text);
            let is_reply = !direction.is_empty();
            let mut numbers = text.split(':').skip(1);
            let mut next = || numbers.next().map_or(0, |word| word.parse().unwrap());
            flow.seq = FIRST[usize::from(is_reply)].wrapping_add_signed(next());
            flow.ack = FIRST[usize::from(!is_reply)].wrapping_add_signed(next());
            flow.data_len = next().cast_unsigned();
            flow.window = 1_000;
            flow.scale = (!text.contains('N')).then_some(10);

            tracked.see(&flow, is_reply);
            let status = tracked.status;
            tracked.see(&flow, is_reply);
            assert_eq!(tracked.status.state, status.state, "two hooks see {text}");
        }
        tracked
    }

    fn see(&mut self, flow: &Flow, is_reply: bool) {
        let is_first = self.status.state == CtState::FREE;
        if is_first {
            self.status = first_status(flow, is_reply, 0);
        }

        let state = self.status.state;
        let is_usual = state == CtState::ESTABLISHED
            && flow.tuple.proto == PROTO_TCP
            && track_usual(&mut self.windows, flow, is_reply);
        let effect = if is_usual {
            believe(flow)
        } else {
            track_segment(&mut self.windows, state, flow, is_reply)
        };
        if !is_first {
            let direction = CtEntryFlags::REPLY.when(is_reply);
            self.status = advance(self.status, effect, direction, self.status.seen + 1);
        }
    }
}

fn assert_states(start: &str, cases: &[(&str, CtState)]) {
    for (packets, state) in cases {
        let tracked = Tracked::after(format!("{start} {packets}").trim());
        assert_eq!(tracked.status.state.name(), state.name(), "{packets}");
    }
}

#[test]
fn only_a_rst_with_the_expected_number_closes() {
    assert_states(
        OPEN,
        &[
            (">R:1", CtState::CLOSE),
            ("<RA:1:1", CtState::CLOSE),
            (">R:0 >R:2 >R:500 <R:2", CtState::ESTABLISHED),
            // The receiver has challenged the first.
            (">R:500 <A:1:1 >R:1", CtState::CLOSE),
            // A transfer is aborted with much data in flight.
            (
                ">A:1:1:500000 >A:500001:1:500000 >RA:1000001:1",
                CtState::CLOSE,
            ),
            (">A:1:1:500000 <A:1:1001 >R:1001", CtState::CLOSE),
            (">A:1:1:500000 <A:1:1001 >R:1", CtState::ESTABLISHED),
            (">FA:1:1 <A:1:2 >R:1", CtState::CLOSE),
            // Discarded and empty segments prepare no number for a RST.
            (">A:5000000:1:9 >R:5000009", CtState::ESTABLISHED),
            (">A:500:2:9 >R:509", CtState::ESTABLISHED),
            (">A:500:1 >R:500", CtState::ESTABLISHED),
            (">A:1:500 <R:500", CtState::ESTABLISHED),
        ],
    );
}

#[test]
fn a_fin_counts_once_it_is_in_order() {
    assert_states(
        OPEN,
        &[
            (
                ">FA:0:1 >F:1 >FA:1:2 >SFA:1:1 >FA:5000000:1",
                CtState::ESTABLISHED,
            ),
            (">FA:500:1 <A:1:1", CtState::ESTABLISHED),
            (">FA:500:1 <A:1:1 >A:1:1:499 <A:1:501", CtState::CLOSE_WAIT),
            (">FA:500:1 >A:1:1:600 <A:1:601", CtState::ESTABLISHED),
            (">A:1:1:99 >FA:100:1 <A:1:100", CtState::FIN_WAIT),
            (">FA:1:1 <A:1:2:99 <FA:100:2 >A:2:100", CtState::LAST_ACK),
            (">FA:1:1 <FA:1:2 >A:2:2", CtState::TIME_WAIT),
            (">FA:9:1 >A:1:1:8 <FA:1:10 >A:10:2", CtState::TIME_WAIT),
        ],
    );
}

#[test]
fn a_window_is_scaled_only_if_both_ends_offer_it() {
    let far = ">A:1:1 <A:1:1 >A:900000:1:9 >R:900009";
    assert_states(">S:0 <SA:0:1", &[(far, CtState::CLOSE)]);
    assert_states(">S:0 <SAN:0:1", &[(far, CtState::ESTABLISHED)]);
    let back = ">A:1:1 <A:900000:1:9 <R:900009";
    assert_states(">S:0 <SAN:0:1", &[(back, CtState::ESTABLISHED)]);
}

#[test]
fn a_handshake_needs_the_numbers_of_its_syns() {
    assert_states(
        "",
        &[
            (">S:0 <SA:0:2 <R:0 <RA:0:2 <A:0:1", CtState::SYN_SENT),
            (">S:0 <RA:0:1", CtState::CLOSE),
            (">S:0 <SA:0:1 >A:1:0 >A:1:2 >R:9", CtState::SYN_RECV),
            (">S:0 <SA:0:1 >R:1", CtState::CLOSE),
            (
                ">S:0 >S:0 <SA:0:1 <SA:0:1 >A:1:1 <SA:0:1",
                CtState::ESTABLISHED,
            ),
            (">S:0 <S:0 >SA:0:1 <SA:0:1 >R:1", CtState::CLOSE),
            // The server may accept the data of a SYN, or not (RFC 7413).
            (">S:0:0:99 <SA:0:100 >A:100:1", CtState::ESTABLISHED),
            (">S:0:0:99 <SA:0:1 >A:1:1:99", CtState::ESTABLISHED),
            (
                ">S:0 >S:9000000 <SA:0:9000001 >A:9000001:1",
                CtState::ESTABLISHED,
            ),
        ],
    );
}

#[test]
fn wrong_numbers_are_corrected_when_both_ends_agree() {
    assert_states(
        OPEN,
        &[
            (">S:9000000 <A:1:1 >R:9000001", CtState::ESTABLISHED),
            (">S:9000000 <RA:0:9000001", CtState::CLOSE),
            (
                ">S:9000000 <SA:777:9000001 >A:9000001:778 <R:778",
                CtState::CLOSE,
            ),
            (
                ">FA:1:1 <A:1:2 >S:9000000 <SA:777:9000001",
                CtState::ESTABLISHED,
            ),
            (
                ">A:9000000:7000000:9 <A:7000000:9000009 >R:9000009",
                CtState::CLOSE,
            ),
        ],
    );
}

#[test]
fn a_connection_that_was_picked_up_is_believed_until_both_ends_are_known() {
    assert_states(
        "",
        &[
            (">A:1:1 >R:99000000", CtState::CLOSE),
            (">A:1:1 <R:1", CtState::CLOSE),
            (">A:1:1 <A:1:1 >R:500 <R:500", CtState::ESTABLISHED),
            // Data was in flight, or the first segment was a keepalive.
            (">A:1:1:9 <A:1:3000000 >FA:3000000:1", CtState::FIN_WAIT),
            (">A:0:1 <A:1:1 >R:1", CtState::CLOSE),
            (">FA:1:1 <A:1:2", CtState::CLOSE_WAIT),
        ],
    );
}

#[test]
fn sctp_needs_its_verification_tags() {
    let after = |packets: &[(&str, u32)]| {
        let mut tracked = Tracked::default();
        let open = [(">S", 0), ("<SA", 1), (">A", 2), ("<A", 1)];
        for &(text, seq) in open.iter().chain(packets) {
            let (flow, direction) = packet(PROTO_SCTP, text);
            tracked.see(&Flow { seq, ..flow }, !direction.is_empty());
        }
        tracked.status.state
    };
    let guessed = [(">R", 7), (">F", 7), (">S", 0), ("<SA", 7), (">R", 7)];
    assert_eq!(after(&guessed), CtState::ESTABLISHED);
    assert_eq!(after(&[(">R", 2)]), CtState::CLOSE);
    assert_eq!(after(&[(">R", 1)]), CtState::CLOSE);
    assert_eq!(after(&[(">A", 8), ("<A", 9), (">R", 8)]), CtState::CLOSE);
}

proptest! {
    /// Whoever forges one end's address does not see its numbers.
    #[test]
    fn guessed_segments_change_neither_state_nor_timeout(
        guesses: [(u8, u32, u32, u16); 16],
        is_reply: bool,
    ) {
        let mut tracked = Tracked::after(OPEN);
        let before = tracked;
        for (tcp_flags, seq, ack, len) in guesses {
            let (flow, _) = packet(PROTO_TCP, "");
            // Half of them are within the window, and none has the very number.
            let offset = if seq % 2 == 0 { seq >> 13 } else { seq >> 1 };
            let seq = FIRST[usize::from(is_reply)].wrapping_add(2 + offset);
            let ack = FIRST[usize::from(!is_reply)].wrapping_add(2 + (ack >> 1));
            tracked.see(&Flow { tcp_flags, seq, ack, data_len: len.into(), ..flow }, is_reply);
        }
        prop_assert_eq!(tracked.status, CtStatus { seen: tracked.status.seen, ..before.status });
    }
}
