//! Stage 4: decides how a new connection is translated, and rewrites packets.
//!
//! Policies see the addresses of pods. So packets are rewritten to them before stage 5, and from
//! them after it.

pub mod masquerade;
mod rewrite;
pub mod service;

use skep_abi::{CtEntryFlags, CtKind, Metric, TcProgram};
use skep_global::global;
use skep_logic::Cause;

pub use self::rewrite::{restore, rewrite_packet};
use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::observe::failure::note_reply;
use crate::pipeline::{classify, route, track};
use crate::rare::answer::reject;
use crate::rare::wait::note_sleeper_reply;
use crate::step::Step;
use crate::table::address::{clear_endpoint, is_secondary};
use crate::table::conntrack::may_be_tracked;

/// Rewrites a packet to a backend, and a reply to a masqueraded pod.
#[inline(always)]
pub fn before_policy(skb: Skb, cx: &mut Context) -> Step {
    match cx.conn.entry.kind {
        CtKind::MASQUERADE if cx.conn.is_reply() => {
            reverse(skb, cx)?;
            if cx.conn.entry.flags.contains(CtEntryFlags::CHAINED) {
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
    if cx.conn.is(CtKind::DSR) {
        return match route::exceeded_tunnel_mtu(skb, cx) {
            0 => route::route_unchanged(skb, cx),
            mtu => reject(skb, cx, Cause(mtu)),
        };
    }
    cx.count(
        skb,
        if cx.is_inbound() {
            Metric::NodePortForward
        } else {
            Metric::ServiceForward
        },
    );
    rewrite_packet(skb, cx)
}

#[global]
fn reverse(skb: Skb, cx: &mut Context) -> Step {
    if skb.is_for_other_host() && cx.is_inbound() {
        skb.accept_any_mac()?;
    }
    if cx.conn.entry.ifindex != 0 {
        clear_endpoint(&mut cx.dst);
    } else if cx.conn.entry.flags.contains(CtEntryFlags::SNAT) {
        classify::destination(cx, true);
    }
    note_reply(skb, cx);
    cx.count(
        skb,
        if cx.conn.is(CtKind::SERVICE) {
            Metric::NodePortReverse
        } else {
            Metric::MasqueradeReverse
        },
    );
    rewrite_packet(skb, cx)?;
    if !cx.conn.entry.flags.contains(CtEntryFlags::SLEEPS) {
        Ok(())
    } else {
        note_sleeper_reply(skb, cx)
    }
}

/// Gives a new flow another source port if a translated connection would get its replies.
#[inline(always)]
pub fn avoid_collision(skb: Skb, cx: &mut Context) -> Step {
    if cx.flow.opens && cx.conn.is(CtKind::NONE) && may_be_tracked(&cx.flow.tuple) {
        remap(skb, cx)
    } else {
        Ok(())
    }
}

#[global]
fn remap(skb: Skb, cx: &mut Context) -> Step {
    cx.conn.entry.to.set(&cx.flow.tuple);
    if !(track::has_clash(cx, true, false) && cx.clash.is_translated() && cx.clash.is_reply()) {
        return Ok(());
    }
    // The packet may have been remapped at a macvlan interface above.
    if cx.clash.is(CtKind::REMAPPED) && is_secondary(skb.ifindex()) {
        return Ok(());
    }
    cx.saved = cx.clash;
    track::prepare(skb, cx, CtKind::REMAPPED.0, false);
    match track::add(skb, cx) {
        // Pods must not lock the host out by holding all ports, such as the privileged ones.
        Err(_)
            if cx.saved.is(CtKind::MASQUERADE)
                && cx.hook == TcProgram::HostEgress
                && skb.is_from_host() =>
        {
            cx.saved.release();
            Ok(())
        }
        added => added,
    }
}
