//! Stage 6: finds the way to another host, by the host's routes but past its stack (ADR 84).

use aya_ebpf::bindings::{BPF_FIB_LOOKUP_DIRECT, BPF_FIB_LOOKUP_OUTPUT};
use skep_abi::{ConfigFlags, CtKind, Ip, Ip4, Metric, RemoteFlags};
use skep_global::global;
use skep_logic::{Transport, copy, set_hops};

use crate::context::{Context, Destination};
use crate::kernel::fib::{ANY_LEN, redirect_unrouted};
use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::Skb;
use crate::nexthop::{DSR_HOPS, find_via};
use crate::observe::event::note_decision;
use crate::pipeline::{classify, deliver};
use crate::slow_path::split::is_splittable;
use crate::step::{Step, Stop, drop_if};
use crate::table::address::{find_egress, find_interface, is_secondary, is_uplink};
use crate::table::hop::{Class, find_hop, has_uniform_routes, store_hop};

/// Forwards the packet to another node, or out of the cluster. The host stack gets the packet, and
/// answers it, if it is too large, or has no route through an external interface.
#[global]
pub fn route_packet(skb: Skb, cx: &mut Context) -> Step {
    // The administrator's routes may divert packets for pods. A node's address has no route into
    // the tunnel to compare with.
    let is_routed = if cx.remote.contains(RemoteFlags::TUNNEL)
        && (!cx.remote.contains(RemoteFlags::PODS) || leads_to(skb, cx, cx.overlay))
    {
        tunnel(skb, cx, true)?;
        false
    } else if may_share_hop(cx) {
        send_by_cached_hop(skb, cx)?;
        find_and_cache(skb, cx)
    } else {
        find(skb, cx)
    };

    if is_routed {
        let is_uplink = is_uplink(cx.route.fib.ifindex);
        let leaves = cx.is_from_pod() && cx.remote.is_empty();
        // The host's netfilter rules for a secondary interface must see the packets of pods.
        if (is_uplink && !(cx.is_from_pod() && is_secondary(cx.route.fib.ifindex)))
            || cx.is_on(ConfigFlags::FOREIGN)
        {
            note_decision(skb, cx, Metric::PodToLink);
            if leaves && cx.is_on(ConfigFlags::EGRESS) && !cx.conn.is_reply() {
                route_to_gateway(skb, cx)?;
            }
            // The kernel reports a dead neighbor only if it has routed the packet itself.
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
fn find_as_linux(packet: impl AnyPacket, cx: &mut Context, len: u16) -> bool {
    prepare_as_linux(cx, packet.ifindex(), len);
    cx.route.find(packet, &cx.ip.dst, 0)
}

#[inline(always)]
fn prepare_as_linux(cx: &mut Context, ifindex: u32, len: u16) {
    let from = if cx.is_rewritten {
        &cx.arrived
    } else {
        &cx.flow.tuple
    };
    cx.route
        .prepare_flow_lookup(ifindex, &cx.ip, from, &cx.flow.tuple, len);
}

/// Whether the hop cache is for this packet: a pod's, to another node or to remote pods, or another
/// host's, to a backend.
#[inline(always)]
fn may_share_hop(cx: &Context) -> bool {
    let has_few_destinations = if cx.is_from_pod() {
        cx.remote.has_pods() || cx.remote.contains(RemoteFlags::NODE)
    } else {
        cx.conn.is(CtKind::SERVICE) && !cx.conn.is_reply()
    };
    // Only packets with ports, because an ICMP error is routed by the packet that it quotes.
    has_few_destinations
        && cx.flow.transport == Transport::Ports
        && !cx.is_on(ConfigFlags::CUSTOM_ROUTING)
}

/// Sends the packet the way of an earlier one to its destination, if there was one a moment ago.
#[inline(always)]
fn send_by_cached_hop(skb: Skb, cx: &mut Context) -> Step {
    let len = skb.packet_len(&cx.ip);
    let Some(hop) = find_hop(&cx.ip.dst, Class::ROUTED).filter(|hop| len <= hop.len_max) else {
        return Ok(());
    };
    note_decision(skb, cx, Metric::PodToLink);
    deliver::to_cached_hop(skb, cx, &hop.macs, hop.ifindex)
}

/// As [`find`], and stores the next hop. The packet itself still goes through the neighbor table,
/// which keeps the kernel probing the neighbor.
#[global]
fn find_and_cache(skb: Skb, cx: &mut Context) -> bool {
    let len = skb.packet_len(&cx.ip);
    if !has_uniform_routes() {
        return find_as_linux(skb, cx, len);
    }

    prepare_as_linux(cx, skb.ifindex(), len);
    cx.route.find_with_neighbor(skb, &cx.ip.dst, 0);
    let ifindex = cx.route.fib.ifindex;
    if is_uplink(ifindex)
        && !is_secondary(ifindex)
        && let Some(macs) = cx.route.macs()
        && let Some(hop) = store_hop(&cx.ip.dst, Class::ROUTED)
    {
        hop.macs = macs;
        hop.ifindex = ifindex;
        hop.len_max = len;
    }
    cx.route.is_found()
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
    let len = if cx.is_rewritten || !cx.ip.dont_fragment {
        ANY_LEN
    } else {
        skb.packet_len(&cx.ip)
    };
    if find_as_linux(skb, cx, len) {
        cx.route.fib.ifindex == ifindex
    } else {
        // Skep's own route into the tunnel has an encapsulation, which fails the lookup.
        cx.route.is_encapsulated()
    }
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
    let len = if cx.ip.dont_fragment {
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

/// Whether the host stack would send a packet back to where it came from, or to a default router.
#[global]
pub fn leads_back(packet: impl AnyPacket, cx: &mut Context) -> bool {
    let ifindex = packet.ifindex();
    cx.route
        .prepare_lookup(ifindex, &cx.ip.src, &cx.ip.dst, ANY_LEN);
    cx.route.find(packet, &cx.ip.dst, 0)
        && (cx.route.fib.ifindex == ifindex
            || !(is_secondary(ifindex) || has_own_route(packet, cx)))
}

/// Whether a route or a rule treats the packet otherwise than a default route of the main table.
#[global]
fn has_own_route(packet: impl AnyPacket, cx: &mut Context) -> bool {
    if !find_as_linux(packet, cx, ANY_LEN) {
        // The kernel reports some rules that reject as a missing route.
        return !cx.route.is_local()
            || cx
                .route
                .prepare_lookup(packet.ifindex(), &cx.ip.src, &cx.ip.dst, ANY_LEN)
                .find(packet, &cx.ip.dst, BPF_FIB_LOOKUP_DIRECT);
    }
    let ifindex = cx.route.fib.ifindex;
    // Only a default route leads to these reserved addresses (RFC 1112, RFC 4291).
    let reserved = if cx.ip.v4 {
        Ip::from_v4(Ip4([240, 255, 0, 1]))
    } else {
        Ip::from_words([0x40, 0, 0, 1])
    };
    let gateway = cx.route.next_hop();
    // Of several next hops, this finds the one on the interface.
    let flags = BPF_FIB_LOOKUP_DIRECT | BPF_FIB_LOOKUP_OUTPUT;
    !(cx.route
        .prepare_lookup(ifindex, &cx.ip.src, &reserved, ANY_LEN)
        .find(packet, &reserved, flags)
        && cx.route.fib.ifindex == ifindex
        && cx.route.next_hop() == gateway)
}

/// Looks up the route of a reply as for a socket that is bound to its address and interface.
#[global]
fn find_by_interface(packet: impl AnyPacket, cx: &mut Context, len: u16) -> bool {
    let ip = &cx.ip;
    let route = &mut cx.route;
    let ifindex = cx.conn.entry.ifindex;
    // For IPv6, the flag ignores rules by source address. Without it, the lookup still prefers the
    // interface among routes of one metric.
    if !route.prepare_lookup(ifindex, &ip.src, &ip.dst, len).find(
        packet,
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
        route.fib.ifindex = ifindex;
        route.fib.__bindgen_anon_4.ipv6_dst = cx.interface.gateway_v6.words();
    }
    true
}

/// Sends a pod's packet to the node that has its egress address, if that is another one.
#[global]
fn route_to_gateway(skb: Skb, cx: &mut Context) -> Step {
    if !find_egress(&cx.ip.src, &mut cx.egress) || cx.egress.via.is_none() {
        return Ok(());
    }
    copy(&mut cx.via, &cx.egress.via);
    send_via(skb, cx)?;
    // Through this node, the packet would leave with another address.
    Err(Metric::DropNoGateway.into())
}

/// Sends a packet of a connection with direct server return to the node of its backend.
#[global]
pub fn route_to_dsr_backend(skb: Skb, cx: &mut Context) -> Step {
    classify::destination(cx, Destination::Translated);
    if let mtu @ 1.. = exceeded_tunnel_mtu(skb, cx) {
        cx.route.exceed(mtu);
        return Err(Stop::UNROUTED);
    }
    copy(&mut cx.via, &cx.conn.entry.to.dst);
    route_unchanged(skb, cx)
}

/// Sends the packet to the node of the backend `cx.via`, for direct server return. That node
/// chooses the same backend, by the Maglev table.
#[global]
pub fn route_unchanged(mut skb: Skb, cx: &mut Context) -> Step {
    // Many routers send errors with the TTL that marks other packets, so errors keep theirs.
    let is_error = cx.flow.transport == Transport::Error;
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

/// Sends the packet to the node that has `cx.via`, whatever its destination is.
#[inline(always)]
fn send_via(skb: Skb, cx: &mut Context) -> Step {
    if !find_via(skb, cx) {
        return Ok(());
    }
    if !cx.remote.contains(RemoteFlags::TUNNEL) {
        deliver::to_next_hop(skb, cx, true)
    } else {
        // Direct server return still sets the TTL.
        tunnel(skb, cx, false)
    }
}

/// Sends the packet through the tunnel, if it fits. See [`deliver::to_tunnel`].
#[inline(always)]
fn tunnel(skb: Skb, cx: &mut Context, is_final: bool) -> Step {
    if let mtu @ 1.. = exceeded_tunnel_mtu(skb, cx) {
        cx.route.exceed(mtu);
        return Ok(());
    }
    note_decision(skb, cx, Metric::PodToTunnel);
    deliver::to_tunnel(skb, cx, is_final)
}

/// The tunnel's MTU if the packet goes through the tunnel and exceeds it; otherwise 0. A packet
/// without DF fits if the kernel can fragment the outer packet, which must be IPv4, or if
/// `overlay_egress` can fragment the packet itself.
#[inline(always)]
fn exceeded_tunnel_mtu(skb: Skb, cx: &Context) -> u16 {
    let fits = !cx.remote.contains(RemoteFlags::TUNNEL)
        || (!cx.ip.dont_fragment && (cx.node.is_v4() || is_splittable(skb)));
    if fits {
        0
    } else {
        skb.exceeded_mtu(cx.overlay)
    }
}
