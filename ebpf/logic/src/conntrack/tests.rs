use proptest::prelude::*;
use skep_abi::{CONNTRACK, Map as _, Tuple};

use super::*;
use crate::flow::{TCP_ACK, TCP_FIN, TCP_SYN};
use crate::window::believe;

const NO_FLAGS: CtEntryFlags = CtEntryFlags::empty();

/// A packet by letters: `>` from the client or `<` from the server, TCP's flags, and `D` for data.
pub(crate) fn packet(proto: u8, text: &str) -> (Flow, CtEntryFlags) {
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
    let data_len = text.contains('D').into();
    (
        Flow {
            tuple,
            tcp_flags,
            opens,
            data_len,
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
            let once = advance(status, believe(&flow), direction | entry_flags, now);
            assert_eq!(
                advance(once, believe(&flow), direction | entry_flags, now),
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
fn udp_is_assured_by_its_clients_answer_and_a_stream_two_seconds_after_a_reply() {
    let states = [
        "> > > > > > > > > > >",
        "> > < <",
        "> < > <",
        "> < > < > < > < > <",
    ]
    .map(|all| after(PROTO_UDP, NO_FLAGS, all).state);
    assert_eq!(
        states,
        [
            CtState::UNREPLIED,
            CtState::REPLIED,
            CtState::ASSURED,
            CtState::STREAM
        ]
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
fn one_pod_has_200_000_connections_and_its_namespace_leaves_room_for_others() {
    let rows = CONNTRACK::SPEC.entries;
    assert_eq!(exhausted_owner([200_000; 2], 200_000, rows), None);
    assert_eq!(exhausted_owner([202_000; 2], 202_000, rows), Some(1));
    assert_eq!(exhausted_owner([215_100, 1], 215_100, rows), Some(0));
    assert_eq!(exhausted_owner([12_000; 2], 227_100, rows), None);
}

#[test]
fn a_hundred_owners_and_the_outside_leave_room_in_the_reserve() {
    let rows = CONNTRACK::SPEC.entries;
    let fill = |owners, is_outside, mut reserved| {
        let mut group = 0;
        for _ in 0..owners {
            let mut own = 0;
            while exhausted_reserve_owner([group, own], is_outside, reserved, rows).is_none() {
                own += 1;
                group += 1;
                reserved += 1;
            }
        }
        reserved
    };
    assert_eq!(fill(1, false, 0), 237);
    assert_eq!(fill(10_000, true, 0), 3_840);
    assert!(fill(100, false, 2 * 3_840) < 14_000);
}

proptest! {
    #[test]
    fn exactly_the_connections_that_are_not_closed_are_charged(packets: [(u8, bool); 12]) {
        let mut status = after(PROTO_TCP, NO_FLAGS, ">S");
        for (now, (tcp_flags, is_reply)) in (0..).zip(packets) {
            let flow = Flow { tcp_flags, data_len: 1, ..Flow::default() };
            status = advance(status, believe(&flow), CtEntryFlags::REPLY.when(is_reply), now);
            prop_assert_eq!(!status.flags.contains(CtStatusFlags::CHARGED), is_closed(status.state));
        }
    }
}
