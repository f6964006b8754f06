//! The programs at the veth of a chained pod (ADR 404). They enforce its policies, and record its
//! flows. Its own CNI plugin routes, filters and masquerades.
//!
//! The loader attaches them in place of `pod_egress` and `pod_ingress`.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{Metric, TcProgram, ZONE_FOREIGN};

use crate::context::{Context, PortPolicy};
use crate::hook::pod::{EGRESS_HOOK, return_hairpin};
use crate::hook::tc::{conclude, run};
use crate::kernel::skb::Skb;
use crate::observe::failure::note_delivery;
use crate::pipeline::classify::chained as classify;
use crate::pipeline::enforce::pods::{self, Path};
use crate::pipeline::track::{self, Opener};
use crate::pipeline::translate::{self, service};
use crate::pipeline::{bypass, parse};
use crate::step::Step;

/// Packets that a chained pod sends.
#[classifier]
fn chained_egress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodEgress, |skb, cx| {
        let sent = send(skb, cx);
        conclude(skb, cx, EGRESS_HOOK, sent)
    })
}

#[inline(always)]
fn send(skb: Skb, cx: &mut Context) -> Step {
    if !parse::headers(skb, cx)? {
        return classify::other_from_pod(skb, cx);
    }
    classify::from_chained_pod(skb, cx)?;
    parse::fragment(cx);
    // The programs of external interfaces see the same packets, and must not track them again.
    cx.flow.tuple.zone = ZONE_FOREIGN;

    let may_be_service = !cx.remote.has_pods();
    if may_be_service || track::is_needed(cx) {
        track::track_packet(cx);
        if may_be_service {
            // Another service proxy may know a connection that is already open.
            service::balance_local(skb, cx, false)?;
        }
        translate::avoid_collision(skb, cx, PortPolicy::POD)?;
        translate::before_policy(skb, cx, Metric::ServiceForward)?;
        classify::guard_tunnel(cx)?;
    }

    pods::find_hidden_backend(cx, Opener::Source);
    pods::check(skb, cx, Path::Direct)?;
    return_hairpin(skb, cx)?;
    bypass::from_pod(skb, cx)
}

/// Packets for a chained pod.
#[classifier]
fn chained_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodIngress, |skb, cx| {
        if !parse::headers(skb, cx)? {
            return Ok(());
        }
        classify::to_chained_pod(skb, cx)?;
        parse::fragment(cx);
        cx.flow.tuple.zone = ZONE_FOREIGN;
        if track::is_needed(cx) {
            track::track_packet(cx);
        }

        if !pods::was_checked_at_sender(cx) {
            // The host masquerades what it forwards with the addresses that the kubelet has too.
            let path = if cx.is_from_host {
                Path::ThroughStack
            } else {
                Path::Direct
            };
            pods::find_hidden_backend(cx, Opener::Destination);
            pods::check(skb, cx, path)?;
        }
        note_delivery(skb, cx);
        bypass::note_delivered(skb, cx);
        translate::after_policy(skb, cx)
    })
}
