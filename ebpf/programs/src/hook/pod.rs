//! The programs at the host side of a pod's interface.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use aya_log_ebpf::info;
use skep_abi::{ConfigFlags, CtKind, Metric, RemoteFlags, TcProgram};
use skep_global::global;
use skep_logic::Part;

use crate::context::Context;
use crate::hook::capture::is_captured;
use crate::hook::tc::{conclude, run};
use crate::kernel::skb::{Skb, TC_NEXT};
use crate::maps::{INTERFACES, SealedMap as _};
use crate::observe::event::note_decision;
use crate::observe::failure::note_delivery;
use crate::observe::history::note_passed;
use crate::pipeline::enforce::firewall::{self, Role};
use crate::pipeline::{classify, deliver, enforce, parse, route, track, translate};
use crate::step::{Step, drop_if};
use crate::table::address::find_endpoint;

/// Packets that a pod sends.
#[classifier]
fn pod_egress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodEgress, |skb, cx| {
        let sent = send(skb, cx);
        conclude(skb, cx, sent)?;
        firewall::check(skb, cx, Role::Receiver)
    })
}

#[inline(always)]
fn send(skb: Skb, cx: &mut Context) -> Step {
    drop_if(!parse::headers(skb, cx)?, Metric::DropNotUnicast)?;
    classify::from_pod(skb, cx)?;
    parse::fragment(skb, cx)?;
    let may_be_service = !cx.remote.contains(RemoteFlags::PODS);
    if may_be_service || track::is_needed(cx) {
        track::track_packet(cx);
        if may_be_service {
            translate::service::balance(skb, cx)?;
        }
        translate::avoid_collision(skb, cx)?;
        translate::before_policy(skb, cx)?;
        classify::guard_tunnel(cx)?;
    }
    enforce::pods::check(skb, cx)?;
    translate::after_policy(skb, cx)?;
    track::note_untracked(cx);
    if cx.is_to_pod() {
        note_decision(skb, cx, Metric::LocalDelivery);
        if cx.is_on(ConfigFlags::DEBUG) {
            log_delivery(cx);
        }
        route::route_to_pod(skb, cx)
    } else if cx.conn.is_reply() && cx.conn.is_translated() && cx.conn.entry.ifindex != 0 {
        route::route_to_client(skb, cx)
    } else {
        if cx.conn.is(CtKind::MASQUERADE) {
            translate::masquerade::masquerade_known(skb, cx)?;
        }
        route::route_packet(skb, cx)
    }
}

/// Packets from the host stack to a pod.
#[classifier]
fn pod_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodIngress, |skb, cx| {
        if !parse::headers(skb, cx)? {
            return Ok(());
        }
        find_endpoint(&cx.ip.src, &mut cx.src);
        find_endpoint(&cx.ip.dst, &mut cx.dst);
        parse::fragment(skb, cx)?;
        firewall::check(skb, cx, Role::Sender)?;
        if track::is_needed(cx) {
            track::track_packet(cx);
            if cx.conn.is(CtKind::NONE) {
                translate::masquerade::track_reply(cx);
            }
        }
        enforce::pods::check(skb, cx)?;
        note_delivery(skb, cx);
        translate::after_policy(skb, cx)
    })
}

/// Runs before `pod_egress` while a pod's netkit device transmits, and sends untracked packets for
/// the pods of other nodes to their next hop. All others go on unchanged: redirects to a pod are
/// not possible from here, and the tunnel would take the packet for one of the host.
#[classifier]
fn pod_netkit(ctx: TcContext) -> i32 {
    if is_captured() {
        return TC_NEXT;
    }
    run(Skb::of(&ctx), TcProgram::PodEgress, |skb, cx| {
        let is_plain = parse::headers(skb, cx) == Ok(true)
            && cx.ip.part == Part::Whole
            && classify::from_pod(skb, cx).is_ok()
            && cx.remote & (RemoteFlags::PODS | RemoteFlags::TUNNEL) == RemoteFlags::PODS
            && !cx.is_to_pod()
            && !track::is_needed(cx);
        if !(is_plain && route::find(skb, cx) && INTERFACES.contains(cx.route.fib.ifindex)) {
            return Ok(());
        }
        note_passed(cx);
        track::note_untracked(cx);
        note_decision(skb, cx, Metric::PodToLink);
        deliver::to_next_hop(skb, cx, true)
    })
}

#[global]
fn log_delivery(cx: &Context) {
    // The logger does not use the context.
    let ctx = &TcContext::new(core::ptr::null_mut());
    info!(
        ctx,
        "pod {:i} to pod {:i} via ifindex {}", cx.ip.src.0, cx.ip.dst.0, cx.dst.ifindex
    );
}
