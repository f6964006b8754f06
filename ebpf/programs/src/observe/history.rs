//! The flow history: one entry for all connections from an address to a port, and one for each kind
//! of refusal or drop. A repetition costs one lookup, or two for a UDP or SCTP request. The map is
//! read only on demand (ADR 322).

use skep_abi::{
    FlowEvent, FlowVerdict, Ip, Metric, PROTO_SCTP, PROTO_TCP, PROTO_UDP, RECENT_GAP_ROW, Recent,
    RecentKey, Tuple,
};
use skep_global::global;
use skep_logic::{TCP_ACK, TCP_SYN, Transport};

use crate::context::Context;
use crate::kernel::{coarse_ns, jiffies};
use crate::maps::{RECENT, RECENT_RATES, count};
use crate::observe::listener::note_accepted;
use crate::table::rate::{
    HISTORY_BY_RECEIVER, HISTORY_BY_SENDER, HISTORY_OUTSIDE, is_known_sender, minute,
    receiver_owner, sender_owner,
};

/// Keeps the flow of a pod's packet that has passed the policies. Of TCP, only the answer to a SYN
/// counts, so that a scan of closed ports leaves no forwarded flows.
#[inline(always)]
pub fn note_passed(cx: &mut Context) {
    let is_kept = match cx.ip.proto {
        PROTO_TCP => cx.flow.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN | TCP_ACK,
        PROTO_UDP | PROTO_SCTP => cx.flow.transport == Transport::Ports && is_sample(cx),
        _ => false,
    };
    if is_kept {
        if cx.ip.proto == PROTO_TCP && cx.is_from_pod() {
            note_accepted(cx);
        }
        keep_flow(&cx.flow.tuple);
    }
}

/// Whether the datagram is its flow's first in 32 jiffies, as far as this CPU remembers.
#[inline(always)]
fn is_sample(cx: &mut Context) -> bool {
    let tuple = &cx.flow.tuple;
    let words = u64::from(tuple.src.words()[3] ^ tuple.dst.words()[3].rotate_left(16)) << 32
        | u64::from(tuple.ports());
    let hash = words.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let stamp = (hash ^ jiffies() >> 5) as u32;
    core::mem::replace(&mut cx.sampled[(hash >> 24) as usize], stamp) != stamp
}

/// A datagram is a reply if the opposite direction has an entry.
#[global]
fn keep_flow(tuple: &Tuple) {
    let proto = tuple.proto;
    let verdict = FlowVerdict::FORWARDED;
    let mut key = RecentKey {
        src: tuple.dst,
        dst: tuple.src,
        port: tuple.src_port,
        proto,
        verdict,
        netns: 0,
        reason: 0,
    };
    let is_tcp = proto == PROTO_TCP;
    let now_ns = coarse_ns();
    if refresh(&key, is_tcp.into(), now_ns) {
        return;
    }
    if !is_tcp {
        key.src = tuple.src;
        key.dst = tuple.dst;
        key.port = tuple.dst_port;
        if refresh(&key, 0, now_ns) {
            return;
        }
    }
    add(&key, &tuple.src, is_tcp.into(), 0, now_ns);
}

/// Keeps a refusal or a drop, within the rate of `sender`.
#[global]
pub fn keep_event(event: &FlowEvent, sender: &Ip, now_ns: u64) {
    let FlowEvent {
        src,
        dst,
        netns,
        reason,
        dst_port: port,
        proto,
        verdict,
        ..
    } = *event;
    let key = RecentKey {
        src,
        dst,
        netns,
        reason,
        port,
        proto,
        verdict,
    };
    if !refresh(&key, 1, now_ns) {
        add(&key, sender, 1, event.service, now_ns);
    }
}

/// Updates an entry. False if there is none.
#[inline(always)]
fn refresh(key: &RecentKey, more: u32, now_ns: u64) -> bool {
    let Some(recent) = RECENT.get_ptr_mut(key) else {
        return false;
    };
    // SAFETY: the pointer is valid for the element. If another CPU
    // writes at the same time, the count is too low.
    let recent = unsafe { &mut *recent };
    // Datagrams rarely write, so that CPUs do not contend for the cache line.
    if more != 0 || recent.time_ns != now_ns {
        recent.time_ns = now_ns;
        recent.count = recent.count.saturating_add(more);
    }
    true
}

/// Adds an entry within the sender's rate, so that no sender flushes the history.
#[inline(always)]
fn add(key: &RecentKey, sender: &Ip, first: u32, service: u32, time_ns: u64) {
    // A socket's sender may be the cookie of its namespace. Only a dropped packet can have such a
    // source address.
    let is_socket = sender.is_multicast() && key.verdict != FlowVerdict::DROPPED;
    let is_known = is_socket || is_known_sender(sender, key.netns);
    if !admit_to_history(key, sender, is_known, service, time_ns) {
        return;
    }
    let recent = Recent {
        time_ns,
        count: first,
        service,
    };
    let _ = RECENT.insert(key, recent, 0);
}

/// Charges a new entry to its sender if that is known, and otherwise to its receiver.
#[global]
fn admit_to_history(
    key: &RecentKey,
    sender: &Ip,
    is_known: bool,
    service: u32,
    time_ns: u64,
) -> bool {
    let minute = minute(time_ns);
    let is_forwarded = key.verdict == FlowVerdict::FORWARDED;
    let has_room = if is_known {
        let owner = sender_owner(sender, key.netns);
        HISTORY_BY_SENDER.half(is_forwarded).take(owner, minute)
    } else {
        // The sender is one of the two ends, so this leaves the other.
        let receiver = key.src.words()[3] ^ key.dst.words()[3] ^ sender.words()[3];
        let owner = receiver_owner(service, receiver);
        HISTORY_OUTSIDE.half(is_forwarded).take(0, minute)
            || HISTORY_BY_RECEIVER.half(is_forwarded).take(owner, minute)
    };
    if has_room {
        return true;
    }

    count(Metric::FlowNotKept);
    if is_forwarded && let Some(gap) = RECENT_RATES.get_ptr_mut(RECENT_GAP_ROW) {
        // SAFETY: the pointer is valid for the row.
        unsafe { *gap = minute + 1 };
    }
    false
}
