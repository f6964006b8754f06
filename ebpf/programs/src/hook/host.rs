//! The programs at external interfaces and at the tunnel's device.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{
    ConfigFlags, CtEntryFlags, CtKind, FlowVerdict, Metric, PROTO_ICMPV6, PROTO_SCTP, PROTO_UDP,
    REASON_UNKNOWN_PORT, TcProgram,
};
use skep_global::global;
use skep_logic::{Cause, ETH_LEN, IpHeader, Packet as _, Transport, is_service_address};

use crate::context::Context;
use crate::hook::capture::is_captured;
use crate::hook::tc::{conclude, run};
use crate::kernel::skb::{Skb, TC_DROP, TC_NEXT, mark};
use crate::maps::count_bytes;
use crate::observe::event::{note_decision, report_packet};
use crate::pipeline::enforce::firewall::{self, Role};
use crate::pipeline::translate::masquerade;
use crate::pipeline::{classify, enforce, parse, route, track, translate};
use crate::rare::answer::{answer_neighbour, reject};
use crate::rare::fragment::hold_fragment;
use crate::rare::split::{needs_split, split_packet};
use crate::step::{Step, drop_if};
use crate::table::address::{find_egress, find_endpoint, is_of_stack, is_secondary, remote_flags};
use crate::table::conntrack::may_be_tracked;
use crate::table::service::Services;

/// Packets that arrive at an external interface.
#[classifier]
fn host_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::HostIngress, |skb, cx| {
        if !parse::headers(skb, cx)? {
            // The kernel strips only a priority tag, and would route a tagged packet in it
            // unchecked.
            let is_tagged = matches!(skb.load(ETH_LEN - 2), Some([0x81, 0x00] | [0x88, 0xa8]));
            drop_if(is_tagged && !skb.is_of_vlan(), Metric::DropMalformed)?;
            return answer_neighbour(skb, cx);
        }
        classify::from_interface(skb, cx)?;
        if skb.is_of_vlan() || (skb.is_for_other_host() && is_secondary(skb.ifindex())) {
            return Ok(());
        }
        let received = receive(skb, cx);
        conclude(skb, cx, received)?;
        if cx.ip.proto == PROTO_ICMPV6 {
            answer_neighbour(skb, cx)?;
        }
        firewall::check(skb, cx, Role::Receiver)
    })
}

/// Packets that come out of the tunnel.
#[classifier]
fn overlay_ingress(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::OverlayIngress, |skb, cx| {
        let is_ip = parse::headers(skb, cx)?;
        classify::from_tunnel(skb, cx, is_ip)?;
        let received = receive(skb, cx);
        conclude(skb, cx, received)?;
        firewall::check(skb, cx, Role::Receiver)
    })
}

/// Delivers a packet to its pod, or forwards it to a backend or a client.
#[inline(always)]
fn receive(skb: Skb, cx: &mut Context) -> Step {
    parse::fragment(skb, cx)?;
    let is_direct = cx.is_to_pod();
    let is_tracked = if is_direct {
        track::is_needed(cx)
    } else {
        !classify::has_tunnel_port(cx)
    };
    if is_tracked && cx.flow.transport == Transport::Fragment {
        return hold_fragment(skb, cx);
    }
    if is_direct {
        note_decision(skb, cx, Metric::RemoteDelivery);
    }
    if is_tracked {
        track::track_packet(cx);
        if !is_direct {
            masquerade::yield_to_host(skb, cx);
            firewall::check(skb, cx, Role::Frontend)?;
            translate::service::balance(skb, cx)?;
        }
        translate::avoid_collision(skb, cx)?;
        translate::before_policy(skb, cx)?;
    }
    if cx.is_to_pod() {
        masquerade::spare_inbound(skb, cx)?;
        // The host's netfilter rules come first, and then `pod_ingress` does the rest.
        if is_secondary(skb.ifindex()) && (is_direct || cx.conn.is_reply()) {
            return Ok(());
        }
    }
    enforce::pods::check(skb, cx)?;
    translate::after_policy(skb, cx)?;
    let has_snat = cx.conn.entry.flags.contains(CtEntryFlags::SNAT);
    if cx.is_to_pod() {
        route::route_to_pod(skb, cx)
    } else if cx.conn.is_reply() && has_snat {
        if cx.conn.entry.ifindex == 0 {
            route::route_packet(skb, cx)
        } else {
            route::route_to_client(skb, cx)
        }
    } else if cx.conn.is(CtKind::SERVICE) {
        classify::guard_tunnel(cx)?;
        if has_snat {
            route::route_to_backend(skb, cx)
        } else {
            Ok(())
        }
    } else {
        leave_to_stack(skb, cx)
    }
}

#[inline(always)]
fn leave_to_stack(skb: Skb, cx: &mut Context) -> Step {
    if is_of_stack(&cx.ip.dst) {
        if cx.flow.is_generic() {
            masquerade::spare_host(skb, cx);
        }
        return Ok(());
    }
    classify::guard_transit(cx)?;
    translate::service::refuse_transit(skb, cx)
}

/// Packets that leave through an external interface.
#[classifier]
fn host_egress(ctx: TcContext) -> i32 {
    let skb = Skb::of(&ctx);
    let is_decided = skb.mark() == mark::DECIDED;
    if is_decided {
        skb.set_mark(0);
        if !is_captured() {
            return TC_NEXT;
        }
    }
    run(skb, TcProgram::HostEgress, |skb, cx| {
        if is_decided || !parse::headers(skb, cx)? || skb.is_of_vlan() {
            return Ok(());
        }
        parse::fragment(skb, cx)?;
        firewall::check(skb, cx, Role::Sender)?;
        find_endpoint(&cx.ip.src, &mut cx.src);
        classify::guard_encryption(cx)?;
        let has_egress = find_egress(&cx.ip.src, &mut cx.egress)
            && cx.egress.addr != cx.ip.src
            && !is_secondary(skb.ifindex());
        if has_egress || cx.is_from_pod() {
            return if remote_flags(&cx.ip.dst).is_empty() {
                masquerade::masquerade(skb, cx, has_egress)
            } else {
                Ok(())
            };
        }
        if classify::has_tunnel_port(cx) {
            return Ok(());
        }
        translate_for_host(skb, cx)?;
        let ifindex = cx.conn.entry.ifindex;
        if cx.conn.is_translated() && cx.conn.is_reply() {
            // The stack has chosen the interface by the untranslated address.
            let sent = if ifindex == 0 || ifindex == skb.ifindex() {
                Ok(())
            } else {
                route::route_to_client(skb, cx)
            };
            return conclude(skb, cx, sent);
        }
        if cx.ip.proto == PROTO_UDP {
            refuse_unknown_port(skb, cx)
        } else {
            Ok(())
        }
    })
}

/// Packets that go into the tunnel. Only those of the host have not passed another program.
#[classifier]
fn overlay_egress(ctx: TcContext) -> i32 {
    let skb = Skb::of(&ctx);
    if needs_split(skb) && split(skb).is_err() {
        count_bytes(Metric::DropMalformed as u32, skb.len());
        return TC_DROP;
    }
    run(skb, TcProgram::OverlayEgress, |skb, cx| {
        if !skb.is_from_host() || !parse::headers(skb, cx)? {
            return Ok(());
        }
        parse::fragment(skb, cx)?;
        firewall::check(skb, cx, Role::Sender)?;
        translate_for_host(skb, cx)
    })
}

/// Has its own headers, because the programs that run for each fragment use the context.
#[global]
fn split(skb: Skb) -> Step {
    let mut ip = IpHeader::default();
    let may_split = ip.read(&skb)? && !ip.unfragmented;
    if may_split {
        split_packet(skb, &ip)
    } else {
        Ok(())
    }
}

/// Rewrites the replies of backends behind the host stack, and the stack's errors about translated
/// packets. Keeps the host's own flows off the ports of translated ones.
#[inline(always)]
fn translate_for_host(skb: Skb, cx: &mut Context) -> Step {
    let is_own = skb.is_from_host();
    let is_error = cx.flow.transport == Transport::Error;
    // The host's netfilter rules may give its address to the flows of its containers.
    let has_no_socket =
        cx.flow.is_generic() || cx.ip.proto == PROTO_SCTP || (!is_own && cx.flow.opens);
    if !(has_no_socket || is_error || may_be_tracked(&cx.flow.tuple))
        || !(is_own || is_of_stack(&cx.ip.src))
    {
        return Ok(());
    }
    track::track_packet(cx);
    if is_own || cx.is_on(ConfigFlags::FOREIGN) || is_secondary(skb.ingress_ifindex()) {
        translate::avoid_collision(skb, cx)?;
    }
    if has_no_socket {
        masquerade::spare_host(skb, cx);
    }
    if (cx.conn.is(CtKind::REMAPPED) || (is_error && cx.conn.is(CtKind::MASQUERADE)))
        && !cx.conn.is_reply()
    {
        return translate::rewrite_packet(skb, cx);
    }
    translate::after_policy(skb, cx)
}

/// Sockets refuse other calls, but no hook sees what a connected UDP socket sends.
#[global]
fn refuse_unknown_port(skb: Skb, cx: &mut Context) -> Step {
    if !is_service_address(&Services::OUTSIDE, cx.ip.dst) || !is_of_stack(&cx.ip.src) {
        return Ok(());
    }
    report_packet(cx, FlowVerdict::REFUSED, REASON_UNKNOWN_PORT);
    reject(skb, cx, Cause::PORT)
}
