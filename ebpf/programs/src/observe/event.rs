//! Flow events for watchers and for the history. Without a watcher, a forwarded flow costs reading
//! a flag.

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_NO_WAKEUP};
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::{bpf_loop, bpf_ringbuf_query};
use skep_abi::{
    CT_TICK_BITS, ConfigFlags, FlowEvent, FlowVerdict, Map as _, Metric, PROTO_TCP, WATCHES_MAX,
};
use skep_global::global;
use skep_logic::{TCP_SYN, Transport, is_wanted};

use crate::context::Context;
use crate::kernel::packet::AnyPacket;
use crate::kernel::{coarse_ns, now_ns};
use crate::maps::{FLOW_EVENTS, WATCHES, count, is_on};
use crate::observe::history::keep_event;
use crate::table::rate::{
    EVENTS_BY_RECEIVER, EVENTS_BY_SENDER, is_known_sender, receiver_owner, sender_owner,
};

/// Counts a decision about a packet. Watchers that trace its connection get it, if the connection
/// begins with the packet.
#[inline(always)]
pub fn note_decision(packet: impl AnyPacket, cx: &mut Context, decision: Metric) {
    cx.count(packet, decision);
    if cx.is_on(ConfigFlags::FOLLOWED)
        && cx.flow.transport == Transport::Ports
        && (cx.ip.proto != PROTO_TCP || cx.flow.tcp_flags & TCP_SYN != 0)
    {
        report_packet(cx, FlowVerdict::DECIDED, decision as u32);
    }
}

/// Reports what happened to a packet. A forwarded one opens a connection to a Service.
#[global]
pub fn report_packet(cx: &mut Context, verdict: FlowVerdict, reason: u32) {
    let event = &mut cx.event;
    let tuple = &cx.flow.tuple;
    let entry = &cx.conn.entry;
    *event = FlowEvent {
        src: cx.ip.src,
        dst: cx.ip.dst,
        proto: cx.ip.proto,
        verdict,
        reason,
        service: cx.service,
        ..FlowEvent::default()
    };
    if cx.flow.transport == Transport::Ports {
        event.src_port = tuple.src_port;
        event.dst_port = tuple.dst_port;
    }
    if verdict == FlowVerdict::FORWARDED {
        event.dst = entry.to.dst;
        event.dst_port = entry.to.dst_port;
        event.service = entry.service;
        event.service_port = tuple.dst_port;
    }
    report_and_keep(event);
}

/// An event, and the rows of `WATCHES` that match it.
#[repr(C)]
struct Search {
    event: *const FlowEvent,
    watches: u64,
}

/// As [`report`], and keeps refusals and drops in the history.
#[inline(always)]
pub fn report_and_keep(event: &mut FlowEvent) {
    if !event
        .verdict
        .intersects(FlowVerdict::FORWARDED | FlowVerdict::DECIDED)
    {
        keep_event(event, &event.src, coarse_ns());
    }
    if is_on(ConfigFlags::WATCHED) {
        report(event);
    }
}

/// Reports an event to the matching watchers.
#[global]
pub fn report(event: &mut FlowEvent) {
    let mut search = Search { event, watches: 0 };
    // SAFETY: the callback matches the helper's signature, and the context lives on this stack
    // until the call returns.
    unsafe {
        bpf_loop(
            WATCHES_MAX as u32,
            visit as *mut c_void,
            (&raw mut search).cast(),
            0,
        )
    };
    if search.watches == 0 {
        return;
    }
    event.watches = search.watches as u8;
    event.time_ns = now_ns();
    // The reader polls: a wakeup per event would slow connections down.
    if !is_admitted(event)
        || FLOW_EVENTS
            .output(&*event, BPF_RB_NO_WAKEUP.into())
            .is_err()
    {
        count(Metric::FlowEventLost);
    }
}

/// Whether an event may enter the buffer. Its second half is shared out among the senders.
#[inline(always)]
fn is_admitted(event: &FlowEvent) -> bool {
    const HALF_BYTES: u64 = skep_abi::FLOW_EVENTS::SPEC.entries as u64 / 2;
    let ring = (&raw const FLOW_EVENTS).cast_mut().cast();
    // SAFETY: the map is a ring buffer.
    let is_crowded = unsafe { bpf_ringbuf_query(ring, BPF_RB_AVAIL_DATA.into()) } >= HALF_BYTES;
    !is_crowded || charge_event(event, is_known_sender(&event.src, event.netns))
}

/// Charges an event to its sender if that is known, and otherwise to its receiver.
#[global]
fn charge_event(event: &FlowEvent, is_known: bool) -> bool {
    let tick = (event.time_ns >> CT_TICK_BITS) as u32;
    if is_known {
        EVENTS_BY_SENDER.take(sender_owner(&event.src, event.netns), tick)
    } else {
        EVENTS_BY_RECEIVER.take(receiver_owner(event.service, event.dst.words()[3]), tick)
    }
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
