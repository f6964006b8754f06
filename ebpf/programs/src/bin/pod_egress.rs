//! Packets that a pod sends, on the host side of its veth. They go to a local pod, to a backend of
//! a service, back to a client, to another node, out of the cluster, or to the host stack.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use aya_log_ebpf::info;
use skep_abi::{EP_TRANSLATED, Endpoint, Metric, TcProgram};
use skep_logic::{Frame, Malformed, Tables as _};
use skep_programs::{
    DropReason, Hook, Kernel, Served, Skb, TcVerdict, debugging, endpoint, guard_ingress, is_for_tunnel, is_of_vlan,
    is_pods, mark_translated, may_pass, note_decision, reverse, run_tc, send_from_netkit, sender, serve,
    with_flow_cache,
};

#[classifier]
pub fn pod_egress(ctx: TcContext) -> i32 {
    run_tc(&ctx, TcProgram::PodEgress, |skb| guard_ingress(skb, Hook::Pod, with_flow_cache(skb, send)?))
}

/// Runs before `pod_egress` if the pod has a netkit device, and shares its flow cache.
#[classifier]
pub fn pod_netkit(ctx: TcContext) -> i32 {
    send_from_netkit(&Skb::of(ctx.skb.skb))
}

#[inline(always)]
fn send(skb: &Skb) -> Result<TcVerdict, DropReason> {
    let Some(frame) = skb.frame()? else { return Err(DropReason::NotUnicast) };
    if frame.ip.dst.is_multicast() {
        return Err(DropReason::NotUnicast);
    }
    // A redirect keeps the tag, so the pod would choose the VLAN on the external interface.
    if is_of_vlan(skb) {
        return Err(DropReason::Malformed);
    }
    let Some(own) = sender(skb, frame) else { return Err(DropReason::Spoofed) };
    let (mut frame, mut peer) = (frame, endpoint(&frame.ip.dst));
    if peer.is_none() && !is_pods(&frame.ip.dst) {
        let outcome = translate(skb, frame, &own)?;
        match outcome {
            Served::Translated => frame = skb.frame()?.ok_or(Malformed)?,
            Served::NotService => {}
            Served::Done(verdict) => return Ok(verdict),
        }
        if is_for_tunnel(skb, frame) {
            return Err(DropReason::TunnelPort);
        }
        // Assigned after the call: the verifier refuses to save the unset fields of `None` for it.
        peer = if outcome == Served::Translated { endpoint(&frame.ip.dst) } else { None };
        // A pod's connection to itself by a service is not subject to policy, and neither are the
        // replies, which go to the node's address.
        if let Some(itself) = peer.filter(|peer| peer.ifindex == own.ifindex) {
            return Ok(skb.redirect_to_pod(frame, &itself)?);
        }
    }
    if !may_pass(skb, frame, Some(&own), peer.as_ref())? {
        return Ok(TcVerdict::Drop);
    }
    if let Some(peer) = peer {
        note_decision(skb, Metric::LocalDelivery);
        if debugging() {
            log_delivery(frame, peer.ifindex);
        }
        return Ok(skb.deliver_reply(frame, &peer)?);
    }
    Ok(forward_or_reply(skb, frame)?)
}

/// Translates a packet for a service. If the packet is the pod's reply to itself, it is sent back
/// to the pod.
#[inline(always)]
fn translate(skb: &Skb, frame: &Frame, own: &Endpoint) -> Result<Served, Malformed> {
    if own.flags & EP_TRANSLATED != 0
        && Kernel::at_pod().is_node_address(&frame.ip.dst)
        && reverse(skb, frame)?.is_some()
    {
        return skb.redirect_to_pod(skb.frame()?.ok_or(Malformed)?, own).map(Served::Done);
    }
    let outcome = serve(skb, frame, true)?;
    if outcome == Served::Translated {
        mark_translated(own, &frame.ip.src);
    }
    Ok(outcome)
}

/// Forwards the packet, or returns a reply to its client.
#[inline(always)]
fn forward_or_reply(skb: &Skb, frame: &Frame) -> Result<TcVerdict, Malformed> {
    if let Some(ifindex) = reverse(skb, frame)? {
        // The source is now an address of the node or a service. The stack would refuse such a
        // packet from a veth.
        return skb.reply_to_client(skb.frame()?.ok_or(Malformed)?, ifindex);
    }
    skb.forward_for_pod(frame)
}

/// Debug line: a packet goes to a local pod.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn log_delivery(frame: *const Frame, ifindex: u32) -> i32 {
    // SAFETY: the verifier has checked that the pointer is valid or null.
    let Some(frame) = (unsafe { frame.as_ref() }) else { return 0 };
    // The logger does not use the context.
    let ctx = &TcContext::new(core::ptr::null_mut());
    info!(ctx, "pod {:i} to pod {:i} by link {}", frame.ip.src.0, frame.ip.dst.0, ifindex);
    0
}
