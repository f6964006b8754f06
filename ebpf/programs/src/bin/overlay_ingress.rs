//! Ingress on the tunnel device. Packets are handled as on an external interface.

#![no_std]
#![no_main]

use aya_ebpf::{bindings::__sk_buff, macros::classifier, programs::TcContext};
use skep_abi::Metric;
use skep_logic::{Frame, Malformed};
use skep_programs::{DROP, Skb, config, drop_packet, may_tunnel, receive};

#[classifier]
pub fn overlay_ingress(ctx: TcContext) -> i32 {
    let skb = Skb::of(ctx.skb.skb);
    deliver(&skb).unwrap_or_else(|Malformed| drop_packet(&skb, Metric::DropMalformed))
}

#[inline(always)]
fn deliver(skb: &Skb) -> Result<i32, Malformed> {
    let Some(config) = config() else { return Ok(DROP) };
    // Other protocols have no use in the tunnel, and no source address to check.
    let Some(frame) = skb.frame()? else { return Ok(drop_packet(skb, Metric::DropTunnelSource)) };
    match check_sender(skb.raw(), frame, config.vni) {
        0 => skb.set_packet_host().and_then(|()| receive(skb, frame)),
        WRONG_ID => Ok(drop_packet(skb, Metric::DropTunnelId)),
        _ => Ok(drop_packet(skb, Metric::DropTunnelSource)),
    }
}

/// Results of [`check_sender`] besides 0.
const WRONG_ID: i32 = 1;
const WRONG_SOURCE: i32 = 2;

/// Checks the outer headers. Not inlined, to save stack.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_sender(skb: *mut __sk_buff, frame: *const Frame, vni: u32) -> i32 {
    // SAFETY: the verifier has checked that the pointer is valid or null.
    let Some(frame) = (unsafe { frame.as_ref() }) else { return WRONG_SOURCE };
    match Skb::of(skb).tunnel_origin() {
        Some((id, sender)) if id == vni => {
            if may_tunnel(&sender, frame) {
                0
            } else {
                WRONG_SOURCE
            }
        }
        _ => WRONG_ID,
    }
}
