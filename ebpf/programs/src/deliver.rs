//! Delivery to the local pods.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect_peer};
use skep_abi::{EP_TRANSLATED, Endpoint};
use skep_logic::{Frame, Malformed};

use crate::checked::{MALFORMED, arguments, code, verdict};
use crate::{DROP, NEXT, Skb, may_pass, reverse};

/// Sends a packet to a pod.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn redirect_to_pod(skb: *mut __sk_buff, frame: *const Frame, endpoint: *const Endpoint) -> i32 {
    arguments!(frame, endpoint or MALFORMED);
    code(Skb::of(skb).hop_to_pod(frame, endpoint))
}

impl Skb {
    /// Delivers a packet from outside this node to a pod, if policy allows it.
    #[inline(always)]
    pub fn deliver(&self, frame: &Frame, endpoint: &Endpoint) -> Result<i32, Malformed> {
        if may_pass(self, frame, None, Some(endpoint))? { self.deliver_reply(frame, endpoint) } else { Ok(DROP) }
    }

    /// Delivers a packet to a pod. If it is the reply of a translated flow, the pod sees the
    /// service's address as its source.
    #[inline(always)]
    pub fn deliver_reply(&self, frame: &Frame, endpoint: &Endpoint) -> Result<i32, Malformed> {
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
    pub fn redirect_to_pod(&self, frame: &Frame, endpoint: &Endpoint) -> Result<i32, Malformed> {
        verdict(redirect_to_pod(self.raw(), frame, endpoint))
    }

    #[inline(always)]
    fn hop_to_pod(&self, frame: &Frame, endpoint: &Endpoint) -> Result<i32, Malformed> {
        if !self.hop(frame, endpoint.pod_mac, endpoint.host_mac)? {
            return Ok(NEXT);
        }
        // SAFETY: the helper takes no pointer.
        Ok(unsafe { bpf_redirect_peer(endpoint.ifindex, 0) as i32 })
    }
}
