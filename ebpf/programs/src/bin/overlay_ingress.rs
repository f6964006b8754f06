//! Ingress on the tunnel device. Packets are handled as on an external interface.

#![no_std]
#![no_main]

use aya_ebpf::{bindings::__sk_buff, macros::classifier, programs::TcContext};
use skep_abi::TcProgram;
use skep_logic::Frame;
use skep_programs::{
    DropReason, Hook, Skb, TcVerdict, config, guard_ingress, is_release, may_tunnel, receive, requires_encryption,
    run_tc, take_decrypted, with_flow_cache,
};

#[classifier]
pub fn overlay_ingress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::OverlayIngress, deliver)
}

#[inline(always)]
fn deliver(skb: &Skb) -> Result<TcVerdict, DropReason> {
    let Some(config) = config() else { return Ok(TcVerdict::Drop) };
    if !take_decrypted(skb) && requires_encryption() && !is_release(skb) {
        return Err(DropReason::Unencrypted);
    }
    // Other protocols have no use in the tunnel, and no source address to check.
    let Some(frame) = skb.frame()? else { return Err(DropReason::TunnelSource) };
    match check_sender(skb.raw(), frame, config.vni) {
        Sender::Valid => {
            skb.set_packet_host()?;
            guard_ingress(skb, Hook::Link, with_flow_cache(skb, |skb| receive(skb, frame))?)
        }
        Sender::WrongId => Err(DropReason::TunnelId),
        Sender::WrongSource => Err(DropReason::TunnelSource),
    }
}

/// Result of [`check_sender`].
#[repr(u32)]
enum Sender {
    Valid,
    WrongId,
    WrongSource,
}

/// Checks the outer headers. Not inlined, to save stack.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_sender(skb: *mut __sk_buff, frame: *const Frame, vni: u32) -> Sender {
    // SAFETY: the verifier has checked that the pointer is valid or null.
    let Some(frame) = (unsafe { frame.as_ref() }) else { return Sender::WrongSource };
    match Skb::of(skb).tunnel_origin() {
        Some((id, sender)) if id == vni => {
            if may_tunnel(&sender, frame) {
                Sender::Valid
            } else {
                Sender::WrongSource
            }
        }
        // A clone has lost the outer headers. They were checked before it was made.
        None if is_release(&Skb::of(skb)) => Sender::Valid,
        _ => Sender::WrongId,
    }
}
