//! The rules of the connection table: states, timeouts, eviction and shares (ADR 327).

use skep_abi::{
    CtEntryFlags, CtState, CtStatus, CtStatusFlags, CtTimeouts, PROTO_ICMP, PROTO_ICMPV6,
    PROTO_SCTP, PROTO_TCP, PROTO_UDP,
};

use crate::flow::{Flow, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};

/// A UDP flow becomes a stream if it goes on for two seconds after a reply, as in netfilter.
const STREAM_AFTER_TICKS: i32 = 8;
/// How far a RST may be from the other end's last acknowledgment, in units of 64 KiB. A real one
/// that is further ahead is repeated for the acknowledgments that are still on their way.
const RST_DISTANCE: u16 = 2;
/// The same for a FIN, which may follow 16 MiB in flight.
const FIN_DISTANCE: u16 = 256;
/// A group of owners, and one of its members, may have this many times the rows that are left.
const SHARES: [i64; 2] = [12, 6];

/// The state of a connection whose first packet this is. `is_reply` is for a TCP connection that is
/// picked up by a packet of its server.
#[inline(always)]
pub fn first_status(flow: &Flow, is_reply: bool, now: u32) -> CtStatus {
    let state = match flow.tuple.proto {
        PROTO_TCP | PROTO_SCTP if flow.opens => CtState::SYN_SENT,
        _ if flow.tcp_flags & TCP_RST != 0 => {
            return CtStatus {
                seen: now,
                serial: 0,
                state: CtState::CLOSE,
                flags: CtStatusFlags::empty(),
            };
        }
        PROTO_TCP | PROTO_SCTP => CtState::UNACKNOWLEDGED,
        PROTO_UDP => CtState::UNREPLIED,
        PROTO_ICMP | PROTO_ICMPV6 => CtState::ICMP,
        _ => CtState::GENERIC,
    };
    CtStatus {
        seen: now,
        serial: 0,
        state,
        flags: CtStatusFlags::CHARGED | CtStatusFlags::BY_SERVER.when(is_reply),
    }
}

/// The status after a packet. `entry_flags` are those of its direction, and `peer_ack` is the other
/// end's last acknowledgment. Seeing a packet twice changes nothing.
#[inline(always)]
pub fn advance(
    old: CtStatus,
    flow: &Flow,
    entry_flags: CtEntryFlags,
    peer_ack: u16,
    now: u32,
) -> CtStatus {
    let is_reply = entry_flags.contains(CtEntryFlags::REPLY);
    let mut new = CtStatus { seen: now, ..old };
    new.flags.clear_unanswered(!is_reply);
    if flow.has_data
        && now != old.seen
        && old.flags.can_count_unanswered(is_reply)
        && is_near(flow.seq, peer_ack, RST_DISTANCE)
    {
        new.flags.count_unanswered(is_reply);
    }
    match old.state {
        CtState::ESTABLISHED
            if flow.tcp_flags & (TCP_FIN | TCP_RST) | (old.flags & CtStatusFlags::ENDED).bits()
                == 0 => {}
        CtState::UNREPLIED if is_reply => new.state = CtState::REPLIED,
        CtState::REPLIED if idle_ticks(old, now) < STREAM_AFTER_TICKS => new.seen = old.seen,
        CtState::REPLIED => new.state = CtState::STREAM,
        _ if flow.tcp_flags != 0 => {
            advance_tcp(&mut new, credible_flags(flow, peer_ack), entry_flags);
        }
        _ => {}
    }
    new
}

/// A packet's flags without a RST or FIN that its receiver would ignore, so that nobody can end the
/// connections of others by guessing their ports.
#[inline(always)]
fn credible_flags(flow: &Flow, peer_ack: u16) -> u8 {
    let distance = if flow.tcp_flags & TCP_RST == 0 {
        FIN_DISTANCE
    } else {
        RST_DISTANCE
    };
    if is_near(flow.seq, peer_ack, distance) {
        flow.tcp_flags
    } else {
        flow.tcp_flags & !(TCP_RST | TCP_FIN)
    }
}

#[inline(always)]
const fn is_near(number: u16, known: u16, ahead: u16) -> bool {
    known == 0 || number.wrapping_sub(known).wrapping_add(RST_DISTANCE) <= ahead + RST_DISTANCE
}

/// Records a packet in [`skep_abi::CtTransport::acks`], and returns the other end's number. `None`
/// for an ACK from a client that has not seen the SYN-ACK, which must not complete the handshake.
#[inline(always)]
pub fn note_ack(
    [client, server]: &mut [u16; 2],
    state: CtState,
    flow: &Flow,
    is_reply: bool,
) -> Option<u16> {
    let (own, peer) = if is_reply {
        (server, client)
    } else {
        (client, server)
    };
    if flow.tcp_flags & (TCP_ACK | TCP_RST) == TCP_ACK && *own != flow.ack {
        if state == CtState::SYN_RECV && !is_reply && !is_near(flow.ack, *own, RST_DISTANCE) {
            return None;
        }
        *own = flow.ack;
    }
    if is_reply && flow.tcp_flags & TCP_SYN != 0 && is_tentative(state) {
        *peer = flow.seq;
    }
    Some(*peer)
}

#[inline(always)]
fn advance_tcp(status: &mut CtStatus, tcp_flags: u8, entry_flags: CtEntryFlags) {
    let is_reply = entry_flags.contains(CtEntryFlags::REPLY);
    let is_one_way = entry_flags.contains(CtEntryFlags::ONE_WAY);
    let is_other_end = is_reply != (status.flags.contains(CtStatusFlags::BY_SERVER));
    let has = |flag| tcp_flags & flag != 0;
    status.state = match status.state {
        // A closed connection is not charged, so it must never come back.
        state @ (CtState::CLOSE | CtState::TIME_WAIT) => state,
        _ if has(TCP_RST) || (status.flags.contains(CtStatusFlags::ENDED) && !is_reply) => {
            CtState::CLOSE
        }
        _ if is_one_way && has(TCP_FIN) => CtState::TIME_WAIT,
        _ if is_one_way && has(TCP_ACK) => CtState::ONE_WAY,
        CtState::SYN_SENT if is_reply && has(TCP_SYN) => CtState::SYN_RECV,
        state @ CtState::SYN_SENT => state,
        state @ CtState::UNACKNOWLEDGED if !is_other_end => state,
        CtState::SYN_RECV | CtState::UNACKNOWLEDGED | CtState::ESTABLISHED if has(TCP_FIN) => {
            status.flags.remove(CtStatusFlags::BY_SERVER);
            status.flags |= CtStatusFlags::BY_SERVER.when(is_reply);
            CtState::FIN_WAIT
        }
        CtState::SYN_RECV if !is_reply && has(TCP_ACK) => CtState::ESTABLISHED,
        CtState::UNACKNOWLEDGED => CtState::ESTABLISHED,
        // The server has accepted a new connection with the same ports.
        CtState::FIN_WAIT | CtState::CLOSE_WAIT if is_reply && has(TCP_SYN) => CtState::ESTABLISHED,
        CtState::FIN_WAIT | CtState::CLOSE_WAIT if is_other_end && has(TCP_FIN) => {
            CtState::LAST_ACK
        }
        CtState::FIN_WAIT if is_other_end => CtState::CLOSE_WAIT,
        CtState::LAST_ACK if !is_other_end => CtState::TIME_WAIT,
        state => state,
    };
    if is_closed(status.state) {
        status
            .flags
            .remove(CtStatusFlags::CHARGED | CtStatusFlags::COUNTED);
    } else if status.state == CtState::FIN_WAIT {
        status.flags.remove(CtStatusFlags::COUNTED);
    }
}

/// Ticks since the last packet. Negative if another CPU has read the clock a moment later.
#[inline(always)]
const fn idle_ticks(status: CtStatus, now: u32) -> i32 {
    now.wrapping_sub(status.seen).cast_signed()
}

/// Ticks until the connection expires; negative once it has. A connection whose peer no longer
/// answers has a shorter timeout, because its sender will give up without a FIN.
#[inline(always)]
pub fn ticks_left(status: CtStatus, timeouts: &CtTimeouts, now: u32) -> i32 {
    let state = if status.state == CtState::ESTABLISHED && status.flags.is_unanswered() {
        CtState::UNACKNOWLEDGED
    } else {
        status.state
    };
    match state {
        CtState::FREE | CtState::DELETED => -1,
        CtState::BUSY => 0,
        _ => timeouts[usize::from(state.0) % timeouts.len()]
            .cast_signed()
            .wrapping_sub(idle_ticks(status, now)),
    }
}

/// Whether both ends are done with the connection. Such connections are evicted first.
#[inline(always)]
pub fn is_closed(state: CtState) -> bool {
    matches!(state, CtState::TIME_WAIT | CtState::CLOSE)
}

/// Whether a SYN is for a new connection with the same tuple.
#[inline(always)]
pub fn is_reopenable(status: CtStatus) -> bool {
    is_closed(status.state)
        || status.state == CtState::LAST_ACK
        || status.flags.contains(CtStatusFlags::ENDED)
}

/// Whether the connection is not established, and may be evicted if there is no other room.
#[inline(always)]
pub fn is_tentative(state: CtState) -> bool {
    (CtState::SYN_SENT.0..CtState::ESTABLISHED.0).contains(&state.0)
}

/// Which of a connection's two owners has used up its share, if any: a dynamic threshold
/// (Choudhury and Hahne, 1998). One owner can use most of an empty table, and always leaves room.
#[inline(always)]
pub fn exhausted_owner(owned: [i32; 2], charged: i32, rows: u32) -> Option<usize> {
    let left = i64::from(rows) - i64::from(charged);
    [1, 0]
        .into_iter()
        .find(|&owner| i64::from(owned[owner]) >= SHARES[owner] * left)
}

/// The high bits of [`skep_abi::CtRow::verdict`]. With the serial number in them, a late write for
/// the row's previous connection only causes another evaluation.
#[inline(always)]
pub const fn verdict_stamp(generation: u32, serial: u16) -> u32 {
    generation.wrapping_add((serial as u32).wrapping_mul(0x9e37_79b1)) << 2
}

#[cfg(test)]
mod tests;
