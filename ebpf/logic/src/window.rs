//! Tells which segments their receiver accepts, by the rules of RFC 9293 and RFC 5961 (ADR 372).
//!
//! Only accepted segments change a connection's state. The others are forwarded all the same, so
//! wrong numbers never drop a packet, and [`track_segment`] corrects them when both ends agree.

use skep_abi::{CtPeer, CtPeerFlags, CtState, CtWindows, PROTO_TCP, SegmentFlags};

use crate::flow::{Flow, SCALE_MAX, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};

const CONTROL: u8 = TCP_FIN | TCP_SYN | TCP_RST | TCP_ACK;

/// The effect of a packet that cannot be checked.
#[inline(always)]
pub fn believe(flow: &Flow) -> SegmentFlags {
    SegmentFlags::from_bits_retain(flow.tcp_flags & CONTROL)
        | SegmentFlags::DATA.when(flow.data_len != 0)
        | SegmentFlags::ACKS_ALL
}

/// Records the usual TCP segment of an established connection: data or an acknowledgment within
/// the window. `false` for all else, for which [`track_segment`] must follow.
#[inline(always)]
pub fn track_usual(windows: &mut CtWindows, flow: &Flow, is_reply: bool) -> bool {
    let (own, peer) = ends(&mut windows.peers, is_reply);
    // The other end's stray segments are no reason to look closer.
    let is_usual = flow.tcp_flags & CONTROL == TCP_ACK
        && own.flags.difference(CtPeerFlags::EXACT) == CtPeerFlags::KNOWN
        && peer.flags & (CtPeerFlags::KNOWN | CtPeerFlags::FIN) == CtPeerFlags::KNOWN
        && is_in_window(own, peer, flow);
    if is_usual {
        record(own, flow, flow.data_len);
    }
    is_usual
}

/// Records a TCP segment or an SCTP packet, and returns its effect on a connection in `state`. That
/// is empty if the receiver discards it.
#[inline(always)]
pub fn track_segment(
    windows: &mut CtWindows,
    state: CtState,
    flow: &Flow,
    is_reply: bool,
) -> SegmentFlags {
    let (own, peer) = ends(&mut windows.peers, is_reply);
    let (own_stray, peer_stray) = ends(&mut windows.strays, is_reply);
    if flow.tuple.proto != PROTO_TCP {
        return track_chunk(own, peer, flow);
    }

    let has = |flag| flow.tcp_flags & flag != 0;
    let is_opening = matches!(state, CtState::SYN_SENT | CtState::SYN_RECV);
    // Only the other end can know where its stray segment has ended.
    let answers_stray =
        has(TCP_ACK) && peer.flags.contains(CtPeerFlags::STRAY) && flow.ack == *peer_stray;

    if has(TCP_RST) {
        return SegmentFlags::RST.when(answers_stray || is_reset(own, peer, state, flow));
    }
    if has(TCP_SYN) && is_opening && is_in_handshake(own, peer, flow) {
        open(own, peer, flow);
        return believe(flow).difference(SegmentFlags::FIN);
    }

    if has(TCP_ACK) {
        if !peer.flags.contains(CtPeerFlags::KNOWN) {
            // A client sends nothing but SYNs before it has an answer.
            if state != CtState::SYN_SENT {
                pick_up(own, peer, flow);
            }
            return believe(flow);
        }

        let is_accepted = match state {
            CtState::SYN_SENT => false,
            // A client that has not seen the SYN-ACK must not complete the handshake.
            CtState::SYN_RECV => is_in_window(own, peer, flow) && acks_syn(own, peer, flow),
            _ => is_in_window(own, peer, flow),
        };
        if is_accepted {
            return accept(own, peer, flow);
        }
        // The ends have begun a new connection, or packets have bypassed this node.
        if answers_stray {
            pick_up(own, peer, flow);
            peer.flags = CtPeerFlags::KNOWN;
            return believe(flow);
        }
    }

    *own_stray = flow.seq.wrapping_add(segment_len(flow));
    own.flags |= CtPeerFlags::STRAY;
    SegmentFlags::empty()
}

/// The sender's and the receiver's part of a pair.
#[inline(always)]
const fn ends<T>([client, server]: &mut [T; 2], is_reply: bool) -> (&mut T, &mut T) {
    if is_reply {
        (server, client)
    } else {
        (client, server)
    }
}

/// Whether a sequence number follows another (RFC 1982).
#[inline(always)]
const fn is_after(number: u32, other: u32) -> bool {
    other.wrapping_sub(number).cast_signed() < 0
}

/// Whether a sequence number is in a range, with both bounds.
#[inline(always)]
const fn is_between(number: u32, first: u32, last: u32) -> bool {
    number.wrapping_sub(first) <= last.wrapping_sub(first)
}

/// The sequence numbers that a segment takes.
#[inline(always)]
const fn segment_len(flow: &Flow) -> u32 {
    flow.data_len + (flow.tcp_flags & (TCP_SYN | TCP_FIN) != 0) as u32
}

/// The most bytes that an end has offered to receive. The low bits cover the window of its SYN,
/// which is not scaled.
#[inline(always)]
const fn window(end: &CtPeer) -> u32 {
    (end.window as u32).wrapping_shl(end.scale as u32) | 0xffff
}

/// Whether the sequence number is within a window of what the receiver has acknowledged.
#[inline(always)]
const fn is_near(peer: &CtPeer, flow: &Flow) -> bool {
    let window = window(peer);
    flow.seq.wrapping_sub(peer.ack).wrapping_add(window) <= 2 * window
}

/// Whether both numbers of a segment are acceptable (RFC 5961, 5.2).
#[inline(always)]
const fn is_in_window(own: &CtPeer, peer: &CtPeer, flow: &Flow) -> bool {
    let window = window(own);
    // A connection may have had data in flight when it was picked up.
    let unseen = if peer.flags.contains(CtPeerFlags::EXACT) {
        0
    } else {
        window
    };
    let oldest = own.ack.wrapping_sub(window);
    is_near(peer, flow) && is_between(flow.ack, oldest, peer.end.wrapping_add(unseen))
}

/// Whether a segment acknowledges the other end's SYN, with or without its data.
#[inline(always)]
const fn acks_syn(own: &CtPeer, peer: &CtPeer, flow: &Flow) -> bool {
    flow.tcp_flags & TCP_ACK != 0 && is_between(flow.ack, own.ack, peer.end)
}

/// Whether a SYN is an end's first, or answers the other end's.
#[inline(always)]
const fn is_in_handshake(own: &CtPeer, peer: &CtPeer, flow: &Flow) -> bool {
    if flow.tcp_flags & TCP_ACK == 0 {
        !own.flags.contains(CtPeerFlags::KNOWN)
    } else {
        peer.flags.contains(CtPeerFlags::KNOWN) && acks_syn(own, peer, flow)
    }
}

/// Whether a RST ends the connection. It must have the very number that the receiver expects (RFC
/// 5961, 3.2). A receiver challenges any other, and a real sender then repeats it with that number.
#[inline(always)]
const fn is_reset(own: &CtPeer, peer: &CtPeer, state: CtState, flow: &Flow) -> bool {
    if !peer.flags.contains(CtPeerFlags::KNOWN) {
        return true;
    }
    if matches!(state, CtState::SYN_SENT) {
        return acks_syn(own, peer, flow);
    }
    if !own.flags.contains(CtPeerFlags::KNOWN) {
        return is_near(peer, flow);
    }

    // The receiver may have data that it has not acknowledged yet. Some stacks do not count a FIN.
    let has_fin = own.flags.contains(CtPeerFlags::FIN);
    flow.seq == peer.ack || own.end.wrapping_sub(flow.seq) <= has_fin as u32
}

/// Takes an end's first numbers from its SYN.
#[inline(always)]
fn open(own: &mut CtPeer, peer: &mut CtPeer, flow: &Flow) {
    own.end = flow.seq.wrapping_add(segment_len(flow));
    own.scale = flow.scale.unwrap_or(0);
    own.flags = CtPeerFlags::KNOWN | CtPeerFlags::EXACT;
    peer.ack = flow.seq.wrapping_add(1);
    // Windows are scaled only if both ends offer it (RFC 7323, 2.2).
    if flow.scale.is_none() {
        peer.scale = 0;
    }
}

/// Takes the numbers of both ends from a segment in the middle of a connection. Its scales are
/// unknown, so they count as the largest.
#[inline(always)]
fn pick_up(own: &mut CtPeer, peer: &mut CtPeer, flow: &Flow) {
    own.end = flow.seq.wrapping_add(segment_len(flow));
    own.ack = flow.ack;
    own.window = flow.window;
    own.scale = SCALE_MAX;
    own.flags = CtPeerFlags::KNOWN | CtPeerFlags::FIN.when(flow.tcp_flags & TCP_FIN != 0);

    peer.end = flow.ack;
    peer.ack = flow
        .seq
        .wrapping_add((flow.tcp_flags & TCP_SYN != 0) as u32);
    peer.window = flow.window;
    peer.scale = SCALE_MAX;
}

/// Records a segment within the window, and returns its effect.
#[inline(always)]
fn accept(own: &mut CtPeer, peer: &CtPeer, flow: &Flow) -> SegmentFlags {
    // The SYN-ACK is a duplicate.
    if flow.tcp_flags & TCP_SYN != 0 {
        return SegmentFlags::empty();
    }

    let has_fin = flow.tcp_flags & TCP_FIN != 0;
    let follows_gap = is_after(flow.seq, own.end) && is_after(flow.seq, peer.ack);
    let is_new = record(own, flow, segment_len(flow));
    own.flags = own.flags.difference(CtPeerFlags::STRAY) | CtPeerFlags::KNOWN;
    if is_new {
        own.flags.set(CtPeerFlags::FIN, has_fin);
    }

    // A FIN after a gap counts only once its receiver has acknowledged it.
    let acks_all = !is_after(peer.end, flow.ack);
    SegmentFlags::ACK
        | SegmentFlags::DATA.when(flow.data_len != 0)
        | SegmentFlags::FIN.when(has_fin && is_new && !follows_gap)
        | SegmentFlags::ACKS_ALL.when(acks_all)
        | SegmentFlags::ACKS_FIN.when(acks_all && peer.flags.contains(CtPeerFlags::FIN))
}

/// Raises an end's numbers to those of a segment that takes `len`. Returns whether it has new data
/// or a new FIN. An empty segment does not move the end, because its receiver keeps nothing of it.
#[inline(always)]
const fn record(own: &mut CtPeer, flow: &Flow, len: u32) -> bool {
    if is_after(flow.ack, own.ack) {
        own.ack = flow.ack;
    }
    if flow.window > own.window {
        own.window = flow.window;
    }

    let end = flow.seq.wrapping_add(len);
    let is_new = len != 0 && is_after(end, own.end);
    if is_new {
        own.end = end;
    }
    is_new
}

/// Checks the verification tag of an SCTP packet (RFC 9260, 8.5).
#[inline(always)]
fn track_chunk(own: &mut CtPeer, peer: &mut CtPeer, flow: &Flow) -> SegmentFlags {
    // Anyone may send an INIT, and gets an answer.
    if flow.tcp_flags & TCP_SYN != 0 {
        return believe(flow);
    }

    let tag = flow.seq;
    // An end without an association reflects the tag in its ABORT.
    let is_reflected = flow.tcp_flags & TCP_RST != 0 && tag == peer.end;
    let is_restarted = peer.flags.contains(CtPeerFlags::STRAY);
    if !own.flags.contains(CtPeerFlags::KNOWN) || tag == own.end {
        own.end = tag;
        own.flags = CtPeerFlags::KNOWN;
    } else if is_restarted {
        // Both ends have new tags.
        own.end = tag;
        own.flags = CtPeerFlags::KNOWN;
        peer.flags = CtPeerFlags::empty();
    } else if !is_reflected {
        own.flags |= CtPeerFlags::STRAY;
        return SegmentFlags::empty();
    }
    believe(flow)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
