use proptest::prelude::*;
use skep_abi::{CONNTRACK, Map as _, Tuple};

use super::*;

const NO_FLAGS: CtEntryFlags = CtEntryFlags::empty();

/// A packet by letters: `>` from the client or `<` from the server, TCP's flags, and `D` for data.
fn packet(proto: u8, text: &str) -> (Flow, CtEntryFlags) {
    let flags = [
        ('S', TCP_SYN),
        ('A', TCP_ACK),
        ('F', TCP_FIN),
        ('R', TCP_RST),
    ]
    .into_iter();
    let tcp_flags = flags
        .filter(|(letter, _)| text.contains(*letter))
        .map(|(_, flag)| flag)
        .sum();
    let tuple = Tuple {
        proto,
        ..Tuple::default()
    };
    let opens = tcp_flags == TCP_SYN;
    let has_data = text.contains('D');
    (
        Flow {
            tuple,
            tcp_flags,
            opens,
            has_data,
            ..Flow::default()
        },
        CtEntryFlags::REPLY.when(text.starts_with('<')),
    )
}

/// The status after packets that are one tick apart.
fn after(proto: u8, entry_flags: CtEntryFlags, packets: &str) -> CtStatus {
    let mut packets = packets.split(' ').map(|text| packet(proto, text));
    let first = packets
        .next()
        .map(|(flow, direction)| first_status(&flow, !direction.is_empty(), 0))
        .unwrap_or_default();
    packets
        .zip(1..)
        .fold(first, |status, ((flow, direction), now)| {
            let once = advance(status, &flow, direction | entry_flags, 0, now);
            assert_eq!(
                advance(once, &flow, direction | entry_flags, 0, now),
                once,
                "two hooks may see a packet"
            );
            once
        })
}

#[test]
fn tcp_goes_through_the_states_of_netfilter() {
    for (packets, state) in [
        (">S >S >A >FA", CtState::SYN_SENT),
        (">S <SA <SA", CtState::SYN_RECV),
        (">S <SA >A", CtState::ESTABLISHED),
        (">S <S >SA", CtState::ESTABLISHED),
        (">S <SA >A >S <A", CtState::ESTABLISHED),
        (">S <RA", CtState::CLOSE),
        (">S <SA >A <FA <FA", CtState::FIN_WAIT),
        (">S <SA >FA <A <DA >A", CtState::CLOSE_WAIT),
        (">S <SA >A >FA <A >S <SA", CtState::ESTABLISHED),
        (">S <SA >A <FA >FA >FA", CtState::LAST_ACK),
        (">S <SA >A <FA >FA <A", CtState::TIME_WAIT),
        ("<A <A <FA", CtState::UNACKNOWLEDGED),
        (">R", CtState::CLOSE),
        ("<A >A", CtState::ESTABLISHED),
    ] {
        assert_eq!(
            after(PROTO_TCP, NO_FLAGS, packets).state.name(),
            state.name(),
            "{packets}"
        );
    }
    assert_eq!(
        after(PROTO_TCP, CtEntryFlags::ONE_WAY, ">S >A >DA").state,
        CtState::ONE_WAY
    );
    assert_eq!(
        after(PROTO_TCP, CtEntryFlags::ONE_WAY, ">S >A >FA").state,
        CtState::TIME_WAIT
    );
}

#[test]
fn udp_is_a_stream_two_seconds_after_a_reply() {
    let states = ["> > > > > > > > > > >", "> < > <", "> < > < > < > < > <"]
        .map(|all| after(PROTO_UDP, NO_FLAGS, all).state);
    assert_eq!(
        states,
        [CtState::UNREPLIED, CtState::REPLIED, CtState::STREAM]
    );
}

#[test]
fn only_unanswered_data_shortens_the_timeout() {
    let mut timeouts = [1_000; 32];
    timeouts[usize::from(CtState::UNACKNOWLEDGED.0)] = 10;
    let is_alive = |packets| ticks_left(after(PROTO_TCP, NO_FLAGS, packets), &timeouts, 100) >= 0;
    assert!(!is_alive(">S <SA >A <DA <DA <DA <DA") && !is_alive(">S <SA >DA >DA >DA"));
    assert!(is_alive(">S <SA >A <DA <DA <DA <DA >A") && is_alive(">S <SA >A >A >A >A"));
}

#[test]
fn a_timeout_survives_the_wrap_of_the_clock() {
    let status = CtStatus {
        seen: u32::MAX,
        state: CtState::STREAM,
        ..CtStatus::default()
    };
    assert_eq!(
        [u32::MAX - 1, 9, 10].map(|now| ticks_left(status, &[10; 32], now)),
        [11, 0, -1]
    );
}

#[test]
fn a_rst_or_fin_far_from_the_window_changes_nothing() {
    let open = after(PROTO_TCP, NO_FLAGS, ">S <SA >A");
    for (text, seq, ends) in [
        (">R", 0xffff, true),
        (">R", 1, true),
        (">R", 9, false),
        (">FA", 99, true),
        (">FA", 999, false),
    ] {
        let status = advance(
            open,
            &Flow {
                seq,
                ..packet(PROTO_TCP, text).0
            },
            NO_FLAGS,
            0xffff,
            3,
        );
        assert_eq!(status.state != CtState::ESTABLISHED, ends, "{text} {seq}");
    }
}

#[test]
fn guessed_numbers_neither_complete_a_handshake_nor_shorten_a_timeout() {
    let with = |text, seq, ack| Flow {
        seq,
        ack,
        ..packet(PROTO_TCP, text).0
    };
    let mut acks = [0; 2];
    note_ack(&mut acks, CtState::SYN_SENT, &with("<SA", 501, 7), true);
    let answers =
        [9, 9, 501].map(|ack| note_ack(&mut acks, CtState::SYN_RECV, &with(">A", 7, ack), false));
    assert_eq!(answers, [None, None, Some(7)]);
    let open = after(PROTO_TCP, NO_FLAGS, ">S <SA >A");
    assert_eq!(
        advance(open, &with(">DA", 99, 501), NO_FLAGS, 7, 9).flags,
        open.flags
    );
}

#[test]
fn one_pod_has_200_000_connections_and_its_namespace_leaves_room_for_others() {
    let rows = CONNTRACK::SPEC.entries;
    assert_eq!(exhausted_owner([200_000; 2], 200_000, rows), None);
    assert_eq!(exhausted_owner([211_000; 2], 211_000, rows), Some(1));
    assert_eq!(exhausted_owner([227_000, 1], 227_000, rows), Some(0));
    assert_eq!(exhausted_owner([15_000; 2], 242_000, rows), None);
}

proptest! {
    #[test]
    fn exactly_the_connections_that_are_not_closed_are_charged(packets: [(u8, bool); 12]) {
        let mut status = after(PROTO_TCP, NO_FLAGS, ">S");
        for (now, (tcp_flags, is_reply)) in (0..).zip(packets) {
            let flow = Flow { tcp_flags, has_data: true, ..Flow::default() };
            status = advance(status, &flow, CtEntryFlags::REPLY.when(is_reply), 0, now);
            prop_assert_eq!(!status.flags.contains(CtStatusFlags::CHARGED), is_closed(status.state));
        }
    }
}
