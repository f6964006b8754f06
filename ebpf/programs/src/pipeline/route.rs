//! Stage 6: finds the way to another host, by the host's routes but past its stack (ADR 84).

use aya_ebpf::bindings::{BPF_FIB_LOOKUP_DIRECT, BPF_FIB_LOOKUP_OUTPUT, BPF_FIB_LOOKUP_SRC};
use skep_abi::{ConfigFlags, Ip, Ip4, Metric, RemoteFlags};
use skep_global::global;
use skep_logic::{Transport, set_hops};

use crate::context::Context;
use crate::kernel::fib::{ANY_LEN, redirect_unrouted};
use crate::kernel::skb::Skb;
use crate::maps::{INTERFACES, SealedMap as _};
use crate::observe::event::note_decision;
use crate::pipeline::deliver;
use crate::rare::split::is_splittable;
use crate::step::{Step, Stop, drop_if};
use crate::table::address::{find_egress, find_interface, is_secondary, remote};

/// The TTL that marks a packet as forwarded for direct server return. No other node forwards it
/// again, even if their tables differ (ADR 277).
const DSR_HOPS: u8 = 255;

/// Forwards the packet to another node, or out of the cluster. The host stack gets the packet, and
/// answers it, if it is too large, or has no route through an external interface.
#[global]
pub fn route_packet(skb: Skb, cx: &mut Context) -> Step {
    if cx.remote.contains(RemoteFlags::TUNNEL)
        && (!cx.remote.contains(RemoteFlags::PODS) || leads_to(skb, cx, cx.overlay))
    {
        tunnel(skb, cx)?;
    } else if find(skb, cx) {
        let is_uplink = INTERFACES.contains(cx.route.fib.ifindex);
        let leaves = cx.is_from_pod() && cx.remote.is_empty();
        // The host's netfilter rules for a secondary interface must see the packets of pods.
        if (is_uplink && !(cx.is_from_pod() && is_secondary(cx.route.fib.ifindex)))
            || cx.is_on(ConfigFlags::FOREIGN)
        {
            note_decision(skb, cx, Metric::PodToLink);
            if leaves && cx.is_on(ConfigFlags::EGRESS) && !cx.conn.is_reply() {
                route_to_gateway(skb, cx)?;
            }
            // The kernel reports a dead neighbour only if it has routed the packet itself.
            if leaves
                && cx.flow.opens
                && !cx.is_on(ConfigFlags::CUSTOM_ROUTING)
                && cx.route.next_hop() == cx.ip.dst
            {
                return deliver::hop(skb, cx)
                    .and_then(|()| redirect_unrouted(cx.route.fib.ifindex));
            }
            return deliver::to_next_hop(skb, cx, is_uplink && !leaves);
        }
    }
    skb.set_for_host(cx.route.is_local());
    note_decision(skb, cx, Metric::PodToStack);
    Ok(())
}

/// Looks up the packet's route.
#[inline(always)]
pub fn find(skb: Skb, cx: &mut Context) -> bool {
    find_as_linux(skb, cx, skb.packet_len(&cx.ip))
}

#[global]
fn find_as_linux(skb: Skb, cx: &mut Context, len: u16) -> bool {
    let from = if cx.is_rewritten {
        &cx.arrived
    } else {
        &cx.flow.tuple
    };
    cx.route
        .ask_for(skb.ifindex(), &cx.ip, from, &cx.flow.tuple, len)
        .find(skb, &cx.ip.dst, 0)
}

/// Delivers the packet to its local pod. If the routes lead elsewhere, the host stack gets it.
#[inline(always)]
pub fn route_to_pod(skb: Skb, cx: &mut Context) -> Step {
    if leads_to(skb, cx, cx.dst.ifindex) {
        deliver::to_pod(skb, cx)
    } else {
        Ok(())
    }
}

/// Whether the route to a pod leads through the interface of Skep's own route.
#[inline(always)]
fn leads_to(skb: Skb, cx: &mut Context, ifindex: u32) -> bool {
    !cx.is_on(ConfigFlags::CUSTOM_ROUTING) || is_route_unchanged(skb, cx, ifindex)
}

#[global]
fn is_route_unchanged(skb: Skb, cx: &mut Context, ifindex: u32) -> bool {
    let len = if cx.is_rewritten || !cx.ip.unfragmented {
        ANY_LEN
    } else {
        skb.packet_len(&cx.ip)
    };
    if find_as_linux(skb, cx, len) {
        cx.route.fib.ifindex == ifindex
    } else {
        cx.route.is_encapsulated()
    }
}

/// Finds the address from which the host would send to `cx.conn.entry.to`, by the route of the
/// packet, and puts it into `cx.egress`. `out` is the outgoing interface, or 0 if that is unknown.
#[global]
pub fn find_source(skb: Skb, cx: &mut Context, out: u32) -> bool {
    let to = &cx.conn.entry.to;
    let route = &mut cx.route;
    let v4 = cx.ip.v4;
    let from = if cx.src.ifindex == 0 {
        skb.ifindex()
    } else {
        cx.src.ifindex
    };
    if route
        .ask_for(from, &cx.ip, &cx.flow.tuple, to, ANY_LEN)
        .find(skb, &to.dst, BPF_FIB_LOOKUP_SRC)
        && (out == 0 || out == route.fib.ifindex)
    {
        cx.egress.addr = route.source(v4);
        let is_link_local = cx.egress.addr.0[0] == 0xfe;
        if !is_link_local && cx.egress.addr != to.dst.any() {
            return true;
        }
    }
    // The kernel lacks the flag, or the host stack has taken another route.
    let is_routed = out == 0
        && route
            .ask(from, &cx.ip.src, &to.dst, ANY_LEN)
            .find(skb, &to.dst, 0);
    let is_found = find_interface(
        if is_routed { route.fib.ifindex } else { out },
        &mut cx.interface,
    );
    cx.egress.addr = cx.interface.addr(v4);
    is_found && !cx.egress.addr.is_none()
}

/// Forwards a packet that has the node's address as its source.
#[inline(always)]
pub fn route_to_backend(skb: Skb, cx: &mut Context) -> Step {
    route_packet(skb, cx).and(Err(Stop::UNROUTED))
}

/// Forwards a reply by the node's routes. Instead of the default route of another interface, it
/// takes a route of its client's interface.
#[global]
pub fn route_to_client(skb: Skb, cx: &mut Context) -> Step {
    let ifindex = cx.conn.entry.ifindex;
    let len = if cx.ip.unfragmented {
        skb.packet_len(&cx.ip)
    } else {
        ANY_LEN
    };
    let is_direct = find_as_linux(skb, cx, len) && cx.route.fib.ifindex == ifindex;
    let is_own = !is_direct && has_own_route(skb, cx);
    let is_routed = is_direct
        || if is_own {
            find_as_linux(skb, cx, len)
        } else {
            find_by_interface(skb, cx, len)
                || (cx.route.exceeded_mtu() == 0 && find_as_linux(skb, cx, len))
        };
    if is_routed {
        deliver::to_next_hop(
            skb,
            cx,
            cx.route.fib.ifindex == ifindex && ifindex != cx.overlay,
        )
    } else if (!is_own && cx.route.is_local()) || cx.route.is_encapsulated() {
        deliver::hop(skb, cx).and_then(|()| redirect_unrouted(ifindex))
    } else {
        Err(Stop::UNROUTED)
    }
}

/// Whether a route or a rule treats the packet otherwise than a default route of the main table.
#[global]
pub fn has_own_route(skb: Skb, cx: &mut Context) -> bool {
    if !find_as_linux(skb, cx, ANY_LEN) {
        // The kernel reports some rules that reject as a missing route.
        return !cx.route.is_local()
            || cx
                .route
                .ask(skb.ifindex(), &cx.ip.src, &cx.ip.dst, ANY_LEN)
                .find(skb, &cx.ip.dst, BPF_FIB_LOOKUP_DIRECT);
    }
    let ifindex = cx.route.fib.ifindex;
    // Only a default route leads to these reserved addresses (RFC 1112, RFC 4291).
    cx.key.dst = if cx.ip.v4 {
        Ip::from_v4(Ip4([240, 255, 0, 1]))
    } else {
        Ip::from_words([0x40, 0, 0, 1])
    };
    cx.key.src = cx.route.next_hop();
    // Of several next hops, this finds the one on the interface.
    let flags = BPF_FIB_LOOKUP_DIRECT | BPF_FIB_LOOKUP_OUTPUT;
    !(cx.route
        .ask(ifindex, &cx.ip.src, &cx.key.dst, ANY_LEN)
        .find(skb, &cx.key.dst, flags)
        && cx.route.fib.ifindex == ifindex
        && cx.route.next_hop() == cx.key.src)
}

/// Looks up the route of a reply as for a socket that is bound to its address and interface.
#[global]
fn find_by_interface(skb: Skb, cx: &mut Context, len: u16) -> bool {
    let ip = &cx.ip;
    let route = &mut cx.route;
    let ifindex = cx.conn.entry.ifindex;
    // For IPv6, the flag ignores rules by source address. Without it, the lookup still prefers the
    // interface among routes of one metric.
    if !route.ask(ifindex, &ip.src, &ip.dst, len).find(
        skb,
        &ip.dst,
        if ip.v4 { BPF_FIB_LOOKUP_OUTPUT } else { 0 },
    ) {
        return false;
    }
    // An IPv6 route through another interface's router yields to this interface's own router.
    if route.fib.ifindex != ifindex
        && !ip.v4
        && route.next_hop() != ip.dst
        && find_interface(ifindex, &mut cx.interface)
        && !cx.interface.gateway_v6.is_none()
    {
        (route.fib.ifindex, route.fib.__bindgen_anon_4.ipv6_dst) =
            (ifindex, cx.interface.gateway_v6.words());
    }
    true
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
    drop_if(cx.ip.hops() == DSR_HOPS && !is_error, Metric::DropNoRoute)?;
    match send_via(skb, cx) {
        Err(Stop::REDIRECT) => {}
        failed => return failed.and(Err(Metric::DropNoRoute.into())),
    }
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
    if !cx.remote.contains(RemoteFlags::TUNNEL) {
        deliver::to_next_hop(skb, cx, true)
    } else {
        tunnel(skb, cx)
    }
}

/// Whether that node is behind the tunnel, or the route leads straight to it.
#[global]
fn find_via(skb: Skb, cx: &mut Context) -> bool {
    let via = &cx.egress.via;
    let Some(prefix) = remote(via) else {
        return false;
    };
    (cx.remote, cx.node) = (prefix.flags, prefix.node);
    cx.remote.contains(RemoteFlags::TUNNEL)
        || (cx
            .route
            .ask(skb.ifindex(), &via.any(), via, ANY_LEN)
            .find(skb, via, 0)
            && remote(&cx.route.next_hop())
                .is_some_and(|next| next.flags.contains(RemoteFlags::NODE) && next.id == prefix.id))
}

/// Sends the packet through the tunnel, if it fits.
#[inline(always)]
fn tunnel(skb: Skb, cx: &mut Context) -> Step {
    if let mtu @ 1.. = exceeded_tunnel_mtu(skb, cx) {
        cx.route.exceed(mtu);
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
    let fits = !cx.remote.contains(RemoteFlags::TUNNEL)
        || (!cx.ip.unfragmented && (cx.node.is_v4() || is_splittable(skb)));
    if fits {
        0
    } else {
        skb.exceeded_mtu(cx.overlay)
    }
}
