//! Masquerading of pods' packets that leave the cluster, and the flows that it must spare
//! (ADR 222).

use skep_abi::{
    ConfigFlags, CtCache, CtEntryFlags, CtKind, CtState, CtVerdict, Metric, PROTO_TCP, PROTO_UDP,
};
use skep_global::global;
use skep_logic::{TCP_RST, TCP_SYN, Transport, is_tentative};

use super::rewrite::rewrite_packet;
use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::kernel::socket::{has_listener, is_connected};
use crate::maps::config;
use crate::observe::event::note_decision;
use crate::pipeline::track::{self, Opener};
use crate::pipeline::{deliver, route};
use crate::step::{Step, drop_if};
use crate::table::address::{find_egress, find_interface, is_of_stack, is_secondary, remote_flags};
use crate::table::conntrack::{find_connection, generation, may_be_tracked, now};

/// Gives a pod's packet the source address of its route. With `has_egress`, it gets the address in
/// `cx.egress`.
#[global]
pub fn masquerade(skb: Skb, cx: &mut Context, has_egress: bool) -> Step {
    // On a bridge such as Docker's, netfilter sees replies first, and could not undo its DNAT.
    if (!has_egress && !cx.is_on(ConfigFlags::MASQUERADE))
        || (skb.was_for_host() && is_secondary(skb.ifindex()))
    {
        return Ok(());
    }
    drop_if(
        has_egress && cx.egress.addr.is_none(),
        Metric::DropNoGateway,
    )?;
    drop_if(
        cx.flow.transport == Transport::Truncated || cx.flow.tuple.src != cx.ip.src,
        Metric::DropMalformed,
    )?;
    drop_if(
        cx.flow.transport == Transport::Fragment,
        Metric::DropFragment,
    )?;
    drop_if(
        cx.flow.transport == Transport::Portless && !cx.flow.is_generic(),
        Metric::DropNatProtocol,
    )?;
    track::track_packet(cx);
    // The packet answers a client that has used the pod's own address.
    if cx.conn.is_reply() {
        return Ok(());
    }
    let out = if has_egress { 0 } else { skb.ifindex() };
    if !is_current(skb, cx, out) {
        let opener = find_pod_opener(skb, cx);
        if opener == Opener::Destination && cx.conn.is(CtKind::NONE) {
            // The pod may close its listener before its connections.
            track::prepare(skb, cx, CtKind::PLAIN.0, true);
            let _ = track::add_as_is(cx);
        }
        if opener != Opener::Source || !prepare_masquerade(skb, cx, out) {
            return Ok(());
        }
        track::add(skb, cx)?;
        drop_if(!cx.conn.is(CtKind::MASQUERADE), Metric::DropNatPorts)?;
    }
    note_decision(skb, cx, Metric::MasqueradeForward);
    rewrite_packet(skb, cx)
}

/// Sends a pod's packet of a masqueraded connection past `host_egress`, which would look everything
/// up again. Anything unusual is left to that program.
#[global]
pub fn masquerade_known(skb: Skb, cx: &mut Context) -> Step {
    let is_usual = cx.flow.transport == Transport::Ports
        && cx.remote.is_empty()
        && !cx.conn.is_reply()
        && cx.ip.hops() > 1
        && !cx.is_on(ConfigFlags::EGRESS | ConfigFlags::ENCRYPTED)
        && route::find(skb, cx)
        && !is_secondary(cx.route.fib.ifindex)
        && is_unchanged(cx, cx.route.fib.ifindex)
        && !(cx.flow.opens && is_contested(skb, cx));
    if !is_usual {
        return Ok(());
    }
    note_decision(skb, cx, Metric::PodToLink);
    note_decision(skb, cx, Metric::MasqueradeForward);
    rewrite_packet(skb, cx)?;
    deliver::to_next_hop(skb, cx, true)
}

/// Whether the connection has last left through this interface, and the node still has its address.
#[inline(always)]
fn is_unchanged(cx: &Context, out: u32) -> bool {
    cx.conn.with_row(|row| row.cache.out_ifindex()) == out && is_of_stack(&cx.conn.entry.to.src)
}

/// Whether the packet's connection is masqueraded, and can stay as it is. As in netfilter, a new
/// address or route changes nothing, unless the route leads through another interface. `out` is the
/// packet's interface, or 0 with an egress address.
#[global]
fn is_current(skb: Skb, cx: &mut Context, out: u32) -> bool {
    if !cx.conn.is(CtKind::MASQUERADE) || (cx.flow.opens && is_contested(skb, cx)) {
        return false;
    }
    if out != 0 && is_unchanged(cx, out) {
        return true;
    }
    let is_same = (find_interface(out, &mut cx.interface)
        && cx.conn.entry.to.src == cx.interface.addr(cx.ip.v4))
        || ((out == 0 || route::find_source(skb, cx, out))
            && cx.conn.entry.to.src == cx.egress.addr);
    if is_same {
        cx.conn
            .with_row(|row| row.cache = CtCache::of_out_ifindex(out));
    }
    is_same
}

/// The new connection replaces one that has only the policies' verdict, or is no longer current.
/// `false` if the node has no address for it.
#[global]
fn prepare_masquerade(skb: Skb, cx: &mut Context, out: u32) -> bool {
    cx.conn.entry.to.set(&cx.flow.tuple);
    if out != 0 && !route::find_source(skb, cx, out) {
        return false;
    }
    cx.generation = generation();
    let mut verdict = CtVerdict::empty();
    if !cx.conn.is(CtKind::NONE) {
        verdict = cx.conn.verdict(cx.generation);
        cx.conn.release();
    }
    track::prepare(skb, cx, CtKind::MASQUERADE.0, false);
    // A Service's backend may be outside the cluster.
    let is_chained = may_be_tracked(&cx.flow.tuple)
        && track::has_clash(cx, false, false)
        && cx.clash.is_translated();
    cx.conn.entry.flags = CtEntryFlags::SNAT | CtEntryFlags::CHAINED.when(is_chained);
    cx.conn.entry.to.src = cx.egress.addr;
    cx.new.verdict = verdict;
    cx.new.cache = CtCache::of_out_ifindex(out);
    true
}

/// A TCP connection that has lost its entry is picked up. With its former port it goes on;
/// otherwise its server resets it.
#[global]
fn find_pod_opener(skb: Skb, cx: &mut Context) -> Opener {
    let is_open = cx.ip.proto == PROTO_TCP
        && cx.flow.is_midstream()
        && cx.flow.tcp_flags & (TCP_SYN | TCP_RST) == 0;
    if cx.flow.opens || cx.flow.is_generic() || (is_open && cx.conn.is(CtKind::MASQUERADE)) {
        return Opener::Source;
    }
    cx.key = cx.flow.tuple.reversed();
    if !is_open || cx.src.netns == 0 || !is_connected(skb, cx.src.netns, &cx.key) {
        return Opener::Unknown;
    }
    if has_listener(skb, cx.src.netns, &mut cx.key) {
        Opener::Destination
    } else {
        Opener::Source
    }
}

/// Finds the connection of a reply that the host stack has forwarded after its translation.
#[global]
pub fn track_reply(cx: &mut Context) {
    cx.key = cx.flow.tuple.reversed();
    let has_tuple = !matches!(
        cx.flow.transport,
        Transport::Fragment | Transport::Truncated
    );
    if has_tuple
        && find_connection(&cx.key, &mut cx.conn, cx.now)
        && cx.conn.is(CtKind::MASQUERADE)
        && !cx.conn.is_reply()
    {
        cx.conn.entry.flags |= CtEntryFlags::REPLY;
    } else {
        cx.conn.clear();
    }
}

/// Leaves a packet from outside to the host, if its masqueraded connection has lost its port.
#[inline(always)]
pub fn yield_to_host(skb: Skb, cx: &mut Context) {
    if cx.flow.opens
        && cx.conn.is(CtKind::MASQUERADE)
        && cx.conn.is_reply()
        && is_contested(skb, cx)
    {
        cx.conn.release();
    }
}

/// Whether a frontend or a server of the host has appeared at a port that the pod has chosen.
/// Otherwise a pod could take a server's clients by using its port first. UDP sockets at ephemeral
/// ports do not count: they come and go, and are remapped when they send to the same peer.
#[global]
fn is_contested(skb: Skb, cx: &mut Context) -> bool {
    let (Some(config), tuple) = (config(), &cx.flow.tuple) else {
        return false;
    };
    let [first, last] = config.ephemeral_ports;
    let port = if cx.conn.is_reply() {
        tuple.dst_port
    } else {
        tuple.src_port
    };
    let may_yield = match tuple.proto {
        PROTO_UDP => !(first..=last).contains(&port.get().into()),
        _ => cx.conn.is_reply() && is_tentative(cx.conn.status.state),
    };
    if !may_yield || tuple.ports() != cx.conn.entry.to.ports() {
        return false;
    }
    cx.key = if cx.conn.is_reply() {
        *tuple
    } else {
        cx.conn.entry.to.reversed()
    };
    if !track::is_of_host(skb, &cx.key) {
        return false;
    }
    cx.new.original = cx.key.reversed();
    !find_connection(&cx.new.original, &mut cx.clash, cx.now)
}

/// Tracks a flow that a host outside opens to a pod's address, so that replies keep that address.
#[inline(always)]
pub fn spare_inbound(skb: Skb, cx: &mut Context) -> Step {
    let is_new =
        (cx.flow.opens || cx.flow.is_generic()) && cx.conn.is(CtKind::NONE) && !cx.is_rewritten;
    if !is_new
        || !cx.is_on(ConfigFlags::MASQUERADE | ConfigFlags::EGRESS)
        || !remote_flags(&cx.ip.src).is_empty()
    {
        return Ok(());
    }
    // The pod may have a masqueraded flow with the same ports.
    if !vacate_tuple(skb, cx) && cx.clash.is(CtKind::MASQUERADE) && cx.flow.opens {
        add_unmasqueraded(skb, cx, CtKind::REMAPPED.0)?;
        return rewrite_packet(skb, cx);
    }
    // The replies of other protocols can be told from requests.
    let is_needed = cx.ip.proto == PROTO_UDP || cx.flow.is_generic();
    // Policies track the flows that they allow. A datagram may also be a reply through a gateway.
    if cx.is_enforced()
        || (is_needed && find_egress(&cx.ip.dst, &mut cx.egress) && !cx.egress.via.is_none())
    {
        return Ok(());
    }
    drop_if(
        add_unmasqueraded(skb, cx, CtKind::PLAIN.0) == Err(Metric::DropTableFull.into())
            && is_needed,
        Metric::DropTableFull,
    )
}

/// Tracks a flow of the host whose socket the programs cannot find, so that no pod gets its tuple.
/// If the protocol has no ports, a pod that has the tuple loses it.
#[inline(always)]
pub fn spare_host(skb: Skb, cx: &mut Context) {
    if cx.is_on(ConfigFlags::MASQUERADE) && cx.conn.is(CtKind::NONE) && vacate_tuple(skb, cx) {
        // Without an entry, the next packet tries again.
        let _ = add_unmasqueraded(skb, cx, CtKind::PLAIN.0);
    }
}

/// Whether no connection has the replies to the packet. Otherwise it is in `cx.clash`.
#[global]
fn vacate_tuple(skb: Skb, cx: &mut Context) -> bool {
    cx.now = now();
    cx.conn.entry.to.set(&cx.flow.tuple);
    if track::has_clash(cx, false, false)
        && cx.flow.is_generic()
        && !cx.is_inbound()
        && skb.is_from_host()
    {
        cx.clash.release();
    }
    cx.clash.is(CtKind::NONE)
}

#[global]
fn add_unmasqueraded(skb: Skb, cx: &mut Context, kind: u8) -> Step {
    track::prepare(skb, cx, kind, false);
    // Packets with forged addresses must not leave entries that cannot be evicted.
    if cx.is_inbound() && cx.flow.is_generic() {
        cx.new.status.state = CtState::UNREPLIED;
    }
    track::add(skb, cx)
}
