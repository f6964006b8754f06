//! Packets from the host stack to a pod, on the host side of its veth: policy enforcement, and
//! reverse NAT for replies of host-network backends and for the node's ICMP errors.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{EP_TRANSLATED, TcProgram};
use skep_programs::{DropReason, Hook, Skb, TcVerdict, endpoint, may_enter, may_leave_node, reverse, run_tc};

#[classifier]
pub fn pod_ingress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::PodIngress, admit)
}

#[inline(always)]
fn admit(skb: &Skb) -> Result<TcVerdict, DropReason> {
    if !may_leave_node(skb, Hook::Pod)? {
        return Ok(TcVerdict::Drop);
    }
    let Some(frame) = skb.frame()? else { return Ok(TcVerdict::Next) };
    let (src, dst) = (endpoint(&frame.ip.src), endpoint(&frame.ip.dst));
    let may_be_reply = dst.as_ref().is_some_and(|dst| dst.flags & EP_TRANSLATED != 0);
    if !may_enter(skb, frame, src.as_ref(), dst.as_ref())? {
        return Ok(TcVerdict::Drop);
    }
    if may_be_reply {
        reverse(skb, frame)?;
    }
    Ok(TcVerdict::Next)
}
