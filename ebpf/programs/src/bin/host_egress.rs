//! Egress on external interfaces. Masquerades pod traffic that leaves the cluster,
//! reverse-translates replies from host-network backends, and rejects datagrams to unknown ports of
//! a service IP.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{Metric, PROTO_UDP, REASON_UNKNOWN_PORT};
use skep_logic::{Malformed, is_service_address};
use skep_programs::{
    Kernel, NEXT, Skb, drop_packet, egress, endpoint, has_tunnel_port, is_of_stack, masquerade, note_refusal, remote,
    reverse,
};

#[classifier]
pub fn host_egress(ctx: TcContext) -> i32 {
    let skb = Skb::of(ctx.skb.skb);
    translate(&skb).unwrap_or_else(|Malformed| drop_packet(&skb, Metric::DropMalformed))
}

#[inline(always)]
fn translate(skb: &Skb) -> Result<i32, Malformed> {
    let Some(frame) = skb.frame()? else { return Ok(NEXT) };
    let egress = egress(&frame.ip.src).filter(|egress| egress.addr != frame.ip.src);
    if egress.is_some() || endpoint(&frame.ip.src).is_some() {
        return if remote(&frame.ip.dst).is_none() { masquerade(skb, frame, egress) } else { Ok(NEXT) };
    }
    if !is_of_stack(&frame.ip.src) || (frame.ip.proto == PROTO_UDP && has_tunnel_port(skb, frame)) {
        return Ok(NEXT);
    }
    match reverse(skb, frame)? {
        // The stack chose the interface by the untranslated address.
        Some(ifindex) if ifindex != skb.ifindex() => match skb.frame()? {
            Some(frame) => skb.reply_to_client(frame, ifindex),
            None => Err(Malformed),
        },
        // Sockets refuse other calls, but no hook sees what a connected UDP socket sends.
        None if frame.ip.proto == PROTO_UDP && is_service_address(&Kernel::at_link(), frame.ip.dst) => {
            note_refusal(skb, REASON_UNKNOWN_PORT, 0);
            skb.reject_own(frame)
        }
        _ => Ok(NEXT),
    }
}
