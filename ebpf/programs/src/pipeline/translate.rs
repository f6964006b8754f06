//! Stage 4: decides how a new connection is translated, and rewrites packets.
//!
//! Policies see the addresses of pods. So packets are rewritten to them before stage 5, and from
//! them after it.

pub mod service;

use skep_abi::{CONFIG_MASQUERADE, CT_CHAINED, CT_SNAT, CtKind, Metric};
use skep_global::global;
use skep_logic::{Transport, crc32c_multiply, is_common, rewrite, rewrite_rare};

use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::observe::event::note_decision;
use crate::pipeline::{classify, route, track};
use crate::rare::answer::reject;
use crate::step::{Step, drop_if};
use crate::table::address::{clear_endpoint, find_link};
use crate::table::conntrack::{generation, may_be_tracked};

/// Rewrites a packet to a backend, and a reply to a masqueraded pod.
#[inline(always)]
pub fn before_policy(skb: Skb, cx: &mut Context) -> Step {
    match cx.conn.entry.kind {
        CtKind::MASQUERADE if cx.conn.is_reply() => {
            reverse(skb, cx)?;
            if cx.conn.entry.flags & CT_CHAINED != 0 {
                track::track_packet(cx);
            }
            Ok(())
        }
        _ if cx.conn.is_reply() => Ok(()),
        CtKind::SERVICE | CtKind::DSR => to_backend(skb, cx),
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

#[global]
fn to_backend(skb: Skb, cx: &mut Context) -> Step {
    classify::destination(cx, true);
    // The client must see its own packet in the error, from an address that it knows.
    if cx.is_inbound()
        && let mtu @ 1.. = route::exceeded_tunnel_mtu(skb, cx)
    {
        return reject(skb, cx, mtu);
    }
    if cx.conn.is(CtKind::DSR) {
        return route::route_unchanged(skb, cx);
    }
    cx.count(skb, if cx.is_inbound() { Metric::NodePortForward } else { Metric::ServiceForward });
    rewrite_packet(skb, cx)
}

#[global]
fn reverse(skb: Skb, cx: &mut Context) -> Step {
    if cx.conn.entry.ifindex != 0 {
        clear_endpoint(&mut cx.dst);
    } else if cx.conn.entry.flags & CT_SNAT != 0 {
        classify::destination(cx, true);
    }
    cx.count(skb, if cx.conn.is(CtKind::SERVICE) { Metric::NodePortReverse } else { Metric::MasqueradeReverse });
    rewrite_packet(skb, cx)
}

/// Gives a new flow another source port if a translated connection would get its replies.
#[inline(always)]
pub fn avoid_collision(skb: Skb, cx: &mut Context) -> Step {
    if cx.flow.opens && cx.conn.is(CtKind::NONE) && may_be_tracked(&cx.flow.tuple) { remap(skb, cx) } else { Ok(()) }
}

#[global]
fn remap(skb: Skb, cx: &mut Context) -> Step {
    cx.conn.entry.to.set(&cx.flow.tuple);
    if !(track::has_rival(cx, true, false) && cx.rival.is_translated() && cx.rival.is_reply()) {
        return Ok(());
    }
    track::prepare(skb, cx, CtKind::REMAPPED.0, false);
    track::add(skb, cx)
}

/// Gives a pod's packet that leaves the cluster the address of its interface. With `has_egress`, it
/// gets the address in `cx.egress`.
#[global]
pub fn masquerade(skb: Skb, cx: &mut Context, has_egress: bool) -> Step {
    if !has_egress {
        if !cx.is_on(CONFIG_MASQUERADE) || !find_link(skb.ifindex(), &mut cx.link) {
            return Ok(());
        }
        cx.egress.addr = cx.link.addr(cx.ip.v4);
    }
    if cx.egress.addr.is_none() {
        return drop_if(has_egress, Metric::DropNoGateway);
    }
    drop_if(cx.flow.transport == Transport::Truncated || cx.flow.tuple.src != cx.ip.src, Metric::DropMalformed)?;
    drop_if(matches!(cx.flow.transport, Transport::Portless | Transport::Fragment), Metric::DropNatProtocol)?;
    track::track_packet(cx);
    if !cx.conn.is(CtKind::MASQUERADE) || cx.conn.entry.to.src != cx.egress.addr {
        // The packet answers a client that has used the pod's own address.
        if cx.conn.is_reply() || !cx.flow.opens {
            return Ok(());
        }
        prepare_masquerade(skb, cx);
        track::add(skb, cx)?;
        drop_if(!cx.conn.is(CtKind::MASQUERADE), Metric::DropNatPorts)?;
    }
    note_decision(skb, cx, Metric::MasqueradeForward);
    rewrite_packet(skb, cx)
}

/// The new connection replaces one that has only the policies' verdict, or an earlier address.
#[global]
fn prepare_masquerade(skb: Skb, cx: &mut Context) {
    cx.generation = generation();
    let mut verdict = 0;
    if !cx.conn.is(CtKind::NONE) {
        verdict = cx.conn.verdict(cx.generation);
        cx.conn.release();
    }
    track::prepare(skb, cx, CtKind::MASQUERADE.0, false);
    // A Service's backend may be outside the cluster.
    let is_chained = may_be_tracked(&cx.flow.tuple) && track::has_rival(cx, false, false) && cx.rival.is_translated();
    cx.conn.entry.flags = CT_SNAT | if is_chained { CT_CHAINED } else { 0 };
    (cx.conn.entry.to.src, cx.new.verdict) = (cx.egress.addr, verdict);
}

/// Gives the packet the translated tuple of its connection.
#[global]
pub fn rewrite_packet(mut skb: Skb, cx: &mut Context) -> Step {
    if !is_common(&cx.ip) {
        return rewrite_rare_packet(skb, cx);
    }
    Ok(rewrite(&mut skb, &mut cx.ip, &mut cx.flow, &cx.conn.entry.to)?)
}

#[global]
fn rewrite_rare_packet(mut skb: Skb, cx: &mut Context) -> Step {
    Ok(rewrite_rare(&mut skb, &mut cx.ip, &mut cx.flow, &cx.conn.entry.to, multiply_in_crc)?)
}

#[global]
fn multiply_in_crc(a: u32, b: u32) -> u32 {
    crc32c_multiply(a, b)
}
