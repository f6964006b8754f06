//! The host firewall: checks the node's own packets, and those to its Services' frontends, against
//! the NodeNetworkPolicies.
//!
//! The node's packets are checked as its stack sees them: after all translation on the way in, and
//! before any on the way out.

use aya_ebpf::bindings::{
    __sk_buff, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup,
};
use skep_abi::{EP_INGRESS, NAT_FORWARD, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use skep_logic::{End, Frame, Malformed, Packet as _, Part, Tables as _, lookup};

use super::enforce::check_policy;
use crate::checked::arguments;
use crate::maps::IDENTITIES;
use crate::nat::{is_known, is_reply, read_translation};
use crate::opener::{EP_FRONTEND, OWN_NETNS};
use crate::route::fib_result;
use crate::source::has_tunnel;
use crate::{DropReason, Kernel, Skb, TcVerdict, config, has_tunnel_port, is_of_vlan};

const DNS_PORT: u16 = 53;
const PEER: End = End { id: 0, flags: 0, netns: 0 };

/// Where a program sees the node's packets.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// At an external interface or the tunnel.
    Link,
    /// At a local pod, which the node always reaches.
    Pod,
}

/// Checks a packet that a program leaves to the host stack.
#[inline(always)]
pub fn guard_ingress(skb: &Skb, hook: Hook, verdict: TcVerdict) -> Result<TcVerdict, DropReason> {
    if verdict == TcVerdict::Next
        && let Some(node) = node(hook)
        && let Some(frame) = skb.frame()?
        && !is_exempt(skb.raw(), frame, hook)
        && is_local(skb.raw(), frame)
        && !check_policy::<true>(skb, frame, &PEER, &node, false)?
    {
        return Ok(TcVerdict::Drop);
    }
    Ok(verdict)
}

/// Whether a packet may leave. Only those of the host's own sockets are checked.
#[inline(always)]
pub fn may_leave_node(skb: &Skb, hook: Hook) -> Result<bool, Malformed> {
    if let Some(node) = node(hook)
        && skb.is_from_host()
        && let Some(frame) = skb.frame()?
        && !is_exempt(skb.raw(), frame, hook)
    {
        return check_policy::<true>(skb, frame, &node, &PEER, false);
    }
    Ok(true)
}

/// Whether a packet from another host may go on to a Service. It is not translated yet.
#[inline(always)]
pub(crate) fn may_call_frontend(skb: &Skb, frame: &Frame) -> Result<bool, Malformed> {
    if config().is_none_or(|config| config.node_policy() & EP_INGRESS == 0) || !is_for_frontend(skb.raw(), frame) {
        return Ok(true);
    }
    check_policy::<true>(skb, frame, &PEER, &End { flags: EP_INGRESS | EP_FRONTEND, ..PEER }, false)
}

/// The node as an end of a flow, if policies select it.
#[inline(always)]
fn node(hook: Hook) -> Option<End> {
    let flags = config()?.node_policy() & if hook == Hook::Pod { EP_INGRESS } else { !0 };
    (flags != 0).then_some(End { id: 0, flags, netns: OWN_NETNS })
}

/// Whether no rule applies to a packet: it is for a VLAN interface, of neighbour or multicast
/// discovery, of the tunnel, or between a pod and the node's DNS server.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_exempt(skb: *mut __sk_buff, frame: *const Frame, hook: Hook) -> bool {
    arguments!(frame or false);
    let (skb, ip) = (Skb::of(skb), &frame.ip);
    if hook == Hook::Pod {
        // Policies know the DNS server as a pod.
        let (own, port) = if skb.is_from_host() { (&ip.src, ip.l4) } else { (&ip.dst, ip.l4 + 2) };
        return (ip.proto == PROTO_UDP || ip.proto == PROTO_TCP)
            && (ip.part == Part::Later || skb.load::<2>(port) == Some(DNS_PORT.to_be_bytes()))
            && IDENTITIES.get_ptr(own).is_some();
    }
    is_of_vlan(&skb)
        || ip.part == Part::Whole
            && match ip.proto {
                PROTO_UDP => has_tunnel() && has_tunnel_port(&skb, frame),
                // RFC 4861 and RFC 3810.
                PROTO_ICMPV6 => matches!(skb.load::<1>(ip.l4), Some([130..=137 | 143])),
                _ => false,
            }
}

/// Whether the stack does not forward a packet. The host also accepts multicast, and the addresses
/// of all its other interfaces.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_local(skb: *mut __sk_buff, frame: *const Frame) -> bool {
    arguments!(frame or true);
    if Kernel::at_link().is_node_address(&frame.ip.dst) || frame.ip.dst.is_multicast() {
        return true;
    }
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut fib: bpf_fib_lookup = unsafe { core::mem::zeroed() };
    (fib.ifindex, fib.__bindgen_anon_1.tot_len) = (Skb::of(skb).ifindex(), 1);
    let found = fib_result(skb.cast(), &frame.ip.src, &frame.ip.dst, &mut fib, BPF_FIB_LOOKUP_SKIP_NEIGH);
    found < 0 || found == BPF_FIB_LKUP_RET_NOT_FWDED.into() || found == BPF_FIB_LKUP_RET_FWD_DISABLED.into()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_for_frontend(skb: *mut __sk_buff, frame: *const Frame) -> bool {
    arguments!(frame or false);
    let Ok(Some(translation)) = read_translation(&Skb::of(skb), frame, NAT_FORWARD) else { return false };
    let key = &translation.key;
    !translation.is_error
        && lookup(&Kernel::at_link(), key.dst, key.dst_port, key.proto).is_some()
        && (is_known(translation) || !is_reply(translation))
}
