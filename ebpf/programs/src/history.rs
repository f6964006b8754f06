//! The flow history: one entry for all connections from an address to a port, and one for each kind
//! of refusal or drop. A repetition costs one lookup, or two for a UDP or SCTP request. The map is
//! read only on demand (ADR 322).

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_ktime_get_coarse_ns};
use skep_abi::{
    Be16, FLOW_FORWARDED, FlowEvent, Ip, Metric, PROTO_SCTP, PROTO_TCP, PROTO_UDP, RECENT_GAP_ROW,
    RECENT_PER_MINUTE_MAX, REMOTE_NODE, REMOTE_PODS, Recent, RecentKey,
};
use skep_logic::{Frame, Packet as _, Part, TCP_ACK, TCP_SYN};

use crate::checked::arguments;
use crate::maps::{RECENT, RECENT_RATES};
use crate::{Skb, count, remote};

const NS_PER_MINUTE: u64 = 60_000_000_000;

/// Keeps the flow of a pod's packet that has passed the policies. Of TCP, only the answer to a SYN
/// counts, so that a scan of closed ports leaves no entries.
#[inline(always)]
pub(crate) fn note_passed(skb: &Skb, frame: &Frame) {
    const ACCEPTED: u8 = TCP_SYN | TCP_ACK;
    let is_kept = match frame.ip.proto {
        PROTO_TCP => skb.peek::<14>(frame.ip.l4).is_some_and(|header| header[13] & ACCEPTED == ACCEPTED),
        proto => proto == PROTO_UDP || proto == PROTO_SCTP,
    };
    if is_kept {
        keep_flow(skb.raw(), frame);
    }
}

/// A datagram is a reply if the opposite direction has an entry.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn keep_flow(skb: *mut __sk_buff, frame: *const Frame) -> i32 {
    arguments!(frame or 0);
    let ip = &frame.ip;
    let Some([a, b, c, d]) = Skb::of(skb).peek::<4>(ip.l4).filter(|_| ip.part != Part::Later) else { return 0 };
    let (proto, verdict) = (ip.proto, FLOW_FORWARDED);
    let mut key =
        RecentKey { src: ip.dst, dst: ip.src, port: Be16::from_bytes([a, b]), proto, verdict, netns: 0, reason: 0 };
    let is_tcp = proto == PROTO_TCP;
    if refresh(&key, is_tcp.into()) {
        return 0;
    }
    if !is_tcp {
        (key.src, key.dst, key.port) = (ip.src, ip.dst, Be16::from_bytes([c, d]));
        if refresh(&key, 0) {
            return 0;
        }
    }
    add(&key, &ip.src, is_tcp.into(), 0)
}

/// Keeps a refusal or a drop.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn keep_event(event: *const FlowEvent) -> i32 {
    arguments!(event or 0);
    let FlowEvent { src, dst, netns, reason, dst_port: port, proto, verdict, .. } = *event;
    let key = RecentKey { src, dst, netns, reason, port, proto, verdict };
    if refresh(&key, 1) { 0 } else { add(&key, &event.src, 1, event.service) }
}

/// Updates an entry. False if there is none.
#[inline(always)]
fn refresh(key: &RecentKey, more: u32) -> bool {
    let Some(recent) = RECENT.get_ptr_mut(key) else { return false };
    // SAFETY: the pointer is valid for the element, and the helper takes nothing. If another CPU
    // writes at the same time, the count is too low.
    let (recent, now_ns) = unsafe { (&mut *recent, bpf_ktime_get_coarse_ns()) };
    // Datagrams rarely write, so that CPUs do not contend for the cache line.
    if more != 0 || recent.time_ns != now_ns {
        (recent.time_ns, recent.count) = (now_ns, recent.count.saturating_add(more));
    }
    true
}

/// Adds an entry within the sender's rate, so that no sender flushes the history.
#[inline(always)]
fn add(key: &RecentKey, sender: &Ip, first: u32, service: u32) -> i32 {
    let is_known = remote(sender).is_some_and(|remote| remote.flags & (REMOTE_PODS | REMOTE_NODE) != 0);
    let [_, b, _, d] = if is_known { sender.words() } else { [0; 4] };
    let hash = (u64::from(b) << 32 | u64::from(d) ^ key.netns).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
    let row = (hash as u32 & !1 | u32::from(key.verdict == FLOW_FORWARDED)) % (RECENT_GAP_ROW - 1);
    let Some(rate) = RECENT_RATES.get_ptr_mut(row) else { return 0 };
    // SAFETY: as in `refresh`.
    let (rate, time_ns) = unsafe { (&mut *rate, bpf_ktime_get_coarse_ns()) };
    let minutes = (time_ns / NS_PER_MINUTE) as u32;
    let minute = minutes << 16;
    let added = if *rate & !0xffff == minute { *rate & 0xffff } else { 0 };
    if added >= RECENT_PER_MINUTE_MAX {
        count(Metric::FlowNotKept, 0);
        if let Some(gap) = RECENT_RATES.get_ptr_mut(RECENT_GAP_ROW).filter(|_| key.verdict == FLOW_FORWARDED) {
            // SAFETY: the pointer is valid for the row.
            unsafe { *gap = minutes + 1 };
        }
        return 0;
    }
    *rate = minute | (added + 1);
    let _ = RECENT.insert(key, Recent { time_ns, count: first, service }, 0);
    0
}
