//! Ingress on external interfaces: packets to pods and services, and replies to masqueraded flows.
//! Also answers ARP and neighbour discovery for announced addresses.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{PROTO_ICMPV6, TcProgram};
use skep_programs::{
    DropReason, Hook, Skb, TcVerdict, answer_neighbour, guard_ingress, has_hidden_packet, is_misplaced, is_of_vlan,
    receive, run_tc, with_flow_cache,
};

#[classifier]
pub fn host_ingress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::HostIngress, |skb| guard_ingress(skb, Hook::Link, with_flow_cache(skb, read)?))
}

#[inline(always)]
fn read(skb: &Skb) -> Result<TcVerdict, DropReason> {
    match skb.frame()? {
        Some(frame) if is_misplaced(skb, frame) => Err(DropReason::PodSource),
        Some(_) if is_of_vlan(skb) => Ok(TcVerdict::Next),
        Some(frame) => match receive(skb, frame)? {
            TcVerdict::Next if frame.ip.proto == PROTO_ICMPV6 => Ok(answer_neighbour(skb)),
            verdict => Ok(verdict),
        },
        None if has_hidden_packet(skb) => Err(DropReason::Malformed),
        None => Ok(answer_neighbour(skb)),
    }
}
