//! The rules of the connection table: states, timeouts, eviction and shares (ADR 327).

use skep_abi::{
    CtEntryFlags, CtState, CtStatus, CtStatusFlags, CtTimeouts, PROTO_ICMP, PROTO_ICMPV6,
    PROTO_SCTP, PROTO_TCP, PROTO_UDP, SegmentFlags,
};

use crate::flow::{Flow, TCP_RST};

/// A UDP flow becomes a stream if it goes on for two seconds after a reply, as in netfilter.
const STREAM_AFTER_TICKS: i32 = 8;
/// A group of owners, and one of its members, may have this many times the rows that are left.
const SHARES: [i64; 2] = [14, 7];
/// One in this many rows belongs to the reserve, for connections whose share is used up.
const ROWS_PER_RESERVED: u32 = 16;
/// An owner may have one row of the reserve for this many that are left.
const RESERVE_LEFT_PER_ROW: i64 = 64;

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

/// Whether the usual segment of an established connection leaves its status as it is.
#[inline(always)]
pub fn is_settled(status: CtStatus, now: u32) -> bool {
    let lasting = CtStatusFlags::CHARGED | CtStatusFlags::COUNTED | CtStatusFlags::BY_SERVER;
    status.seen == now && status.flags.difference(lasting).is_empty()
}

/// The status after a packet with an effect. `entry_flags` are those of its direction. Seeing a
/// packet twice changes nothing.
#[inline(always)]
pub fn advance(
    old: CtStatus,
    effect: SegmentFlags,
    entry_flags: CtEntryFlags,
    now: u32,
) -> CtStatus {
    let is_reply = entry_flags.contains(CtEntryFlags::REPLY);
    // Any packet may prolong a connection, because the windows may be wrong.
    let mut new = CtStatus { seen: now, ..old };
    new.flags.clear_unanswered(!is_reply);
    if effect.contains(SegmentFlags::DATA)
        && now != old.seen
        && old.flags.can_count_unanswered(is_reply)
    {
        new.flags.count_unanswered(is_reply);
    }

    let control = SegmentFlags::SYN | SegmentFlags::FIN | SegmentFlags::RST | SegmentFlags::ACK;
    match old.state {
        CtState::UNREPLIED if is_reply => new.state = CtState::REPLIED,
        CtState::REPLIED | CtState::ASSURED if idle_ticks(old, now) < STREAM_AFTER_TICKS => {
            new.seen = old.seen;
            // A heavy flood would evict the flow long before it is a stream.
            if !is_reply {
                new.state = CtState::ASSURED;
            }
        }
        CtState::REPLIED | CtState::ASSURED => new.state = CtState::STREAM,
        _ if effect.intersects(control) => {
            // A FIN that came out of order has not counted yet.
            if effect.contains(SegmentFlags::ACKS_FIN) {
                close_direction(&mut new, !is_reply);
            }
            advance_tcp(&mut new, effect, entry_flags);
        }
        _ => {}
    }
    new
}

/// Applies the FIN of the server, or of the client.
#[inline(always)]
fn close_direction(status: &mut CtStatus, is_server: bool) {
    let is_other_end = is_server != status.flags.contains(CtStatusFlags::BY_SERVER);
    match status.state {
        CtState::SYN_RECV | CtState::UNACKNOWLEDGED | CtState::ESTABLISHED => {
            status
                .flags
                .remove(CtStatusFlags::BY_SERVER | CtStatusFlags::COUNTED);
            status.flags |= CtStatusFlags::BY_SERVER.when(is_server);
            status.state = CtState::FIN_WAIT;
        }
        CtState::FIN_WAIT | CtState::CLOSE_WAIT if is_other_end => status.state = CtState::LAST_ACK,
        _ => {}
    }
}

#[inline(always)]
fn advance_tcp(status: &mut CtStatus, effect: SegmentFlags, entry_flags: CtEntryFlags) {
    let is_reply = entry_flags.contains(CtEntryFlags::REPLY);
    let is_one_way = entry_flags.contains(CtEntryFlags::ONE_WAY);
    let is_other_end = is_reply != (status.flags.contains(CtStatusFlags::BY_SERVER));
    let has = |flag| effect.contains(flag);
    status.state = match status.state {
        // A closed connection is not charged, so it must never come back.
        state @ (CtState::CLOSE | CtState::TIME_WAIT) => state,
        _ if has(SegmentFlags::RST) => CtState::CLOSE,
        _ if status.flags.contains(CtStatusFlags::ENDED) && !is_reply => CtState::CLOSE,
        _ if is_one_way && has(SegmentFlags::FIN) => CtState::TIME_WAIT,
        _ if is_one_way && has(SegmentFlags::ACK) => CtState::ONE_WAY,
        CtState::SYN_SENT if is_reply && has(SegmentFlags::SYN) => CtState::SYN_RECV,
        state @ CtState::UNACKNOWLEDGED if !is_other_end => state,
        _ if has(SegmentFlags::FIN) => {
            close_direction(status, is_reply);
            status.state
        }
        CtState::SYN_RECV if !is_reply && has(SegmentFlags::ACK) => CtState::ESTABLISHED,
        CtState::UNACKNOWLEDGED => CtState::ESTABLISHED,
        // The server has accepted a new connection with the same ports.
        CtState::FIN_WAIT | CtState::CLOSE_WAIT if is_reply && has(SegmentFlags::SYN) => {
            CtState::ESTABLISHED
        }
        CtState::FIN_WAIT if is_other_end && has(SegmentFlags::ACKS_ALL) => CtState::CLOSE_WAIT,
        CtState::LAST_ACK if !is_other_end && has(SegmentFlags::ACKS_ALL) => CtState::TIME_WAIT,
        state => state,
    };
    if is_closed(status.state) {
        status
            .flags
            .remove(CtStatusFlags::CHARGED | CtStatusFlags::COUNTED);
    }
}

/// Ticks since the last packet. Negative if another CPU has read the clock a moment later.
#[inline(always)]
pub(crate) const fn idle_ticks(status: CtStatus, now: u32) -> i32 {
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

/// Whether a client has completed its handshake with this change of state.
#[inline(always)]
pub fn completes_handshake(old: CtState, new: CtState) -> bool {
    match old {
        CtState::SYN_SENT => new == CtState::ONE_WAY,
        CtState::SYN_RECV => new >= CtState::ESTABLISHED,
        _ => false,
    }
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
/// `charged` does not include the connections in the reserve.
#[inline(always)]
pub fn exhausted_owner(owned: [i32; 2], charged: i32, rows: u32) -> Option<usize> {
    let left = i64::from(rows - rows / ROWS_PER_RESERVED) - i64::from(charged);
    [1, 0]
        .into_iter()
        .find(|&owner| i64::from(owned[owner]) >= SHARES[owner] * left)
}

/// As [`exhausted_owner`], for the reserve, which has `reserved` connections. Addresses outside the
/// cluster are cheap, so a group that `is_outside` may have only a quarter of it.
#[inline(always)]
pub fn exhausted_reserve_owner(
    owned: [i32; 2],
    is_outside: bool,
    reserved: i32,
    rows: u32,
) -> Option<usize> {
    let size = rows / ROWS_PER_RESERVED;
    let left = i64::from(size) - i64::from(reserved);
    if i64::from(owned[1]) * RESERVE_LEFT_PER_ROW >= left {
        Some(1)
    } else if is_outside && i64::from(owned[0]) >= i64::from(size / 4) {
        Some(0)
    } else {
        None
    }
}

/// The high bits of [`skep_abi::CtRow::verdict`]. With the serial number in them, a late write for
/// the row's previous connection only causes another evaluation.
#[inline(always)]
pub const fn verdict_stamp(generation: u32, serial: u16) -> u32 {
    generation.wrapping_add((serial as u32).wrapping_mul(0x9e37_79b1)) << 2
}

#[cfg(test)]
pub(crate) mod tests;
