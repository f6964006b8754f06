//! The tunnel without its device, for the usual packets of pods (ADR 388).
//!
//! A program only repeats what the kernel has just done. After a miss in the hop cache, a packet
//! takes the device with a note in its `tc_index`. If it then passes the host's routes, firewall
//! and IPsec policies unchanged, the program at the far end of that path stores a row.

use skep_abi::{Be16, Config, ConfigFlags, Ip, PROTO_TCP};
use skep_global::global;
use skep_logic::{
    ETH_LEN, Inner, Malformed, Packet as _, SourcePort, Transport, Tunnel, copy, ethertype,
    is_plain_outer, may_encapsulate, tunnel_len,
};

use crate::context::Context;
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::random;
use crate::kernel::skb::{Sample, Skb, mark, redirect};
use crate::kernel::tunnel::{pop_headers, push_headers, tunnel_port};
use crate::maps::config;
use crate::pipeline::{classify, parse};
use crate::step::{Step, Stop};
use crate::table::address::{find_endpoint, is_secondary};
use crate::table::hop::{Class, Sender, find_hop, has_uniform_routes, store_hop};

/// Bytes of the longest TCP frame that bypasses the receiving device. Longer ones are mostly parts
/// of a stream, which the device merges if the NIC has not.
const TCP_LEN_MAX: u32 = 1_200;

/// Whether packets may bypass the device.
#[inline(always)]
pub fn is_bypassed(cx: &Context) -> bool {
    cx.is_on(ConfigFlags::TUNNEL_BYPASS) && !cx.is_on(ConfigFlags::ENCRYPTED)
}

/// Adds the outer headers, and sends the packet to `cx.node`. `Ok` leaves it to the device.
#[global]
pub fn encapsulate(skb: Skb, cx: &mut Context) -> Step {
    let config = config().ok_or(Malformed)?;
    // Through the device too, the flow must keep its port and its queue, or it would be reordered.
    let source = SourcePort::of(skb.flow_hash(), config.ephemeral_ports);
    skb.set_flow_hash(source.hash);

    let v4 = cx.node.is_v4();
    if !may_encapsulate(&skb, &cx.ip, skb.len(), skb.gso_size() != 0, v4) {
        return Ok(());
    }
    let len = skb.packet_len(&cx.ip);
    let hop = find_hop(&cx.node, class_of(source.port)).filter(|hop| len <= hop.len_max);
    let Some(hop) = hop else {
        skb.set_sample(Sample::Sent, len.into());
        return Ok(());
    };

    // Routers may fragment the packets, and GRO merges only those with consecutive numbers.
    let id = hop.next_id;
    hop.next_id = id.wrapping_add(skb.gso_segs().max(1) as u16);
    write_headers(cx, source.port.to_ne(), id);
    // The kernel refuses a packet that the pod itself has put into a tunnel.
    if !push_headers(skb, &cx.outer_headers, v4)? {
        return Ok(());
    }

    skb.store(0, &hop.macs, false)?;
    if v4 != cx.ip.v4 {
        skb.store(ETH_LEN - 2, &ethertype(v4), false)?;
    }
    skb.set_mark(mark::DECIDED);
    redirect(hop.ifindex)
}

#[global]
fn write_headers(cx: &mut Context, src_port: u32, id: u16) {
    let Some(config) = config() else { return };
    let v4 = cx.node.is_v4();
    let tunnel = Tunnel {
        src: own_address(config, v4),
        dst: &cx.node,
        src_port: Be16::from_ne(src_port),
        dst_port: tunnel_port(),
        vni: config.vni,
    };
    if v4 {
        tunnel.write_v4(&cx.ip, id, &mut cx.outer_headers);
    } else {
        tunnel.write_v6(&cx.ip, &mut cx.outer_headers);
    }
}

/// Stores the next hop of a sample that the device has encapsulated, as it leaves the node.
#[global]
pub fn note_sent(skb: Skb, cx: &Context) {
    let (Some(segment_len), Some(config)) = (skb.take_sample(Sample::Sent), config()) else {
        return;
    };
    let port = SourcePort::of(skb.flow_hash(), config.ephemeral_ports).port;
    // Whatever netfilter has changed or marked, it must also do to the other packets.
    let is_unchanged = is_plain_outer(&cx.ip)
        && cx.ip.src == *own_address(config, cx.ip.v4)
        && cx.flow.tuple.src_port == port
        && skb.mark() == 0
        && skb.priority() == 0;
    if !is_unchanged || is_secondary(skb.ifindex()) {
        return;
    }

    // If the segments exceeded the route's MTU, this may be the last one, which alone has fit.
    let len = if skb.gso_size() == 0 {
        let overhead = tunnel_len(cx.ip.v4);
        skb.len().saturating_sub((ETH_LEN + overhead) as u32)
    } else {
        segment_len
    };
    if let Some(macs) = skb.words(0)
        && let Some(hop) = store_hop(&cx.ip.dst, class_of(port))
    {
        hop.macs = macs;
        hop.ifindex = skb.ifindex();
        hop.len_max = len as u16;
        hop.next_id = random() as u16;
    }
}

/// Removes the outer headers of a tunnel packet for a local pod, and classifies the inner one.
/// Returns `false` for any other packet, which is unchanged.
#[inline(always)]
pub fn decapsulate(skb: Skb, cx: &mut Context) -> Result<bool, Stop> {
    if !(classify::has_tunnel_port(cx) && is_bypassed(cx) && may_bypass_receiver(skb, cx)) {
        return Ok(false);
    }
    unwrap_packet(skb, cx).map(|()| true)
}

/// Whether a datagram to the tunnel's port may bypass the device. If not, it becomes a sample.
#[global]
fn may_bypass_receiver(skb: Skb, cx: &mut Context) -> bool {
    let (Some(config), Some(sender)) = (config(), Sender::row(&cx.ip.src)) else {
        return false;
    };
    // Another namespace may have set the field.
    skb.clear_sample();
    // With custom routing, rules for the inner packet may select by the device.
    let is_for_device = cx.flow.transport == Transport::Ports
        && cx.ip.dst == *own_address(config, cx.ip.v4)
        && skb.is_for_this_host()
        && !skb.is_vlan_tagged()
        && !cx.is_on(ConfigFlags::CUSTOM_ROUTING);
    if !is_for_device {
        return false;
    }
    if sender.is_accepted(&cx.ip.src, skb.ifindex())
        && skb.gso_size() == 0
        && read_inner(skb, cx)
        && has_usual_headers(skb, cx)
        && find_endpoint(&cx.inner_ip.dst, &mut cx.dst)
    {
        return true;
    }

    let number = sender.await_sample(&cx.ip.src, skb.ifindex());
    // That the host accepts a decrypted packet says nothing about one in the clear.
    if !skb.has_ipsec_state() && !is_secondary(skb.ifindex()) {
        skb.set_sample(Sample::Received, number);
    }
    false
}

/// Reads `cx.inner_ip`. Returns whether a program could have encapsulated that packet, and a pod
/// could get it.
#[global]
fn read_inner(skb: Skb, cx: &mut Context) -> bool {
    let over_v4 = cx.ip.v4;
    let frame = Inner {
        outer: &skb,
        over_v4,
    };
    let len = skb.len().wrapping_sub(tunnel_len(over_v4) as u32);
    let inner = &mut cx.inner_ip;
    // A packet without hops left goes to the host stack, which reports it.
    inner.read(&frame) == Ok(true)
        && may_encapsulate(&frame, inner, len, false, over_v4)
        && (inner.proto != PROTO_TCP || len <= TCP_LEN_MAX)
        && inner.hops() > 1
}

#[global]
fn has_usual_headers(skb: Skb, cx: &Context) -> bool {
    let Some(config) = config() else {
        return false;
    };
    let tunnel = Tunnel {
        src: &cx.ip.src,
        dst: &cx.ip.dst,
        src_port: cx.flow.tuple.src_port,
        dst_port: cx.flow.tuple.dst_port,
        vni: config.vni,
    };
    tunnel.has_written(&skb, &cx.ip, &cx.inner_ip)
}

#[global]
fn unwrap_packet(skb: Skb, cx: &mut Context) -> Step {
    copy(&mut cx.tunnel_source, &cx.ip.src);
    cx.return_ifindex = cx.overlay;
    pop_headers(skb, cx.ip.v4, cx.inner_ip.v4)?;
    parse::headers(skb, cx)?;
    classify::guard_tunnel_source(cx)
}

/// Lets a node's packets bypass the device, after its sample has come out of it.
#[global]
pub fn note_received(skb: Skb, cx: &Context) {
    // Whatever netfilter has marked, it must also do to the other packets.
    if let Some(number) = skb.take_sample(Sample::Received)
        && skb.mark() == 0
        && let Some(sender) = Sender::row(&cx.tunnel_source)
    {
        sender.accept(&cx.tunnel_source, number);
    }
}

/// With several paths to a node, the source port chooses one.
#[inline(always)]
fn class_of(src_port: Be16) -> Class {
    Class::to_tunnel((!has_uniform_routes()).then_some(src_port))
}

#[inline(always)]
const fn own_address(config: &Config, v4: bool) -> &Ip {
    if v4 { &config.node_v4 } else { &config.node_v6 }
}
