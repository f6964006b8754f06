//! Policy enforcement for packets from the host stack to a pod, on the host side of its veth.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_programs::{DropReason, Skb, TcVerdict, endpoint, may_enter, run_tc};

#[classifier]
pub fn pod_ingress(ctx: TcContext) -> i32 {
    run_tc(&ctx, admit)
}

#[inline(always)]
fn admit(skb: &Skb) -> Result<TcVerdict, DropReason> {
    let Some(frame) = skb.frame()? else { return Ok(TcVerdict::Next) };
    let (src, dst) = (endpoint(&frame.ip.src), endpoint(&frame.ip.dst));
    Ok(if may_enter(skb, frame, src.as_ref(), dst.as_ref())? { TcVerdict::Next } else { TcVerdict::Drop })
}
