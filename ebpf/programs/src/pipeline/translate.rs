//! Stage 4: decides how a new connection is translated, and rewrites packets.
//!
//! Policies see the addresses of pods. So packets are rewritten to them before stage 5, and from
//! them after it.

pub mod cookie;
pub mod flood;
pub mod masquerade;
mod rewrite;
pub mod service;
pub mod synproxy;

use skep_abi::{CtEntryFlags, CtKind, Metric, PROTO_TCP};
use skep_global::global;
use skep_logic::{ReuseCost, TCP_SYN, copy};

use crate::context::{Context, Destination, PortPolicy};
use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::Skb;
use crate::observe::failure::note_reply;
use crate::pipeline::classify;
use crate::pipeline::track::{self, Evict, Opener};
use crate::step::{Step, Stop};
use crate::table::address::{clear_endpoint, is_secondary};
use crate::table::conntrack::may_be_tracked;

use self::rewrite::rewrite_common;
pub use self::rewrite::{restore, rewrite_packet};

/// Rewrites a packet to a backend, which counts as `metric`, and a reply to a masqueraded pod.
#[inline(always)]
pub fn before_policy(skb: Skb, cx: &mut Context, metric: Metric) -> Step {
    match cx.conn.entry.kind {
        CtKind::MASQUERADE if cx.conn.is_reply() => {
            reverse(skb, cx)?;
            // The sender is a Service's backend, so the reply has a second connection.
            if cx.conn.has(CtEntryFlags::CHAINED) {
                track::track_packet(cx);
            }
            Ok(())
        }
        _ if cx.conn.is_reply() => Ok(()),
        CtKind::SERVICE => {
            classify::destination(cx, Destination::Translated);
            cx.count(skb, metric);
            rewrite_packet(skb, cx)
        }
        CtKind::REMAPPED => rewrite_packet(skb, cx),
        _ => Ok(()),
    }
}

/// Rewrites a backend's reply.
#[inline(always)]
pub fn after_policy(skb: Skb, cx: &mut Context) -> Step {
    if cx.conn.is_reply() && matches!(cx.conn.entry.kind, CtKind::SERVICE | CtKind::REMAPPED) {
        reverse(skb, cx)
    } else {
        Ok(())
    }
}

/// Rewrites a TCP or UDP packet between a client and a backend, both on other hosts.
#[inline(always)]
pub fn for_hairpin(packet: impl AnyPacket, cx: &mut Context) -> Step {
    if cx.conn.is(CtKind::DSR) {
        return Ok(());
    }
    if cx.conn.is_reply() {
        note_reverse(packet, cx);
    } else {
        cx.count(packet, Metric::NodePortForward);
    }
    if cx.conn.has(CtEntryFlags::PROXIED) {
        synproxy::translate_routine(packet, cx)?;
    }
    rewrite_common(packet, cx)
}

/// Gives a new flow another source port if a translated connection would get its replies.
#[inline(always)]
pub fn avoid_collision(packet: impl AnyPacket, cx: &mut Context, ports: PortPolicy) -> Step {
    if cx.flow.opens && cx.conn.is(CtKind::NONE) && may_be_tracked(&cx.flow.tuple) {
        cx.ports = ports;
        remap(packet, cx)
    } else {
        Ok(())
    }
}

#[global]
fn reverse(skb: Skb, cx: &mut Context) -> Step {
    // Without SNAT, the reply already has its final destination.
    if cx.conn.entry.ifindex != 0 {
        clear_endpoint(&mut cx.dst);
    } else if cx.conn.has(CtEntryFlags::SNAT) {
        classify::destination(cx, Destination::Translated);
    }

    note_reverse(skb, cx);
    if cx.conn.has(CtEntryFlags::PROXIED) {
        synproxy::treat_reply(skb, cx)?;
        rewrite_packet(skb, cx)?;
        synproxy::acknowledge(skb, cx)?;
    } else {
        rewrite_packet(skb, cx)?;
    }

    // The client is a socket of the host that had to wait.
    let source = &cx.conn.entry.to.src;
    if cx.conn.has(CtEntryFlags::DIVERTED) && *source == source.wait_address() {
        return Err(Stop::FOR_WAIT_DEVICE);
    }
    Ok(())
}

/// Counts and reports a reply, before it is rewritten.
#[inline(always)]
fn note_reverse(packet: impl AnyPacket, cx: &mut Context) {
    note_reply(packet, cx);
    if cx.flow.tcp_flags & TCP_SYN != 0 && cx.conn.entry.ifindex != 0 && cx.ip.proto == PROTO_TCP {
        flood::note_syn_ack(packet, cx);
    }
    let metric = if cx.conn.is(CtKind::SERVICE) {
        Metric::NodePortReverse
    } else {
        Metric::MasqueradeReverse
    };
    cx.count(packet, metric);
}

#[global]
fn remap(packet: impl AnyPacket, cx: &mut Context) -> Step {
    let collides = track::has_clash(cx, Destination::Current, Evict::Nothing)
        && (is_in_time_wait(cx) || track::has_clash(cx, Destination::Current, Evict::Closed))
        && cx.clash.is_translated()
        && cx.clash.is_reply();
    // The packet may have been remapped at a macvlan interface above.
    if !collides || (cx.clash.is(CtKind::REMAPPED) && is_secondary(packet.ifindex())) {
        return Ok(());
    }

    copy(&mut cx.port_holder, &cx.clash);
    track::prepare(cx, CtKind::REMAPPED, Opener::Source);
    let added = track::add(packet, cx, cx.ports);
    // Pods must not lock the host out by holding all ports, such as the privileged ones.
    if added.is_err() && cx.is_from_host && cx.port_holder.is(CtKind::MASQUERADE) {
        cx.port_holder.release();
        return Ok(());
    }
    added
}

/// Whether the server may still know the tuple of `cx.clash` as that of another client.
#[inline(always)]
fn is_in_time_wait(cx: &Context) -> bool {
    cx.clash.has(CtEntryFlags::SNAT) && ReuseCost::of(cx.clash.status, cx.now, false).is_early()
}
