//! Reports the connections that kube-proxy translates, from their first packets (ADR 417).
//!
//! TCP sockets of this node report their own connections, and only learn their backend here.

use skep_abi::{
    ConfigFlags, FlowEvent, FlowVerdict, Ip, KernelLayout, Metric, PROTO_SCTP, PROTO_TCP,
    PROTO_UDP, REASON_RESET, Tuple,
};
use skep_global::global;
use skep_logic::{Client, IpHeader, Packet as _, TCP_RST, TCP_SYN, copy};

use crate::kernel::memory::Linear;
use crate::kernel::netfilter::Conntrack;
use crate::kernel::now_ns;
use crate::maps::{count, is_on};
use crate::observe::event::report;
use crate::observe::history::keep_event;
use crate::observe::stats::{FLOW, REFUSED, add_stat};
use crate::table::address::foreign_pod_netns;
use crate::table::observed::{add_observation, has_socket, observation, tell_socket};
use crate::table::service::{FoundService, service_at};

/// The offset of the acknowledgment number in a TCP header. The flags are in the next word.
const TCP_ACK_OFFSET: usize = 8;
/// netfilter's default timeout for a UDP flow that is not assured.
const FLOW_TIMEOUT_S: u32 = 30;
const NS_PER_SECOND: u64 = 1_000_000_000;

/// A packet that a tracepoint examines.
#[repr(C)]
pub struct Traced {
    pub packet: Linear,
    pub ip: IpHeader,
    pub event: FlowEvent,
    /// Its connection in netfilter: the client's packets, and the replies, both before NAT.
    pub tuples: [Tuple; 2],
}

/// Handles a packet for which [`Conntrack::is_opening`] holds.
#[inline(always)]
pub fn note_opening(skb: u64, conntrack: Conntrack, layout: &KernelLayout, traced: &mut Traced) {
    if !conntrack.read(layout, &mut traced.tuples) {
        return;
    }
    let [original, reply] = &traced.tuples;
    match original.proto {
        _ if reply.src.is_loopback() => {}
        PROTO_TCP => {
            if !tell_socket(original, reply) && conntrack.is_reply() {
                note_answer(skb, layout, traced);
            }
        }
        PROTO_UDP | PROTO_SCTP if is_new_flow(original) => report_connection(traced, 0),
        _ => {}
    }
}

/// Handles a packet that the node has dropped, whose addresses are in `traced.event`. Returns
/// whether it was for a Service without backends, and needs no other report.
#[inline(always)]
pub fn note_drop(skb: u64, layout: &KernelLayout, traced: &mut Traced) -> bool {
    let conntrack = Conntrack::of(skb);
    let is_translated = !conntrack.is_reply()
        && conntrack.is_opening(layout)
        && conntrack.read(layout, &mut traced.tuples);
    if is_translated {
        let [original, reply] = &traced.tuples;
        tell_socket(original, reply);
        traced.event.service = find_service(original).map_or(0, |it| it.id);
        return false;
    }

    let [flow, _] = &mut traced.tuples;
    let event = &mut traced.event;
    copy(&mut flow.src, &event.src);
    copy(&mut flow.dst, &event.dst);
    flow.src_port = event.src_port;
    flow.dst_port = event.dst_port;
    flow.proto = event.proto;
    let Some(service) = find_service(flow).filter(|it| !it.has_backend) else {
        return false;
    };

    // A client repeats its packets.
    if !has_socket(flow) && is_new_flow(flow) {
        event.service = service.id;
        event.verdict = FlowVerdict::DROPPED;
        note_no_backend(event);
        publish(event, None);
    }
    true
}

/// Counts an event of a Service without backends, and sets its reason.
#[inline(always)]
pub fn note_no_backend(event: &mut FlowEvent) {
    event.reason = Metric::DropNoBackend as u32;
    count(Metric::DropNoBackend);
    add_stat(event.service, REFUSED, 0);
}

/// Keeps an event in the history, and reports it to watchers.
#[inline(always)]
pub fn publish(event: &mut FlowEvent, socket: Option<&Ip>) {
    keep_connection(event, socket);
    if is_on(ConfigFlags::WATCHED) {
        report(event);
    }
}

/// Reports the answer to a SYN from another host.
#[inline(always)]
fn note_answer(skb: u64, layout: &KernelLayout, traced: &mut Traced) {
    if !open_packet(skb, layout, traced) {
        return;
    }
    let Some([ack, control]) = traced.packet.words(traced.ip.l4 + TCP_ACK_OFFSET) else {
        return;
    };
    let flags = control.to_ne_bytes()[1];
    if flags & (TCP_SYN | TCP_RST) != 0 && is_new_answer(&traced.tuples[0], ack) {
        report_connection(
            traced,
            if flags & TCP_RST != 0 {
                REASON_RESET
            } else {
                0
            },
        );
    }
}

/// Finds the IP header of a packet. `false` if it has no valid one.
#[global]
pub fn open_packet(skb: u64, layout: &KernelLayout, traced: &mut Traced) -> bool {
    traced.packet.open(skb, layout, &mut traced.ip)
}

#[inline(always)]
fn is_new_answer(tuple: &Tuple, ack: u32) -> bool {
    let is_new = swap_stamp(tuple, ack) != i64::from(ack);
    if is_new {
        add_observation(tuple, false, ack);
    }
    is_new
}

#[inline(always)]
fn is_new_flow(tuple: &Tuple) -> bool {
    let now_s = (now_ns() / NS_PER_SECOND) as u32;
    let Ok(last_s) = u32::try_from(swap_stamp(tuple, now_s)) else {
        add_observation(tuple, false, now_s);
        return true;
    };
    now_s > last_s + FLOW_TIMEOUT_S
}

/// Replaces the stamp of a connection, and returns the previous one; -1 if there is no entry.
#[global]
fn swap_stamp(tuple: &Tuple, stamp: u32) -> i64 {
    observation(&{ *tuple }).map_or(-1, |it| core::mem::replace(&mut it.stamp, stamp).into())
}

/// Reports the connection of `traced.tuples`, as refused if there is a reason.
#[inline(always)]
fn report_connection(traced: &mut Traced, reason: u32) {
    describe_connection(traced, reason);
    let event = &mut traced.event;
    if event.service == 0 {
        // As in Skep's own network, the client's node reports other connections. Anyone can cause
        // refusals, by scanning ports.
        if reason == 0 {
            keep_connection(event, None);
        }
        return;
    }

    if reason == 0 {
        add_stat(event.service, FLOW, 0);
    }
    publish(event, None);
}

#[global]
fn describe_connection(traced: &mut Traced, reason: u32) {
    let [original, reply] = &traced.tuples;
    let event = &mut traced.event;
    event.service = find_service(original).map_or(0, |it| it.id);
    copy(&mut event.src, &original.src);
    copy(&mut event.dst, &reply.src);
    event.src_port = original.src_port;
    event.dst_port = reply.src_port;
    event.service_port = original.dst_port;
    event.proto = original.proto;
    event.reason = reason;
    event.verdict = if reason == 0 {
        FlowVerdict::FORWARDED
    } else {
        FlowVerdict::REFUSED
    };
}

/// Keeps an event in the history. Nothing checks the source addresses of another CNI's pods, so a
/// socket's event is charged to `socket`, the cookie of its network namespace.
#[inline(always)]
pub fn keep_connection(event: &mut FlowEvent, socket: Option<&Ip>) {
    let service = event.service;
    if event.verdict == FlowVerdict::FORWARDED {
        // The programs of chained pods keep their flows.
        if is_on(ConfigFlags::CHAINED) {
            return;
        }
        // One entry counts all connections to a backend, whichever Service they came through.
        event.service = 0;
    }
    // Tracing programs may not read the coarse clock.
    keep_event(event, socket.unwrap_or(&event.src), now_ns());
    event.service = service;
}

/// kube-proxy takes pods for internal clients, whatever address they call.
#[inline(always)]
fn find_service(flow: &Tuple) -> Option<FoundService> {
    let client = if foreign_pod_netns(&flow.src) == 0 {
        Client::External
    } else {
        Client::Local
    };
    service_at(&flow.dst, flow.dst_port, flow.proto, client)
}
