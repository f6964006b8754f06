//! Delivery to the local pods.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect_peer};
use skep_abi::{EP_TRANSLATED, Endpoint};
use skep_logic::{Frame, Malformed};

use crate::checked::{TcCode, arguments};
use crate::flow_cache::{Exit, note_exit};
use crate::{Skb, TcVerdict, may_pass, reverse};

/// Sends a packet to a pod.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn redirect_to_pod(skb: *mut __sk_buff, frame: *const Frame, endpoint: *const Endpoint) -> TcCode {
    arguments!(frame, endpoint or TcCode::Malformed);
    TcCode::encode(Skb::of(skb).hop_to_pod(frame, endpoint))
}

impl Skb {
    /// Delivers a packet from outside this node to a pod, if policy allows it.
    #[inline(always)]
    pub fn deliver(&self, frame: &Frame, endpoint: &Endpoint) -> Result<TcVerdict, Malformed> {
        if may_pass(self, frame, None, Some(endpoint))? {
            self.deliver_reply(frame, endpoint)
        } else {
            Ok(TcVerdict::Drop)
        }
    }

    /// Delivers a packet to a pod. If it is the reply of a translated flow, the pod sees the
    /// service's address as its source.
    #[inline(always)]
    pub fn deliver_reply(&self, frame: &Frame, endpoint: &Endpoint) -> Result<TcVerdict, Malformed> {
        if endpoint.flags & EP_TRANSLATED == 0 || reverse(self, frame)?.is_none() {
            return self.redirect_to_pod(frame, endpoint);
        }
        match self.frame()? {
            Some(frame) => self.redirect_to_pod(frame, endpoint),
            None => Err(Malformed),
        }
    }

    /// Sends a packet to a pod, as a router does: it decrements the TTL and replaces the MAC
    /// addresses. If the TTL has expired, the host stack gets the packet and answers it.
    #[inline(always)]
    pub fn redirect_to_pod(&self, frame: &Frame, endpoint: &Endpoint) -> Result<TcVerdict, Malformed> {
        redirect_to_pod(self.raw(), frame, endpoint).decode()
    }

    #[inline(always)]
    fn hop_to_pod(&self, frame: &Frame, endpoint: &Endpoint) -> Result<TcVerdict, Malformed> {
        if !self.hop(frame, endpoint.pod_mac, endpoint.host_mac)? {
            return Ok(TcVerdict::Next);
        }
        note_exit(Exit::Pod, endpoint.ifindex, [0; 4]);
        // SAFETY: the helper takes no pointer.
        Ok(TcVerdict::of_redirect(unsafe { bpf_redirect_peer(endpoint.ifindex, 0) }))
    }
}
