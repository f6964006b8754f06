//! Counts what tells a flood from outside (ADR 384). [`super::cookie`] answers a SYN flood.

use skep_abi::{CtKind, Flood, PROTO_TCP, PROTO_UDP, SvcFlags};
use skep_global::global;
use skep_logic::{Part, first_mss, is_flooded, learn_mss, offered_mss};

use crate::context::{Context, Screening};
use crate::kernel::packet::AnyPacket;
use crate::nexthop::DSR_HOPS;
use crate::step::{Step, Stop};
use crate::table::address::is_secondary;
use crate::table::conntrack::has_room;
use crate::table::flood::{find_flood, note_established, note_excess};

/// Counts the SYN of a connection from outside, which its client must complete.
#[global]
pub fn note_opening(cx: &Context) {
    let service = cx.conn.entry.service;
    if cx.ip.proto != PROTO_TCP {
        return;
    }
    if cx.flow.is_syn() {
        if is_guarded(cx) {
            note_excess(service, PROTO_TCP, cx.now);
        }
    } else if cx.conn.is(CtKind::DSR)
        && find_flood(service).is_some_and(|flood| is_flooded(flood.until, cx.now))
    {
        // In a flood, such a connection begins with its client's ACK. At other times, forged ACKs
        // could cancel the SYNs.
        note_established(service);
    }
}

/// Takes back the count of a flood's SYN that XDP leaves to tc, where it is counted again.
#[global]
pub fn forget_syn(cx: &Context) {
    note_established(cx.query.frontend.service);
}

/// Records the MSS of a backend's SYN-ACK, for the cookies of its Service.
#[global]
pub fn note_syn_ack(packet: impl AnyPacket, cx: &Context) {
    if let Some(mss) = first_mss(&packet, &cx.ip, cx.flow.header_len)
        && let Some(flood) = find_flood(cx.conn.entry.service)
    {
        learn_mss(flood, mss, cx.now);
    }
}

/// Counts a new UDP flow from outside if it has found no room, or has used up its share.
#[global]
pub fn note_datagram(cx: &Context, is_added: bool) {
    if !is_added || !has_room(&cx.new) {
        note_excess(cx.query.frontend.service, PROTO_UDP, cx.now);
    }
}

/// Decides about a SYN of a flood, whose connection is prepared and never added.
///
/// With direct server return, only the backend's node sees the replies and can send the cookie.
/// Other nodes forward the SYN, and pick the connection up when its client answers.
#[inline(always)]
pub fn divert_syn(cx: &mut Context) -> Step {
    if cx.conn.is(CtKind::DSR) {
        cx.conn.detach(cx.new.status);
        Ok(())
    } else {
        cx.conn.clear();
        Err(Stop::COOKIE)
    }
}

/// Whether a SYN from outside that would wait for the query's frontend gets a cookie instead. If
/// so, its MSS is set.
#[global]
pub fn answers_for_pods(cx: &mut Context) -> bool {
    let is_answered = cx.query.frontend.flags.contains(SvcFlags::ANSWERS_EMPTY)
        && cx.ip.proto == PROTO_TCP
        && cx.screening == Screening::Passed
        && is_plain(cx)
        && is_guarded(cx);
    cx.handshake.offer.mss = offered_mss(&Flood::default());
    is_answered
}

/// Whether the packet is no fragment and has no IP options, so that it can become its own answer.
#[inline(always)]
pub(super) fn is_plain(cx: &Context) -> bool {
    cx.ip.part == Part::Whole && cx.ip.options_len() == 0
}

/// Whether cookies protect the query's frontend at the packet's interface. A secondary interface
/// serves no outside address, and only direct server return brings its clients through the tunnel.
#[inline(always)]
pub(super) fn is_guarded(cx: &Context) -> bool {
    let is_relayed = cx.query.frontend.flags.contains(SvcFlags::DSR) && cx.ip.hops() == DSR_HOPS;
    (cx.return_ifindex != cx.overlay || is_relayed) && !is_secondary(cx.return_ifindex)
}
