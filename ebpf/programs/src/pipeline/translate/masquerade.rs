//! Masquerading of pods' packets that leave the cluster, and the flows that it must not disturb
//! (ADR 222).

use skep_abi::{
    ConfigFlags, CtCache, CtEntryFlags, CtKind, CtState, CtVerdict, Metric, PROTO_TCP, PROTO_UDP,
};
use skep_global::global;
use skep_logic::{
    Client, Decision, TCP_RST, TCP_SYN, Tables as _, Transport, copy, copy_reversed, is_tentative,
};

use super::rewrite::rewrite_packet;
use crate::context::{Context, Destination, PortPolicy};
use crate::kernel::now;
use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::Skb;
use crate::kernel::socket::{has_listener, is_connected};
use crate::maps::config;
use crate::nexthop::find_source;
use crate::observe::event::note_decision;
use crate::pipeline::track::{self, Evict, Opener};
use crate::step::{Step, drop_if};
use crate::table::address::{
    find_egress, find_interface, is_host_local, is_secondary, remote_flags,
};
use crate::table::conntrack::{find_connection, generation, may_be_tracked};
use crate::table::inherited::is_inherited;
use crate::table::service::Services;

/// Whether a packet's source address can be trusted.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SourceTrust {
    Verified,
    MayBeForged,
}

/// Gives a pod's packet the source address of its route. With `has_egress`, it gets the address in
/// `cx.egress`.
#[global]
pub fn masquerade(skb: Skb, cx: &mut Context, has_egress: bool) -> Step {
    if !has_egress && !cx.is_on(ConfigFlags::MASQUERADE) {
        return Ok(());
    }
    // On a bridge such as Docker's, netfilter sees replies first, and could not undo its DNAT.
    if skb.was_for_host() && is_secondary(skb.ifindex()) {
        return Ok(());
    }

    // None of these packets may leave with the pod's address.
    let transport = cx.flow.transport;
    let is_malformed = transport == Transport::Truncated || cx.flow.tuple.src != cx.ip.src;
    let is_unsupported = transport == Transport::Portless && !cx.flow.is_generic();
    drop_if(
        has_egress && cx.egress.addr.is_none(),
        Metric::DropNoGateway,
    )?;
    drop_if(is_malformed, Metric::DropMalformed)?;
    drop_if(transport == Transport::Fragment, Metric::DropFragment)?;
    drop_if(is_unsupported, Metric::DropNatProtocol)?;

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
            track::prepare(cx, CtKind::PLAIN, opener);
            let _ = track::add_as_is(cx);
        }
        if opener != Opener::Source || !prepare_masquerade(skb, cx, out) {
            return Ok(());
        }
        track::add(skb, cx, PortPolicy::HOST)?;
        // Another CPU may have added a connection of another kind.
        drop_if(!cx.conn.is(CtKind::MASQUERADE), Metric::DropNatPorts)?;
    }
    note_decision(skb, cx, Metric::MasqueradeForward);
    rewrite_packet(skb, cx)
}

/// Whether the connection has last left through this interface, and the node still has its address.
#[inline(always)]
pub fn is_unchanged(cx: &Context, out: u32) -> bool {
    cx.conn.with_row(|row| row.cache.out_ifindex()) == out && is_host_local(&cx.conn.entry.to.src)
}

/// Whether the packet's connection is masqueraded, and can stay as it is. As in netfilter, a new
/// address or route changes nothing, unless the route leads through another interface. `out` is the
/// packet's interface, or 0 with an egress address.
#[global]
fn is_current(packet: impl AnyPacket, cx: &mut Context, out: u32) -> bool {
    if !cx.conn.is(CtKind::MASQUERADE) || (cx.flow.opens && port_conflicts_with_host(packet, cx)) {
        return false;
    }
    if out != 0 && is_unchanged(cx, out) {
        return true;
    }

    // Two interfaces may have the same address.
    let is_on_interface = find_interface(out, &mut cx.interface)
        && cx.conn.entry.to.src == cx.interface.addr(cx.ip.v4);
    let is_same = is_on_interface
        || (find_snat_addr(packet, cx, out) && cx.conn.entry.to.src == cx.snat_addr);
    if is_same {
        cx.conn
            .with_row(|row| row.cache = CtCache::of_out_ifindex(out));
    }
    is_same
}

/// Sets `cx.snat_addr`. Returns `false` if the node has no address for the packet.
#[inline(always)]
fn find_snat_addr(packet: impl AnyPacket, cx: &mut Context, out: u32) -> bool {
    if out == 0 {
        copy(&mut cx.snat_addr, &cx.egress.addr);
        return true;
    }
    find_source(packet, cx, Destination::Current, out)
}

/// The new connection replaces one that has only the policies' verdict, or is no longer current.
/// Returns `false` if the node has no address for it.
#[global]
fn prepare_masquerade(packet: impl AnyPacket, cx: &mut Context, out: u32) -> bool {
    if !find_snat_addr(packet, cx, out) {
        return false;
    }

    cx.generation = generation();
    let mut verdict = CtVerdict::empty();
    if !cx.conn.is(CtKind::NONE) {
        verdict = cx.conn.verdict(cx.generation);
        cx.conn.release();
    }
    track::prepare(cx, CtKind::MASQUERADE, Opener::Source);
    cx.new.verdict = verdict;
    cx.new.cache = CtCache::of_out_ifindex(out);

    // A Service's backend may be outside the cluster.
    let is_chained = may_be_tracked(&cx.flow.tuple)
        && track::has_clash(cx, Destination::Current, Evict::Nothing)
        && cx.clash.is_translated();
    cx.conn.entry.flags = CtEntryFlags::SNAT | CtEntryFlags::CHAINED.when(is_chained);
    copy(&mut cx.conn.entry.to.src, &cx.snat_addr);
    true
}

/// A TCP connection that has lost its entry is picked up. With its former port it goes on;
/// otherwise its server resets it.
#[global]
fn find_pod_opener(packet: impl AnyPacket, cx: &mut Context) -> Opener {
    let is_open = cx.ip.proto == PROTO_TCP
        && cx.flow.is_midstream()
        && cx.flow.tcp_flags & (TCP_SYN | TCP_RST) == 0;
    if cx.flow.opens || cx.flow.is_generic() || (is_open && cx.conn.is(CtKind::MASQUERADE)) {
        return Opener::Source;
    }

    copy_reversed(&mut cx.socket_tuple, &cx.flow.tuple);
    if !is_open || cx.src.netns == 0 || !is_connected(packet, cx.src.netns, &cx.socket_tuple) {
        return Opener::Unknown;
    }
    if has_listener(packet, cx.src.netns, &mut cx.socket_tuple) {
        Opener::Destination
    } else {
        Opener::Source
    }
}

/// Finds the connection of a reply that the host stack has forwarded after its translation.
#[global]
pub fn track_reply(cx: &mut Context) {
    copy_reversed(&mut cx.reply_tuple, &cx.flow.tuple);
    let has_tuple = !matches!(
        cx.flow.transport,
        Transport::Fragment | Transport::Truncated
    );
    if has_tuple
        && find_connection(&cx.reply_tuple, &mut cx.conn, cx.now)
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
pub fn release_port_to_host(packet: impl AnyPacket, cx: &mut Context) {
    if cx.flow.opens
        && cx.conn.is(CtKind::MASQUERADE)
        && cx.conn.is_reply()
        && port_conflicts_with_host(packet, cx)
    {
        cx.conn.release();
    }
}

/// Whether a frontend or a server of the host has appeared at a port that the pod has chosen.
/// Otherwise a pod could take a server's clients by using its port first. UDP sockets at ephemeral
/// ports do not count: they come and go, and are remapped when they send to the same peer.
#[global]
pub fn port_conflicts_with_host(packet: impl AnyPacket, cx: &mut Context) -> bool {
    let Some(config) = config() else {
        return false;
    };
    let tuple = &cx.flow.tuple;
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
    // A port that was chosen at random is of no use to a pod.
    if !may_yield || tuple.ports() != cx.conn.entry.to.ports() {
        return false;
    }

    if cx.conn.is_reply() {
        cx.socket_tuple.set(tuple);
    } else {
        copy_reversed(&mut cx.socket_tuple, &cx.conn.entry.to);
    }
    if !track::is_used_by_host(packet, &cx.socket_tuple, &mut cx.other_query) {
        return false;
    }

    // A socket whose own flow was remapped does not need the port.
    copy_reversed(&mut cx.reply_tuple, &cx.socket_tuple);
    !find_connection(&cx.reply_tuple, &mut cx.clash, cx.now)
}

/// Tracks a flow that a host outside opens to a pod's address, so that replies keep that address.
#[inline(always)]
pub fn track_inbound_flow(skb: Skb, cx: &mut Context) -> Step {
    let is_new =
        (cx.flow.opens || cx.flow.is_generic()) && cx.conn.is(CtKind::NONE) && !cx.is_rewritten;
    let masquerades = cx.is_on(ConfigFlags::MASQUERADE | ConfigFlags::EGRESS);
    if !is_new || !masquerades || !remote_flags(&cx.ip.src).is_empty() {
        return Ok(());
    }

    // The pod may have a masqueraded flow with the same ports.
    if !vacate_tuple(cx) && cx.clash.is(CtKind::MASQUERADE) && cx.flow.opens {
        add_remapped(skb, cx)?;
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
    let is_full = add_plain(cx, SourceTrust::MayBeForged) == Err(Metric::DropTableFull.into());
    drop_if(is_full && is_needed, Metric::DropTableFull)
}

/// Tracks a flow of the host whose socket the programs cannot find, so that no pod gets its tuple.
/// If the protocol has no ports, a pod that has the tuple loses it.
#[inline(always)]
pub fn track_host_flow(cx: &mut Context, trust: SourceTrust) {
    if cx.is_on(ConfigFlags::MASQUERADE) && cx.conn.is(CtKind::NONE) && vacate_tuple(cx) {
        // Without an entry, the next packet tries again.
        let _ = add_plain(cx, trust);
    }
}

/// Tracks a new flow that leaves from one of the node's node ports, so that its replies are not
/// taken for a client's packets. Another CNI's masquerading may choose any port.
#[inline(always)]
pub fn track_flow_from_node_port(cx: &mut Context) {
    if would_balance_replies(cx) && vacate_tuple(cx) {
        // Without an entry, the next packet tries again.
        let _ = add_plain(cx, SourceTrust::Verified);
    }
}

#[global]
fn would_balance_replies(cx: &mut Context) -> bool {
    // The packet may be the reply of a flow that kube-proxy translates.
    let is_serving = !cx.is_on(ConfigFlags::DRAINING | ConfigFlags::JOINING);
    copy_reversed(&mut cx.socket_tuple, &cx.flow.tuple);
    cx.other_query.client = Client::External;
    is_serving
        && Services.lookup(&cx.socket_tuple, &mut cx.other_query) != Decision::Pass
        && !is_inherited(&cx.socket_tuple)
}

/// Whether no connection has the replies to the packet. Otherwise it is in `cx.clash`.
#[inline(always)]
fn vacate_tuple(cx: &mut Context) -> bool {
    cx.now = now();
    let clashes = track::has_clash(cx, Destination::Current, Evict::Nothing);
    if clashes && cx.flow.is_generic() && cx.is_from_host {
        cx.clash.release();
    }
    cx.clash.is(CtKind::NONE)
}

#[global]
fn add_remapped(packet: impl AnyPacket, cx: &mut Context) -> Step {
    track::prepare(cx, CtKind::REMAPPED, Opener::Source);
    track::add(packet, cx, PortPolicy::EXTERNAL)
}

#[global]
fn add_plain(cx: &mut Context, trust: SourceTrust) -> Step {
    track::prepare(cx, CtKind::PLAIN, Opener::Source);
    // Packets with forged addresses must not leave entries that cannot be evicted.
    if trust == SourceTrust::MayBeForged && cx.flow.is_generic() {
        cx.new.status.state = CtState::UNREPLIED;
    }
    track::add_as_is(cx)
}
