//! Stages 6 and 7 for chained pods, if the administrator lets their packets skip the host stack
//! (ADR 405). Each stage returns `Ok` to leave the packet to the stack.
//!
//! With [`ConfigFlags::BYPASS_ESTABLISHED`], a packet follows one of its flow that the stack has
//! just forwarded. With [`ConfigFlags::BYPASS_ALL`], no packet between two pods enters the stack.
//! netfilter drops half a handshake, so that choice must be the same for both directions.

use skep_abi::{ConfigFlags, Endpoint, EndpointFlags, Ip, Metric, PROTO_TCP, PROTO_UDP};
use skep_global::global;
use skep_logic::{Packet as _, Part, TCP_FIN, TCP_RST, TCP_SYN, Transport, copy_reversed};

use crate::context::Context;
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, mark};
use crate::observe::event::note_decision;
use crate::observe::history::note_passed;
use crate::pipeline::{deliver, route, track};
use crate::step::Step;
use crate::table::address::{find_endpoint, is_endpoint, is_uplink};
use crate::table::conntrack::{may_be_tracked, read_entry};
use crate::table::forwarded::{Forwarded, find_forwarded, store_forwarded};
use crate::table::inherited::has_inherited_pair;
use crate::table::policy::has_identity;

/// Forwards a pod's packet that has passed the policies.
#[inline(always)]
pub fn from_pod(skb: Skb, cx: &mut Context) -> Step {
    if is_candidate(cx) && may_bypass(&cx.src) {
        send(skb, cx)?;
    }
    Ok(())
}

/// Delivers a packet from another host to its pod.
#[inline(always)]
pub fn from_interface(skb: Skb, cx: &mut Context) -> Step {
    if is_candidate(cx) && skb.is_for_this_host() && !cx.ip.dst.is_multicast() {
        receive(skb, cx)?;
    }
    Ok(())
}

/// Records a packet that the stack sends out of an external interface.
#[inline(always)]
pub fn note_leaving(skb: Skb, cx: &mut Context) {
    if is_on(cx) && !skb.is_from_host() && is_routine(cx) && !is_translated_by_node(cx) {
        learn(skb, cx, 0);
    }
}

/// Records a packet that the stack sends to a pod.
#[inline(always)]
pub fn note_delivered(skb: Skb, cx: &mut Context) {
    if skb.mark() == mark::DECIDED {
        skb.set_mark(0);
    } else if is_on(cx) && !cx.is_from_host && is_routine(cx) {
        let arrival = if cx.is_from_pod() {
            0
        } else {
            skb.ingress_ifindex()
        };
        learn(skb, cx, arrival);
    }
}

/// While kube-proxy gets new connections, netfilter must see all packets.
#[inline(always)]
fn is_on(cx: &Context) -> bool {
    cx.is_on(ConfigFlags::BYPASS_ESTABLISHED)
        && !cx.is_on(ConfigFlags::DETACHED | ConfigFlags::DRAINING | ConfigFlags::JOINING)
}

/// Whether the packet may skip the stack, as far as can be told without a lookup.
#[inline(always)]
fn is_candidate(cx: &Context) -> bool {
    is_on(cx) && (cx.is_on(ConfigFlags::BYPASS_ALL) || is_routine(cx))
}

#[inline(always)]
const fn may_bypass(pod: &Endpoint) -> bool {
    pod.flags.contains(EndpointFlags::MAY_BYPASS)
}

/// Whether the packet changes no state in netfilter.
#[inline(always)]
fn is_routine(cx: &Context) -> bool {
    cx.ip.part == Part::Whole
        && cx.flow.transport == Transport::Ports
        && matches!(cx.ip.proto, PROTO_TCP | PROTO_UDP)
        && cx.flow.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0
}

/// Whether the stack has more to do than to forward the packet. It puts fragments in order.
#[inline(always)]
fn is_unusual(skb: Skb, cx: &Context) -> bool {
    cx.ip.hops() <= 1 || cx.ip.part != Part::Whole || skb.is_vlan_tagged()
}

#[global]
fn send(skb: Skb, cx: &mut Context) -> Step {
    if is_unusual(skb, cx) || (cx.is_to_pod() && !may_bypass(&cx.dst)) {
        return Ok(());
    }
    let earlier = find_earlier(skb, cx, 0);

    if cx.is_to_pod() {
        let is_known = earlier.is_some_and(|row| row.ifindex == cx.dst.ifindex);
        if !is_known && !is_between_pods(cx, true) {
            return Ok(());
        }
        note_decision(skb, cx, Metric::LocalDelivery);
        // A reply is translated at its client's interface.
        let has_work = cx.conn.is_translated() && cx.conn.is_reply();
        return deliver_to_pod(skb, cx, has_work);
    }

    if let Some(row) = earlier {
        note_decision(skb, cx, Metric::PodToLink);
        return deliver::to_cached_hop(skb, cx, &row.macs, row.ifindex);
    }
    if is_between_pods(cx, true) && route::find(skb, cx) && is_uplink(cx.route.fib.ifindex) {
        note_decision(skb, cx, Metric::PodToLink);
        return deliver::to_next_hop(skb, cx, true);
    }
    Ok(())
}

#[global]
fn receive(skb: Skb, cx: &mut Context) -> Step {
    find_endpoint(&cx.ip.dst, &mut cx.dst);
    if !may_bypass(&cx.dst) || is_unusual(skb, cx) {
        return Ok(());
    }
    let earlier = find_earlier(skb, cx, skb.ifindex());
    let is_known = earlier.is_some_and(|row| row.ifindex == cx.dst.ifindex);
    // The stack decides whether a local pod's address may come from outside.
    if !is_known && (!is_between_pods(cx, false) || is_endpoint(&cx.ip.src)) {
        return Ok(());
    }

    note_decision(skb, cx, Metric::RemoteDelivery);
    let has_work = track::is_needed(cx);
    if !has_work {
        note_passed(cx);
    }
    deliver_to_pod(skb, cx, has_work)
}

/// With `has_work`, the program at the pod's interface must run.
#[inline(always)]
fn deliver_to_pod(skb: Skb, cx: &mut Context, has_work: bool) -> Step {
    if has_work {
        return deliver::to_pod_interface(skb, cx);
    }
    // At the port of a bridge, the frame has another interface's MAC address.
    if !skb.is_for_this_host() {
        skb.accept_any_mac()?;
    }
    deliver::to_pod(skb, cx)
}

/// The way of an earlier packet of the flow, if this one may take it too.
#[inline(always)]
fn find_earlier(skb: Skb, cx: &Context, arrival: u32) -> Option<&'static mut Forwarded> {
    if !is_routine(cx) {
        return None;
    }
    find_forwarded(&cx.flow.tuple, arrival).filter(|row| skb.packet_len(&cx.ip) <= row.len_max)
}

#[global]
fn learn(skb: Skb, cx: &Context, arrival: u32) {
    if let Some(macs) = skb.words(0)
        && let Some(row) = store_forwarded(&cx.flow.tuple, arrival)
    {
        row.macs = macs;
        row.ifindex = skb.ifindex();
        row.len_max = skb.packet_len(&cx.ip);
    }
}

/// Whether the full bypass applies to the flow of a local pod, which `is_sender` or receives. An
/// ICMP error goes with the flow that it is about.
#[inline(always)]
fn is_between_pods(cx: &mut Context, is_sender: bool) -> bool {
    let peer: &Ip = if is_sender {
        &cx.flow.tuple.dst
    } else {
        &cx.flow.tuple.src
    };
    cx.is_on(ConfigFlags::BYPASS_ALL)
        && has_identity(peer)
        && !(cx.is_on(ConfigFlags::INHERITS) && has_inherited_pair(&cx.flow.tuple))
        && !is_translated_by_node(cx)
}

/// Whether the programs of an external interface may rewrite the flow, as for a node port. The
/// stack forwards such a flow to its backend.
#[inline(always)]
fn is_translated_by_node(cx: &mut Context) -> bool {
    may_be_tracked(&cx.flow.tuple) && has_node_connection(cx)
}

#[global]
fn has_node_connection(cx: &mut Context) -> bool {
    cx.socket_tuple.set(&cx.flow.tuple);
    cx.socket_tuple.zone = 0;
    copy_reversed(&mut cx.reply_tuple, &cx.socket_tuple);
    read_entry(&cx.socket_tuple, &mut cx.clash.entry)
        || read_entry(&cx.reply_tuple, &mut cx.clash.entry)
}
