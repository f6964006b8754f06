//! The programs at the host side of a pod's interface. Skep's own pods and those of another CNI
//! pass the same pipeline, and differ in their [`PodNetwork`].

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use aya_log_ebpf::info;
use skep_abi::{ConfigFlags, CtEntryFlags, CtKind, Metric, RemoteFlags, TcProgram, ZONE_FOREIGN};
use skep_global::global;
use skep_logic::{Part, Transport};

use crate::context::{Context, PortPolicy};
use crate::hook::capture::is_captured;
use crate::hook::tc::{Hook, conclude, run};
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, TC_NEXT};
use crate::observe::event::note_decision;
use crate::observe::failure::note_delivery;
use crate::observe::history::note_passed;
use crate::pipeline::enforce::firewall::{self, Counterpart, Role};
use crate::pipeline::enforce::pods::{self, Path};
use crate::pipeline::translate::{self, masquerade, service};
use crate::pipeline::{classify, deliver, parse, route, track};
use crate::slow_path::answer::ReplyPath;
use crate::step::{Step, Stop, drop_if};
use crate::table::address::{clear_endpoint, find_endpoint, is_secondary, is_uplink};

pub(super) const EGRESS_HOOK: Hook = Hook {
    program: TcProgram::PodEgress,
    reply_path: ReplyPath::Peer,
};

/// Packets that one of Skep's pods sends.
#[classifier]
fn pod_egress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodEgress, egress::<Own>)
}

/// Packets from the host stack to one of Skep's pods.
#[classifier]
fn pod_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodIngress, ingress::<Own>)
}

/// Packets that another CNI's pod sends.
#[classifier]
fn foreign_egress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodEgress, egress::<Foreign>)
}

/// Packets for another CNI's pod.
#[classifier]
fn foreign_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::PodIngress, ingress::<Foreign>)
}

/// The stages that depend on who manages a pod's network.
trait PodNetwork {
    /// Whether Skep enforces policies, and records the pod's flows.
    const ENFORCES_POLICY: bool;
    /// Whether connections whose entry was lost are picked up.
    const PICKS_UP: bool;

    /// Parses and classifies a packet from the pod.
    fn classify_sent(skb: Skb, cx: &mut Context) -> Step;
    /// Parses and classifies a packet for the pod.
    fn classify_received(skb: Skb, cx: &mut Context) -> Step;
    /// Sends a packet from the pod on its way. `Ok` leaves it to the host stack.
    fn forward(skb: Skb, cx: &mut Context) -> Step;
}

#[inline(always)]
fn egress<N: PodNetwork>(skb: Skb, cx: &mut Context) -> Step {
    let sent = send::<N>(skb, cx);
    conclude(skb, cx, EGRESS_HOOK, sent)?;
    if N::ENFORCES_POLICY {
        firewall::check(skb, cx, Role::Receiver, Counterpart::LocalPod)?;
    }
    Ok(())
}

#[inline(always)]
fn send<N: PodNetwork>(skb: Skb, cx: &mut Context) -> Step {
    N::classify_sent(skb, cx)?;
    parse::fragment(cx);

    // Most packets are between two pods, and need no connection.
    let may_be_service = !cx.remote.has_pods();
    if may_be_service || track::is_needed(cx) {
        track::track_packet(cx);
        if may_be_service {
            // Packets to other nodes are mostly of sockets that were translated in `connect`.
            let picks_up = N::PICKS_UP && cx.remote.is_empty();
            service::balance_local(skb, cx, picks_up)?;
        }
        translate::avoid_collision(skb, cx, PortPolicy::POD)?;
        translate::before_policy(skb, cx, Metric::ServiceForward)?;
        classify::guard_tunnel(cx)?;
    }

    if N::ENFORCES_POLICY {
        let may_be_first = may_be_service && service::may_be_first_datagram(cx);
        pods::check(skb, cx, Path::Direct)?;
        // Only now, so that no backend gets past its egress policies.
        if may_be_first {
            service::adopt_first_datagram(cx);
        }
    }
    N::forward(skb, cx)
}

#[inline(always)]
fn ingress<N: PodNetwork>(skb: Skb, cx: &mut Context) -> Step {
    N::classify_received(skb, cx)?;
    parse::fragment(cx);
    if N::ENFORCES_POLICY && cx.is_from_host {
        firewall::check(skb, cx, Role::Sender, Counterpart::LocalPod)?;
    }

    if track::is_needed(cx) {
        track::track_packet(cx);
        if cx.conn.is(CtKind::NONE) {
            masquerade::track_reply(cx);
        }
    }

    if N::ENFORCES_POLICY {
        pods::check(skb, cx, Path::ThroughStack)?;
        note_delivery(skb, cx);
    }
    translate::after_policy(skb, cx)
}

/// Skep's own pod network.
struct Own;

impl PodNetwork for Own {
    const ENFORCES_POLICY: bool = true;
    const PICKS_UP: bool = true;

    #[inline(always)]
    fn classify_sent(skb: Skb, cx: &mut Context) -> Step {
        drop_if(!parse::headers(skb, cx)?, Metric::DropNotUnicast)?;
        classify::from_pod(skb, cx)
    }

    #[inline(always)]
    fn classify_received(skb: Skb, cx: &mut Context) -> Step {
        if !parse::headers(skb, cx)? {
            return Err(Stop::PASS);
        }
        cx.is_from_host = skb.is_from_host();
        find_endpoint(&cx.ip.src, &mut cx.src);
        find_endpoint(&cx.ip.dst, &mut cx.dst);
        Ok(())
    }

    #[inline(always)]
    fn forward(skb: Skb, cx: &mut Context) -> Step {
        translate::after_policy(skb, cx)?;
        track::note_untracked(cx);

        if cx.is_to_pod() {
            note_decision(skb, cx, Metric::LocalDelivery);
            if cx.is_on(ConfigFlags::DEBUG) {
                log_delivery(cx);
            }
            return route::route_to_pod(skb, cx);
        }
        if cx.conn.is_reply() && cx.conn.is_translated() && cx.conn.entry.ifindex != 0 {
            return route::route_to_client(skb, cx);
        }
        if cx.conn.is(CtKind::MASQUERADE) {
            forward_masqueraded(skb, cx)?;
        }
        route::route_packet(skb, cx)
    }
}

/// Another CNI's network, for a pod that must see the addresses of Services (ADR 349). Skep only
/// translates; the host stack routes and filters.
struct Foreign;

impl PodNetwork for Foreign {
    const ENFORCES_POLICY: bool = false;
    /// Another service proxy may know them.
    const PICKS_UP: bool = false;

    #[inline(always)]
    fn classify_sent(skb: Skb, cx: &mut Context) -> Step {
        Self::classify_received(skb, cx)?;
        // Each pod has a share of the connection table.
        cx.src.ifindex = skb.ifindex();
        cx.src.namespace = skb.ifindex();
        Ok(())
    }

    #[inline(always)]
    fn classify_received(skb: Skb, cx: &mut Context) -> Step {
        if parse::headers(skb, cx) != Ok(true) {
            return Err(Stop::PASS);
        }
        clear_endpoint(&mut cx.dst);
        cx.remote = RemoteFlags::empty();
        // The programs of other interfaces see the same packets, and must not translate them again.
        cx.flow.tuple.zone = ZONE_FOREIGN;
        Ok(())
    }

    /// Replies are translated at their client's interface, after the other CNI has checked them.
    #[inline(always)]
    fn forward(skb: Skb, cx: &mut Context) -> Step {
        return_hairpin(skb, cx)
    }
}

/// Sends a packet back into another CNI's pod that is its own backend. The stack would drop it,
/// because it has the node's address.
#[inline(always)]
pub(super) fn return_hairpin(skb: Skb, cx: &mut Context) -> Step {
    if !cx.conn.is(CtKind::SERVICE) || !cx.conn.has(CtEntryFlags::SNAT) {
        return Ok(());
    }
    translate::after_policy(skb, cx)?;
    deliver::to_sender(skb)
}

/// Sends a packet of a masqueraded connection past `host_egress`, which would look everything up
/// again. Anything unusual is left to that program.
#[global]
fn forward_masqueraded(skb: Skb, cx: &mut Context) -> Step {
    let is_usual = cx.flow.transport == Transport::Ports
        && cx.remote.is_empty()
        && !cx.conn.is_reply()
        && cx.ip.hops() > 1
        && !cx.is_on(ConfigFlags::EGRESS | ConfigFlags::ENCRYPTED)
        && route::find(skb, cx)
        && !is_secondary(cx.route.fib.ifindex)
        && masquerade::is_unchanged(cx, cx.route.fib.ifindex)
        && !(cx.flow.opens && masquerade::port_conflicts_with_host(skb, cx));
    if !is_usual {
        return Ok(());
    }

    note_decision(skb, cx, Metric::PodToLink);
    note_decision(skb, cx, Metric::MasqueradeForward);
    translate::rewrite_packet(skb, cx)?;
    deliver::to_next_hop(skb, cx, true)
}

/// Runs before `pod_egress` while a pod's netkit device transmits, and sends untracked packets for
/// the pods of other nodes to their next hop. All others go on unchanged: redirects to a pod are
/// not possible from here, and the tunnel would take the packet for one of the host.
#[classifier]
fn pod_netkit(ctx: TcContext) -> i32 {
    // A capture would show the packets that go on twice.
    if is_captured() {
        return TC_NEXT;
    }
    run(Skb::of(&ctx), TcProgram::PodEgress, |skb, cx| {
        let is_plain = Own::classify_sent(skb, cx).is_ok()
            && cx.ip.part == Part::Whole
            && cx.remote.has_pods()
            && !cx.remote.contains(RemoteFlags::TUNNEL)
            && !cx.is_to_pod()
            && !track::is_needed(cx);
        if !(is_plain && route::find(skb, cx) && is_uplink(cx.route.fib.ifindex)) {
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
