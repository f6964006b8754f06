//! Flow events for watchers and for the history. Without a watcher, a forwarded flow costs reading
//! a flag.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_RB_NO_WAKEUP},
    cty::c_void,
    helpers::{bpf_ktime_get_ns, bpf_loop},
};
use skep_abi::{
    CONFIG_FOLLOWED, CONFIG_WATCHED, FLOW_DECIDED, FLOW_DROPPED, FLOW_FORWARDED, FLOW_REFUSED, FlowEvent, Metric,
    PROTO_TCP, WATCHES_MAX,
};
use skep_logic::{Flow, TCP_SYN, ends, is_wanted};

use crate::checked::arguments;
use crate::history::keep_event;
use crate::kernel::count_row;
use crate::maps::{DECISION, FLOW_EVENTS, WATCHES};
use crate::{DropReason, Skb, TcVerdict, config, count};

/// Whether a flow watcher is active.
#[inline(always)]
pub fn is_watched() -> bool {
    config().is_some_and(|config| config.flags & CONFIG_WATCHED != 0)
}

/// Whether a watcher traces connections.
#[inline(always)]
pub fn is_followed() -> bool {
    config().is_some_and(|config| config.flags & CONFIG_FOLLOWED != 0)
}

/// Counts a decision about a packet, and reports it to watchers that trace its connection.
#[inline(always)]
pub fn note_decision(skb: &Skb, decision: Metric) {
    count(decision, skb.len());
    if is_followed() {
        report_decision(skb.raw(), decision as u32);
    }
}

/// Drops a packet and counts the reason.
#[inline(always)]
pub(crate) fn drop_packet(skb: &Skb, why: DropReason) -> TcVerdict {
    drop_for(skb, why, 0)
}

/// As [`drop_packet`], for a packet to a service.
#[inline(always)]
pub(crate) fn drop_for(skb: &Skb, why: DropReason, service: u32) -> TcVerdict {
    count_row(why as u32, skb.len());
    report_packet(skb.raw(), FLOW_DROPPED.into(), why as u32, service);
    TcVerdict::Drop
}

/// Reports that a packet is rejected. Call it before the packet is changed.
#[inline(always)]
pub fn note_refusal(skb: &Skb, reason: u32, service: u32) {
    report_packet(skb.raw(), FLOW_REFUSED.into(), reason, service);
}

/// An event, and the rows of `WATCHES` that match it.
#[repr(C)]
struct Search {
    event: *const FlowEvent,
    watches: u64,
}

/// As [`report`], and keeps refusals and drops in the history.
#[inline(always)]
pub(crate) fn report_and_keep(event: &mut FlowEvent) -> i32 {
    if event.verdict & (FLOW_FORWARDED | FLOW_DECIDED) == 0 {
        keep_event(event);
    }
    if is_watched() { report(event) } else { 0 }
}

/// Reports an event to the matching watchers.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn report(event: *mut FlowEvent) -> i32 {
    arguments!(mut event or 0);
    let mut search = Search { event, watches: 0 };
    // SAFETY: the callback matches the helper's signature, and the context lives on this stack
    // until the call returns.
    unsafe { bpf_loop(WATCHES_MAX as u32, visit as *mut c_void, (&raw mut search).cast(), 0) };
    if search.watches == 0 {
        return 0;
    }
    event.watches = search.watches as u8;
    // SAFETY: the helper takes nothing and touches no memory of ours.
    event.time_ns = unsafe { bpf_ktime_get_ns() };
    // The reader polls: a wakeup per event would slow connections down.
    if FLOW_EVENTS.output(&*event, BPF_RB_NO_WAKEUP.into()).is_err() {
        count(Metric::FlowEventLost, 0);
    }
    0
}

/// Matches one watcher. A `bpf_loop` callback, because the verifier would check a plain loop once
/// per outcome.
unsafe extern "C" fn visit(row: u64, search: *mut Search) -> i64 {
    // SAFETY: the helper passes the context that `report` gave it, whose event is valid.
    let (search, event) = unsafe { (&mut *search, &*(*search).event) };
    if let Some(watch) = WATCHES.get(row as u32)
        && is_wanted(watch, event)
    {
        search.watches |= 1 << (row & 7);
    }
    0
}

/// Reports what happened to a packet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_packet(skb: *mut __sk_buff, verdict: u32, reason: u32, service: u32) -> i32 {
    let skb = Skb::of(skb);
    let mut event = FlowEvent { verdict: verdict as u8, reason, service, ..FlowEvent::default() };
    if let Ok(Some(frame)) = skb.frame() {
        (event.src, event.dst, event.proto) = (frame.ip.src, frame.ip.dst, frame.ip.proto);
        if let Ok(Some(ends)) = ends(&skb, &frame.ip) {
            (event.src_port, event.dst_port) = (ends.src, ends.dst);
        }
    }
    report_and_keep(&mut event)
}

/// Reports a decision about a packet, if its connection begins with it.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn report_decision(skb: *mut __sk_buff, decision: u32) -> i32 {
    let skb = Skb::of(skb);
    let Ok(Some(frame)) = skb.frame() else { return 0 };
    let Ok(Some(ends)) = ends(&skb, &frame.ip) else { return 0 };
    if frame.ip.proto == PROTO_TCP && ends.tcp_flags & TCP_SYN == 0 {
        return 0;
    }
    let Some(event) = DECISION.get_ptr_mut(0) else { return 0 };
    // SAFETY: the row belongs to this CPU, and no other tc program runs on it until this one has
    // ended. The other fields stay zero.
    let event = unsafe { &mut *event };
    (event.src, event.dst, event.proto) = (frame.ip.src, frame.ip.dst, frame.ip.proto);
    (event.src_port, event.dst_port) = (ends.src, ends.dst);
    (event.verdict, event.reason) = (FLOW_DECIDED, decision);
    report(event)
}

/// Reports the policy verdict on a flow: [`FLOW_DECIDED`] or [`FLOW_DROPPED`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn report_policy(flow: *const Flow, verdict: u32, reason: u32) -> i32 {
    arguments!(flow or 0);
    report_and_keep(&mut FlowEvent {
        src: flow.src,
        dst: flow.dst,
        src_port: flow.src_port,
        dst_port: flow.dst_port,
        proto: flow.proto,
        verdict: verdict as u8,
        reason,
        ..FlowEvent::default()
    })
}
