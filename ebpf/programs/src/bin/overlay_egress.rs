//! Egress on the tunnel device. Fragments IPv4 packets that exceed a tunnel over IPv6,
//! reverse-translates replies from host-network backends to pods of other nodes, and keeps the
//! host's own flows off the ports of translated ones.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::TcProgram;
use skep_programs::{DropReason, Hook, Skb, TcVerdict, avoid_host_collision, may_leave_node, reverse, run_tc};

#[classifier]
pub fn overlay_egress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::OverlayEgress, translate)
}

#[inline(always)]
fn translate(skb: &Skb) -> Result<TcVerdict, DropReason> {
    if !may_leave_node(skb, Hook::Link)? {
        return Ok(TcVerdict::Drop);
    }
    skb.split_for_tunnel()?;
    if skb.is_from_host()
        && let Some(frame) = skb.frame()?
        && reverse(skb, frame)?.is_none()
    {
        return Ok(avoid_host_collision(skb, frame)?);
    }
    Ok(TcVerdict::Next)
}
