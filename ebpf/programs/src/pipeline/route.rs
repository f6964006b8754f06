//! Stage 6: finds the way to another host, by the host's routes but past its stack (ADR 84).

use aya_ebpf::bindings::BPF_FIB_LOOKUP_OUTPUT;
use skep_abi::{CONFIG_EGRESS, CONFIG_FOREIGN, Metric, REMOTE_NODE, REMOTE_TUNNEL};
use skep_global::global;
use skep_logic::{Transport, set_hops};

use crate::context::Context;
use crate::kernel::fib::{ANY_LEN, redirect_unrouted};
use crate::kernel::skb::Skb;
use crate::maps::{LINKS, SealedMap as _};
use crate::observe::event::note_decision;
use crate::pipeline::deliver;
use crate::rare::answer::report_mtu;
use crate::rare::split::is_splittable;
use crate::step::{Step, Stop, drop_if};
use crate::table::address::{find_egress, find_link, remote};

/// The TTL that marks a packet as forwarded for direct server return. No other node forwards it
/// again, even if their tables differ (ADR 277).
const DSR_HOPS: u8 = 255;

/// Forwards the packet to another node, or out of the cluster. The host stack gets the packet, and
/// answers it, if it is too large, or has no route through an external interface.
#[global]
pub fn route_packet(skb: Skb, cx: &mut Context) -> Step {
    if cx.remote & REMOTE_TUNNEL != 0 {
        tunnel(skb, cx)?;
    } else if find(skb, cx) {
        let (is_uplink, leaves) = (LINKS.contains(cx.route.fib.ifindex), cx.is_from_pod() && cx.remote == 0);
        if is_uplink || cx.is_on(CONFIG_FOREIGN) {
            note_decision(skb, cx, Metric::PodToLink);
            if leaves && cx.is_on(CONFIG_EGRESS) {
                route_to_gateway(skb, cx)?;
            }
            return deliver::to_next_hop(skb, cx, is_uplink && !leaves);
        }
    }
    note_decision(skb, cx, Metric::PodToStack);
    Ok(())
}

/// Looks up the packet's route.
#[inline(always)]
pub fn find(skb: Skb, cx: &mut Context) -> bool {
    cx.route.ask(skb.ifindex(), &cx.ip.src, &cx.ip.dst, skb.packet_len(&cx.ip)).find(skb, &cx.ip.dst, 0)
}

/// Forwards a packet that has the node's address as its source. The host stack would refuse it.
#[inline(always)]
pub fn route_to_backend(skb: Skb, cx: &mut Context) -> Step {
    match route_packet(skb, cx) {
        Ok(()) if cx.remote & REMOTE_TUNNEL == 0 && cx.route.exceeded_mtu() != 0 => {
            report_mtu(skb, cx, cx.route.exceeded_mtu())
        }
        Ok(()) | Err(Stop::PASS) => Err(Metric::DropNoRoute.into()),
        sent => sent,
    }
}

/// Sends a reply through its client's interface if that has a route, and otherwise by the node's
/// routes: the interface may have been replaced, or routing may be asymmetric.
#[global]
pub fn route_to_client(skb: Skb, cx: &mut Context) -> Step {
    let (ip, route, ifindex) = (&cx.ip, &mut cx.route, cx.conn.entry.ifindex);
    let len = if ip.unfragmented { skb.packet_len(ip) } else { ANY_LEN };
    if route.ask(ifindex, &ip.src, &ip.dst, len).find(skb, &ip.dst, reply_flags(ip.v4)) {
        // An IPv6 route through another interface's router yields to this interface's own router.
        if route.fib.ifindex != ifindex
            && !ip.v4
            && route.next_hop() != ip.dst
            && find_link(ifindex, &mut cx.link)
            && !cx.link.gateway_v6.is_none()
        {
            (route.fib.ifindex, route.fib.__bindgen_anon_4.ipv6_dst) = (ifindex, cx.link.gateway_v6.words());
        }
    } else if route.exceeded_mtu() != 0 || !route.ask(skb.ifindex(), &ip.src, &ip.dst, len).find(skb, &ip.dst, 0) {
        return match route.exceeded_mtu() {
            0 => deliver::hop(skb, cx).and_then(|()| redirect_unrouted(ifindex)),
            mtu => report_mtu(skb, cx, mtu),
        };
    }
    deliver::to_next_hop(skb, cx, cx.route.fib.ifindex == ifindex && ifindex != cx.overlay)
}

/// The flags for the route lookup of a reply. For IPv6, `BPF_FIB_LOOKUP_OUTPUT` ignores rules by
/// source address. Without it, the lookup still prefers the interface among routes of one metric.
#[inline(always)]
pub const fn reply_flags(v4: bool) -> u32 {
    if v4 { BPF_FIB_LOOKUP_OUTPUT } else { 0 }
}

/// Sends a pod's packet to the node that has its egress address, if that is another one.
#[global]
fn route_to_gateway(skb: Skb, cx: &mut Context) -> Step {
    if !find_egress(&cx.ip.src, &mut cx.egress) || cx.egress.via.is_none() {
        return Ok(());
    }
    send_via(skb, cx)?;
    Err(Metric::DropNoGateway.into())
}

/// Whether [`route_unchanged`] can reach the backend of the packet's connection.
#[inline(always)]
pub fn can_route_unchanged(skb: Skb, cx: &mut Context) -> bool {
    cx.egress.via = cx.conn.entry.to.dst;
    cx.ip.hops() != DSR_HOPS && find_via(skb, cx)
}

/// Direct server return: the backend's node chooses the same backend, by the Maglev table.
#[global]
pub fn route_unchanged(mut skb: Skb, cx: &mut Context) -> Step {
    // Many routers send errors with the TTL that marks other packets, so errors keep theirs.
    let is_error = cx.flow.transport == Transport::Error;
    cx.egress.via = cx.conn.entry.to.dst;
    let is_sent = (cx.ip.hops() != DSR_HOPS || is_error) && send_via(skb, cx) == Err(Stop::REDIRECT);
    drop_if(!is_sent, Metric::DropNoRoute)?;
    note_decision(skb, cx, Metric::DsrForward);
    if !is_error {
        set_hops(&mut skb, &mut cx.ip, DSR_HOPS)?;
    }
    Err(Stop::REDIRECT)
}

/// Sends the packet to the node that has `cx.egress.via`, whatever its destination is.
#[inline(always)]
fn send_via(skb: Skb, cx: &mut Context) -> Step {
    if !find_via(skb, cx) {
        return Ok(());
    }
    if cx.remote & REMOTE_TUNNEL == 0 { deliver::to_next_hop(skb, cx, true) } else { tunnel(skb, cx) }
}

/// Whether that node is behind the tunnel, or the route leads straight to it.
#[global]
fn find_via(skb: Skb, cx: &mut Context) -> bool {
    let via = &cx.egress.via;
    let Some(prefix) = remote(via) else { return false };
    (cx.remote, cx.node) = (prefix.flags, prefix.node);
    cx.remote & REMOTE_TUNNEL != 0
        || (cx.route.ask(skb.ifindex(), &via.any(), via, ANY_LEN).find(skb, via, 0)
            && remote(&cx.route.next_hop()).is_some_and(|next| next.flags & REMOTE_NODE != 0 && next.id == prefix.id))
}

/// Sends the packet through the tunnel, if it fits.
#[inline(always)]
fn tunnel(skb: Skb, cx: &mut Context) -> Step {
    if exceeded_tunnel_mtu(skb, cx) != 0 {
        return Ok(());
    }
    note_decision(skb, cx, Metric::PodToTunnel);
    deliver::to_tunnel(skb, cx)
}

/// The tunnel's MTU if the packet goes through the tunnel and exceeds it; otherwise 0. A packet
/// without DF fits if the kernel can fragment the outer packet, which must be IPv4, or if
/// `overlay_egress` can fragment the packet itself.
#[inline(always)]
pub fn exceeded_tunnel_mtu(skb: Skb, cx: &Context) -> u16 {
    let fits = cx.remote & REMOTE_TUNNEL == 0 || (!cx.ip.unfragmented && (cx.node.is_v4() || is_splittable(skb)));
    if fits { 0 } else { skb.exceeded_mtu(cx.overlay) }
}
