//! The programs at the host side of the veth of another CNI's pod, if the pod must see the
//! addresses of Services (ADR 349). They only translate: the host stack routes and filters.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{CtEntryFlags, CtKind, RemoteFlags, TcProgram, ZONE_FOREIGN};
use skep_logic::{Malformed, Packet as _};

use crate::context::Context;
use crate::hook::tc::run;
use crate::kernel::skb::{Skb, redirect_peer};
use crate::pipeline::{parse, track, translate};
use crate::step::Step;
use crate::table::address::clear_endpoint;

/// Packets that the pod sends.
#[classifier]
fn foreign_egress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodEgress, |skb, cx| {
        in_zone(skb, cx, send)
    })
}

/// Packets for the pod.
#[classifier]
fn foreign_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodIngress, |skb, cx| {
        in_zone(skb, cx, translate::after_policy)
    })
}

/// Runs a stage with the packet's connection, which the programs of other interfaces do not find.
#[inline(always)]
fn in_zone(skb: Skb, cx: &mut Context, stage: impl FnOnce(Skb, &mut Context) -> Step) -> Step {
    if parse::headers(skb, cx) != Ok(true) {
        return Ok(());
    }
    clear_endpoint(&mut cx.dst);
    parse::fragment(skb, cx)?;
    cx.flow.tuple.zone = ZONE_FOREIGN;
    cx.remote = RemoteFlags::empty();
    track::track_packet(cx);
    let step = stage(skb, cx);
    cx.flow.tuple.zone = 0;
    step
}

#[inline(always)]
fn send(skb: Skb, cx: &mut Context) -> Step {
    // Each pod has a share of the connection table.
    (cx.src.ifindex, cx.src.namespace) = (skb.ifindex(), skb.ifindex());
    if cx.flow.opens || !cx.conn.is(CtKind::NONE) {
        translate::service::balance(skb, cx)?;
    }
    translate::avoid_collision(skb, cx)?;
    translate::before_policy(skb, cx)?;
    if !cx.conn.is(CtKind::SERVICE) || !cx.conn.entry.flags.contains(CtEntryFlags::SNAT) {
        return Ok(());
    }
    // The pod is its own backend. The stack would drop a packet that has the node's address.
    translate::after_policy(skb, cx)?;
    let macs: [[u8; 6]; 2] = [skb.load(6).ok_or(Malformed)?, skb.load(0).ok_or(Malformed)?];
    skb.store(0, &macs, false)?;
    redirect_peer(skb.ifindex())
}
