//! Egress on external interfaces. Masquerades pod traffic that leaves the cluster,
//! reverse-translates replies from host-network backends, and rejects datagrams to unknown ports of
//! a service IP.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{PROTO_UDP, REASON_UNKNOWN_PORT, TcProgram};
use skep_logic::{Malformed, Part, is_service_address};
use skep_programs::{
    DropReason, Hook, Kernel, Skb, TcVerdict, avoid_host_collision, egress, endpoint, has_tunnel_port, is_in_clear,
    is_of_stack, is_of_vlan, masquerade, may_leave_node, note_refusal, remote, requires_encryption, reverse, run_tc,
    with_flow_cache,
};

#[classifier]
pub fn host_egress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::HostEgress, |skb| {
        if may_leave_node(skb, Hook::Link)? { with_flow_cache(skb, translate) } else { Ok(TcVerdict::Drop) }
    })
}

#[inline(always)]
fn translate(skb: &Skb) -> Result<TcVerdict, DropReason> {
    let Some(frame) = skb.frame()?.filter(|_| !is_of_vlan(skb)) else { return Ok(TcVerdict::Next) };
    if is_in_clear(frame) {
        return Err(DropReason::Unencrypted);
    }
    let egress = egress(&frame.ip.src).filter(|egress| egress.addr != frame.ip.src);
    if egress.is_some() || endpoint(&frame.ip.src).is_some() {
        return if remote(&frame.ip.dst).is_none() { masquerade(skb, frame, egress) } else { Ok(TcVerdict::Next) };
    }
    if !is_of_stack(&frame.ip.src) {
        return Ok(TcVerdict::Next);
    }
    if frame.ip.proto == PROTO_UDP && frame.ip.part != Part::Later && has_tunnel_port(skb, frame) {
        return if requires_encryption() { Err(DropReason::Unencrypted) } else { Ok(TcVerdict::Next) };
    }
    match reverse(skb, frame)? {
        // The stack chose the interface by the untranslated address.
        Some(ifindex) if ifindex != 0 && ifindex != skb.ifindex() => {
            Ok(skb.reply_to_client(skb.frame()?.ok_or(Malformed)?, ifindex)?)
        }
        // Sockets refuse other calls, but no hook sees what a connected UDP socket sends.
        None if frame.ip.proto == PROTO_UDP && is_service_address(&Kernel::at_link(), frame.ip.dst) => {
            note_refusal(skb, REASON_UNKNOWN_PORT, 0);
            Ok(skb.reject_own(frame)?)
        }
        None => Ok(avoid_host_collision(skb, frame)?),
        Some(_) => Ok(TcVerdict::Next),
    }
}
