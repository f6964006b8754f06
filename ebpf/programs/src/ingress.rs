//! Packets from other hosts, received on an external interface or through the tunnel.

use aya_ebpf::bindings::__sk_buff;
use skep_abi::{EP_EXPOSED, Metric, PROTO_ICMPV6, PROTO_UDP, REMOTE_PODS};
use skep_logic::{Frame, Malformed, Part, Tables as _};

use crate::checked::{TcCode, arguments};
use crate::egress::lacks_gateway;
use crate::flow_cache::note_route_lookup;
use crate::fragment::order_fragment;
use crate::mtu::exceeded_route_mtu;
use crate::policy::may_call_frontend;
use crate::port::avoid_collision;
use crate::{
    DropReason, Kernel, Served, Skb, TcVerdict, egress, endpoint, has_tunnel_port, is_for_tunnel, is_of_stack,
    note_decision, remote, reverse, serve,
};

/// Delivers a packet to its pod, forwards it to a backend, or forwards a reply to its client. All
/// else is for the host stack.
#[inline(always)]
pub fn receive(skb: &Skb, mut frame: &Frame) -> Result<TcVerdict, DropReason> {
    if frame.ip.part != Part::Whole {
        if order_fragment(skb, frame)? == TcVerdict::Drop {
            return Ok(TcVerdict::Drop);
        }
        frame = skb.frame()?.ok_or(Malformed)?;
    }
    if let Some(endpoint) = endpoint(&frame.ip.dst) {
        if endpoint.flags & EP_EXPOSED != 0 && avoid_collision(skb, frame)? == TcVerdict::Drop {
            return Ok(TcVerdict::Drop);
        }
        note_decision(skb, Metric::RemoteDelivery);
        return Ok(skb.deliver(frame, &endpoint)?);
    }
    if !may_call_frontend(skb, frame)? {
        return Ok(TcVerdict::Drop);
    }
    match serve(skb, frame, false)? {
        Served::Translated => forward_to_backend(skb),
        Served::NotService => {
            let is_own = Kernel::at_link().is_node_address(&frame.ip.dst);
            if is_own || egress(&frame.ip.dst).is_some_and(|own| own.addr == frame.ip.dst) {
                forward_reply(skb, frame, is_own)
            } else if lacks_gateway(frame) {
                Err(DropReason::NoGateway)
            } else if is_of_stack(&frame.ip.dst) {
                Ok(avoid_collision(skb, frame)?)
            } else {
                Ok(TcVerdict::Next)
            }
        }
        Served::Done(verdict) => Ok(verdict),
    }
}

/// Forwards a translated packet to its backend: a local pod, the node itself, or a backend
/// elsewhere, which sees the node's address. The stack refuses packets with the node's own source
/// address, so a packet without a route is dropped here.
#[inline(always)]
fn forward_to_backend(skb: &Skb) -> Result<TcVerdict, DropReason> {
    let Some(frame) = skb.frame()? else { return Ok(TcVerdict::Next) };
    if let Some(endpoint) = endpoint(&frame.ip.dst) {
        return Ok(skb.deliver(frame, &endpoint)?);
    }
    if is_for_tunnel(skb, frame) {
        return Err(DropReason::TunnelPort);
    }
    if is_of_stack(&frame.ip.dst) {
        return Ok(TcVerdict::Next);
    }
    match skb.forward(frame)? {
        TcVerdict::Next => match exceeded_route_mtu(skb.raw(), frame) as u16 {
            0 => Err(DropReason::NoRoute),
            mtu => Ok(skb.report_mtu(frame, mtu)?),
        },
        verdict => Ok(verdict),
    }
}

/// Forwards a reply that was sent to the node's address, or to an egress address.
#[inline(always)]
fn forward_reply(skb: &Skb, frame: &Frame, is_own: bool) -> Result<TcVerdict, DropReason> {
    let Some(ifindex) = reverse(skb, frame)? else {
        if is_own {
            let is_tunnelled = frame.ip.proto == PROTO_UDP && has_tunnel_port(skb, frame);
            return Ok(if is_tunnelled { TcVerdict::Next } else { avoid_collision(skb, frame)? });
        }
        // The stack would send a packet to an egress address back to the router. Neighbours ask by
        // ICMPv6.
        return if frame.ip.proto == PROTO_ICMPV6 { Ok(TcVerdict::Next) } else { Err(DropReason::NoRoute) };
    };
    let Some(frame) = skb.frame()? else { return Ok(TcVerdict::Next) };
    match endpoint(&frame.ip.dst) {
        Some(endpoint) => Ok(skb.deliver(frame, &endpoint)?),
        None => Ok(skb.reply_to_client(frame, ifindex)?),
    }
}

/// Sends a reply to the client behind an interface.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reply_to_client(skb: *mut __sk_buff, frame: *const Frame, ifindex: u32) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    note_route_lookup();
    TcCode::encode(Skb::of(skb).route_to_client(frame, ifindex))
}

impl Skb {
    /// Sends a reply to the client behind an interface. A remote pod gets it by its route or
    /// through the tunnel, like any packet.
    #[inline(always)]
    pub fn reply_to_client(&self, frame: &Frame, ifindex: u32) -> Result<TcVerdict, Malformed> {
        reply_to_client(self.raw(), frame, ifindex).decode()
    }

    #[inline(always)]
    fn route_to_client(&self, frame: &Frame, ifindex: u32) -> Result<TcVerdict, Malformed> {
        if remote(&frame.ip.dst).is_some_and(|remote| remote.flags & REMOTE_PODS != 0) {
            return self.forward(frame);
        }
        if ifindex == 0 {
            return Ok(TcVerdict::Next);
        }
        let mut mtu = 0;
        let verdict = self.route_reply(frame, ifindex, &mut mtu)?;
        if mtu == 0 { Ok(verdict) } else { self.report_mtu(frame, mtu) }
    }
}
