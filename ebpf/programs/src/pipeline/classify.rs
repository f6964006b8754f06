//! Stage 2: finds the pods at both ends, and validates the source address. Policies identify peers
//! by that address.

pub mod chained;

use skep_abi::{
    ConfigFlags, KernelLayout, Metric, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
    Remote, RemoteFlags,
};
use skep_global::global;
use skep_logic::{Malformed, Packet as _, Part, Transport, copy};

use crate::context::{Context, Destination};
use crate::kernel::memory::{address_of, checksum_offsets, is_readable};
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, mark};
use crate::kernel::tunnel::{tunnel_peer, tunnel_port};
use crate::maps::{KERNEL_LAYOUT, config};
use crate::slow_path::fragment::is_release;
use crate::step::{Step, drop_if};
use crate::table::address::{
    clear_endpoint, find_egress, find_endpoint, is_pod_ip, remote, remote_flags,
};
use crate::table::hop::{self, Stamp};

/// A packet from a pod must have that pod's addresses.
#[inline(always)]
pub fn from_pod(skb: Skb, cx: &mut Context) -> Step {
    drop_if(cx.ip.dst.is_multicast(), Metric::DropNotUnicast)?;
    // A redirect keeps the tag, so the pod would choose the VLAN on the external interface.
    drop_if(skb.is_vlan_tagged(), Metric::DropMalformed)?;
    find_endpoint(&cx.ip.src, &mut cx.src);
    let [start, end] = skb.words(6).ok_or(Malformed)?;
    let own = cx.src.macs();
    let has_own_mac = start == own[0] && end as u16 == own[1] as u16;
    drop_if(
        cx.src.ifindex != skb.ifindex() || !has_own_mac,
        Metric::DropSpoofed,
    )?;
    guard_headers(skb, cx)?;
    destination(cx, Destination::Current);
    Ok(())
}

/// Drops a pod's packet whose headers say something else than the next hosts would read.
#[inline(always)]
fn guard_headers(skb: Skb, cx: &mut Context) -> Step {
    // A pod is no router, so its errors are only about packets that it has received itself.
    drop_if(
        cx.flow.transport == Transport::Error && cx.flow.tuple.src != cx.ip.src,
        Metric::DropMalformed,
    )?;
    if !skb.has_inet_socket() {
        guard_checksum_offload(skb, cx)?;
    }
    Ok(())
}

/// Drops a packet whose offloaded checksum would change the checked headers (ADR 391).
/// Sandboxes and virtual machines send such packets too, so the usual places are allowed.
#[global]
fn guard_checksum_offload(skb: Skb, cx: &mut Context) -> Step {
    if !skb.offloads_checksum()? {
        return Ok(());
    }
    // The offset of the protocol's own checksum. A tunnel may offload that of its inner packet.
    let first = match cx.ip.proto {
        _ if cx.ip.part == Part::Later => 0,
        PROTO_TCP => 16,
        PROTO_UDP => 6,
        PROTO_SCTP => 8,
        // The identifier and the quoted packet follow its checksum, which no stack offloads.
        PROTO_ICMP | PROTO_ICMPV6 => return Err(Metric::DropMalformed.into()),
        _ => 0,
    };

    let is_known = |layout: &&KernelLayout| layout.skb_csum_start != 0 && is_readable();
    let Some(layout) = KERNEL_LAYOUT.get(0).filter(is_known) else {
        // The kernel is in lockdown. Some of its own packets have no socket, and must pass.
        return drop_if(skb.has_link_layer_socket(), Metric::DropMalformed);
    };
    let (start, field) = checksum_offsets(address_of(skb.raw(), &mut cx.kernel_address), layout);
    // Some NICs derive the field from the start, and segment by the header there.
    let l4 = cx.ip.l4 as u64;
    let is_misplaced = start < l4 || (start > l4 && cx.ip.proto == PROTO_TCP);
    drop_if(is_misplaced || field < l4 + first, Metric::DropMalformed)
}

/// A packet on an external interface must not have a pod's address. With encryption, nodes too
/// reach pods only through the tunnel.
#[inline(always)]
pub fn from_interface(cx: &mut Context, ifindex: u32) -> Step {
    cx.return_ifindex = ifindex;
    // The other CNI delivers to its pods, and knows where their addresses may come from.
    if cx.is_on(ConfigFlags::CHAINED) {
        clear_endpoint(&mut cx.dst);
        return Ok(());
    }
    find_endpoint(&cx.ip.dst, &mut cx.dst);

    let nodes = RemoteFlags::NODE.when(cx.is_on(ConfigFlags::ENCRYPTED) && cx.is_to_pod());
    drop_if(is_spoofed(cx, nodes), Metric::DropPodSource)
}

/// Whether a packet at `cx.return_ifindex` has an address of the node's pod CIDRs or, in tunnel
/// mode, of any.
#[inline(always)]
pub fn has_pod_source(cx: &mut Context) -> bool {
    !cx.is_on(ConfigFlags::CHAINED) && is_spoofed(cx, RemoteFlags::empty())
}

/// In tunnel mode, sources with one of the flags in `others` count too.
#[inline(always)]
fn is_spoofed(cx: &mut Context, others: RemoteFlags) -> bool {
    // With native routing, the pods of other nodes arrive here with their own addresses.
    if cx.overlay == 0 || cx.is_on(ConfigFlags::MIXED_ROUTING) {
        return has_local_pod_source(cx);
    }
    // `skep net explain` cannot make outer headers, so it runs this for the tunnel too.
    cx.return_ifindex != cx.overlay
        && remote_flags(&cx.ip.src).intersects(RemoteFlags::PODS | others)
}

/// A node learns its CIDRs from the API, so pods may be attached before.
#[global]
fn has_local_pod_source(cx: &mut Context) -> bool {
    let is_in_cidr = config().and_then(|config| config.is_in_pod_cidr(&cx.ip.src, cx.ip.v4));
    is_in_cidr.unwrap_or_else(|| find_endpoint(&cx.ip.src, &mut cx.src))
}

/// A node may send a packet through the tunnel if it has the source address, or if that is outside
/// the cluster, as with direct server return and replies to egress addresses.
#[inline(always)]
pub fn from_tunnel(skb: Skb, cx: &mut Context, is_ip: bool) -> Step {
    // A clone has lost the outer headers. They were checked before it was made.
    if !is_release(skb) {
        if skb.mark() == mark::DECRYPTED {
            skb.set_mark(0);
        } else {
            drop_if(cx.is_on(ConfigFlags::ENCRYPTED), Metric::DropUnencrypted)?;
        }
        // Other protocols have no use in the tunnel, and no source address to check.
        drop_if(!is_ip, Metric::DropTunnelSource)?;
        let vni = tunnel_peer(skb, &mut cx.tunnel_source);
        drop_if(vni != config().ok_or(Malformed)?.vni, Metric::DropTunnelId)?;
        guard_tunnel_source(cx)?;
    }

    cx.return_ifindex = skb.ifindex();
    find_endpoint(&cx.ip.dst, &mut cx.dst);
    // MAC addresses have no meaning inside the tunnel.
    Ok(skb.accept_any_mac()?)
}

/// Drops a packet that the node `cx.tunnel_source` may not send through the tunnel.
#[inline(always)]
pub fn guard_tunnel_source(cx: &Context) -> Step {
    drop_if(!may_tunnel(cx), Metric::DropTunnelSource)
}

#[global]
fn may_tunnel(cx: &Context) -> bool {
    let has_node = |prefix: &&Remote| {
        prefix
            .flags
            .intersects(RemoteFlags::PODS | RemoteFlags::NODE)
    };
    match remote(&cx.ip.src).filter(has_node) {
        Some(source) if source.node == cx.tunnel_source => true,
        // The node may have sent the outer packet from another of its addresses.
        source => remote(&cx.tunnel_source).is_some_and(|node| {
            node.flags.contains(RemoteFlags::NODE)
                && source.is_none_or(|source| source.id == node.id)
        }),
    }
}

/// Finds the local pod or the cluster prefix of the packet's destination, or of the one that its
/// connection translates it to.
#[global]
pub fn destination(cx: &mut Context, which: Destination) {
    let addr = match which {
        Destination::Current => &cx.ip.dst,
        Destination::Translated => &cx.conn.entry.to.dst,
    };

    let Some(cached) = hop::Destination::row(addr) else {
        return;
    };
    let stamp = Stamp::now();
    // To a packet from outside, a chained pod is a backend behind the host stack.
    let has_no_pods = cx.is_on(ConfigFlags::CHAINED) && !cx.is_from_pod();
    if has_no_pods || cached.is_current(addr, stamp) {
        clear_endpoint(&mut cx.dst);
    } else if find_endpoint(addr, &mut cx.dst) {
        cx.remote = RemoteFlags::IN_CLUSTER | RemoteFlags::PODS;
        return;
    } else if cx.overlay != 0 || cx.is_from_pod() {
        cached.look_up(addr, stamp);
    }

    // With native routing, only the packets of pods are routed by their prefix.
    cx.remote = match (cx.overlay, cx.is_from_pod()) {
        (0, false) => RemoteFlags::empty(),
        (0, true) => cached.flags.difference(RemoteFlags::TUNNEL),
        _ => cached.flags,
    };
    if !cx.remote.is_empty() {
        copy(&mut cx.node, &cached.node);
    }
}

/// Whether it is a datagram to the port of the node's tunnel, on any host.
#[inline(always)]
pub fn has_tunnel_port(cx: &Context) -> bool {
    cx.overlay != 0 && cx.ip.proto == PROTO_UDP && cx.flow.tuple.dst_port == tunnel_port()
}

/// Drops a forwarded packet that would arrive at a tunnel device. With the node's source address,
/// the receiver would trust its content.
#[inline(always)]
pub fn guard_tunnel(cx: &Context) -> Step {
    drop_if(
        has_tunnel_port(cx) && !cx.remote.has_pods(),
        Metric::DropTunnelPort,
    )
}

/// Drops a packet on its way out of an external interface that should have been encrypted. Until
/// the node knows the pod CIDRs, that is true of all that its pods send (ADR 324).
#[inline(always)]
pub fn guard_encryption(cx: &Context) -> Step {
    if !cx.is_on(ConfigFlags::ENCRYPTED) {
        return Ok(());
    }
    let to = remote_flags(&cx.ip.dst);
    let is_exposed = if cx.is_from_pod() {
        to.contains(RemoteFlags::NODE) || !is_pod_ip(&cx.ip.src)
    } else {
        has_tunnel_port(cx)
    };
    drop_if(
        to.contains(RemoteFlags::PODS) || is_exposed,
        Metric::DropUnencrypted,
    )
}

/// Checks a packet from another host that the host stack may forward.
#[global]
pub fn guard_transit(cx: &mut Context) -> Step {
    // The stack would send a packet to an egress address back to the router. Neighbors ask by
    // ICMPv6.
    if find_egress(&cx.ip.dst, &mut cx.egress) && cx.egress.addr == cx.ip.dst {
        return drop_if(cx.ip.proto != PROTO_ICMPV6, Metric::DropNoRoute);
    }
    // A pod's packet that leaves through a node other than its gateway would keep its address.
    let leaves = cx.is_on(ConfigFlags::MASQUERADE)
        && is_pod_ip(&cx.ip.src)
        && remote_flags(&cx.ip.dst).is_empty();
    drop_if(
        leaves && !find_egress(&cx.ip.src, &mut cx.egress),
        Metric::DropNoGateway,
    )
}
