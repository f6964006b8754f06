//! Stage 1: reads the headers.

use skep_abi::{Metric, PROTO_TCP};
use skep_global::global;
use skep_logic::{Flow, IpHeader, Part, TCP_SYN, Transport};

use crate::context::Context;
use crate::kernel::packet::AnyPacket;
use crate::kernel::skb::Skb;
use crate::slow_path::fragment::{is_release, release_fragment, request_release, share_ports};
use crate::step::{Step, Stop, pass_if};

/// Reads the packet's headers into its context. Returns `false` if it is not IP.
#[inline(always)]
pub fn headers(skb: Skb, cx: &mut Context) -> Result<bool, Stop> {
    match parse_headers(skb, &mut cx.ip, &mut cx.flow) {
        Err(Stop::PASS) => Ok(false),
        parsed => parsed.map(|()| true),
    }
}

/// Passes all but a whole TCP or UDP packet without IP options, which may take another hop.
#[global]
pub fn plain(packet: impl AnyPacket, cx: &mut Context) -> Step {
    let ip = &mut cx.ip;
    let is_plain = ip.read(&packet) == Ok(true)
        && ip.part == Part::Whole
        && ip.options_len() == 0
        && ip.hops() > 1
        && cx.flow.read(&packet, ip);
    if is_plain && cx.flow.tcp_flags & TCP_SYN != 0 {
        parse_options(packet, ip, &mut cx.flow);
    }
    pass_if(!is_plain)
}

/// Completes the flow of a fragment. Only call it once the source address is validated.
#[inline(always)]
pub fn fragment(cx: &mut Context) {
    if cx.ip.part != Part::Whole {
        share_ports(cx);
    }
}

/// As [`fragment`], for a hook that holds fragments until their first one has arrived.
#[inline(always)]
pub fn reordered_fragment(skb: Skb, cx: &mut Context) -> Step {
    if cx.ip.part == Part::Whole {
        return Ok(());
    }
    if is_release(skb) {
        release_fragment(skb, &cx.ip)?;
        headers(skb, cx)?;
    }

    share_ports(cx);
    if cx.ip.part == Part::First {
        request_release(skb, &cx.ip, 0);
    }
    Ok(())
}

/// Passes a frame that is not IP. Without a valid header, `ip` is zero.
#[global]
pub fn parse_headers(packet: impl AnyPacket, ip: &mut IpHeader, flow: &mut Flow) -> Step {
    let is_ip = ip.read(&packet);
    if is_ip != Ok(true) {
        // A drop event must not show the previous packet's addresses.
        *ip = IpHeader::default();
        flow.transport = Transport::Truncated;
        return Err(if is_ip.is_ok() {
            Stop::PASS
        } else {
            Metric::DropMalformed.into()
        });
    }

    if !flow.read(&packet, ip) {
        parse_uncommon(packet, ip, flow);
    } else if flow.tcp_flags & TCP_SYN != 0 {
        parse_options(packet, ip, flow);
    } else if packet.len() > u16::MAX.into() && ip.proto == PROTO_TCP {
        // The IP header of BIG TCP has no length.
        flow.set_segment_len(packet.len().wrapping_sub(ip.l4 as u32));
    }
    Ok(())
}

/// Reads the options of a SYN.
#[global]
fn parse_options(packet: impl AnyPacket, ip: &IpHeader, flow: &mut Flow) {
    flow.read_scale(&packet, ip);
}

#[global]
fn parse_uncommon(packet: impl AnyPacket, ip: &IpHeader, flow: &mut Flow) {
    flow.read_uncommon(&packet, ip);
}
