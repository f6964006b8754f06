//! Adapts external interfaces without a link-layer header, such as WireGuard and tun, to the host
//! programs, which expect an Ethernet header.
//!
//! Ingress: `l3_ingress`, `host_ingress`. Egress: `l3_egress`, `host_egress`, `l3_strip`.

use aya_ebpf::{
    helpers::{bpf_redirect, bpf_skb_change_head},
    macros::classifier,
    programs::TcContext,
};
use skep_logic::ETH_LEN;

use crate::kernel::skb::{TC_DROP, TC_NEXT, mark::STRIPPED};

/// `TC_ACT_OK`: to the interface, past all other programs.
const PASS: i32 = 0;

/// The kernel skips the header by itself if the packet goes on to the stack.
#[classifier]
fn l3_ingress(ctx: TcContext) -> i32 {
    push_header(&ctx)
}

#[classifier]
fn l3_egress(ctx: TcContext) -> i32 {
    // SAFETY: the context is valid for the whole program.
    let skb = unsafe { &mut *ctx.skb.skb };
    if skb.mark == STRIPPED {
        skb.mark = skb.cb[0];
        return PASS;
    }
    push_header(&ctx)
}

/// No helper removes a link-layer header, but a redirect to such an interface does.
#[classifier]
fn l3_strip(ctx: TcContext) -> i32 {
    // SAFETY: the context is valid for the whole program, and the helper takes no pointer.
    unsafe {
        let skb = &mut *ctx.skb.skb;
        skb.cb[0] = skb.mark;
        skb.mark = STRIPPED;
        bpf_redirect(skb.ifindex, 0) as i32
    }
}

/// Prepends an Ethernet header whose addresses are zero.
#[inline(always)]
fn push_header(ctx: &TcContext) -> i32 {
    // SAFETY: the context is valid for the whole program.
    let (ethertype, pushed) = unsafe {
        (
            (*ctx.skb.skb).protocol as u16,
            bpf_skb_change_head(ctx.skb.skb, ETH_LEN as u32, 0),
        )
    };
    if pushed == 0 && ctx.store(ETH_LEN - 2, &ethertype, 0).is_ok() {
        TC_NEXT
    } else {
        TC_DROP
    }
}
