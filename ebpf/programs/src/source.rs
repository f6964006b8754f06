//! Source address validation. NetworkPolicies identify peers by that address.

use aya_ebpf::bindings::__sk_buff;
use skep_abi::{Be16, CONFIG_ENCRYPTED, CONFIG_MIXED_ROUTING, Ip, PROTO_UDP, REMOTE_NODE, REMOTE_PODS, TUNNEL_PORT};
use skep_logic::{ETH_LEN, Frame, Packet as _, Part};

use crate::checked::arguments;
use crate::{Skb, config, endpoint, remote};

/// The mark of a tunnel packet from its WireGuard device to the tunnel's.
pub const DECRYPTED: u32 = 0x736b_7077;

/// Whether tunnel packets must travel inside WireGuard (ADR 324).
#[inline(always)]
pub fn requires_encryption() -> bool {
    config().is_some_and(|config| config.flags & CONFIG_ENCRYPTED != 0)
}

/// Whether a packet has come through WireGuard. Clears the mark that says so.
#[inline(always)]
pub fn take_decrypted(skb: &Skb) -> bool {
    let is_decrypted = skb.mark() == DECRYPTED;
    if is_decrypted {
        skb.set_mark(0);
    }
    is_decrypted
}

/// Whether a packet that leaves by an external interface should have been encrypted. Until the
/// node knows the pod CIDRs, that is true of all that its pods send.
#[inline(always)]
pub fn is_in_clear(frame: &Frame) -> bool {
    requires_encryption() && belongs_in_tunnel(frame)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn belongs_in_tunnel(frame: *const Frame) -> bool {
    arguments!(frame or true);
    let (src, to) = (&frame.ip.src, remote(&frame.ip.dst).map_or(0, |remote| remote.flags));
    to & REMOTE_PODS != 0 || endpoint(src).is_some() && (to & REMOTE_NODE != 0 || !is_pods(src))
}

/// Whether a packet on an external interface spoofs a pod address: that of a local pod or, in
/// tunnel mode, of any pod. With encryption, nodes too reach pods only through the tunnel.
#[inline(always)]
pub fn is_misplaced(skb: &Skb, frame: &Frame) -> bool {
    has_misplaced_source(skb.raw(), frame)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_misplaced_source(skb: *mut __sk_buff, frame: *const Frame) -> bool {
    arguments!(frame or true);
    let src = &frame.ip.src;
    match config().filter(|config| config.flags & CONFIG_MIXED_ROUTING == 0).map_or(0, |config| config.overlay) {
        0 => endpoint(src).is_some(),
        // `skep net explain` cannot make outer headers, so it runs `host_ingress` for the tunnel
        // too.
        // SAFETY: the context is valid for the whole program.
        overlay if unsafe { (*skb).ifindex } == overlay => false,
        _ => remote(src).is_some_and(|source| {
            source.flags & REMOTE_PODS != 0
                || source.flags & REMOTE_NODE != 0 && requires_encryption() && endpoint(&frame.ip.dst).is_some()
        }),
    }
}

/// Whether a frame has a second VLAN tag below a priority tag. The kernel strips only the first
/// before tc sees the frame, and would route the inner packet unchecked.
#[inline(always)]
pub fn has_hidden_packet(skb: &Skb) -> bool {
    !is_of_vlan(skb) && matches!(skb.load::<2>(ETH_LEN - 2), Some([0x81, 0x00] | [0x88, 0xa8]))
}

/// Whether a frame belongs to a VLAN interface above this one. Both interfaces' hooks see it.
#[inline(always)]
pub fn is_of_vlan(skb: &Skb) -> bool {
    const VLAN_ID: u32 = 0x0fff;
    // SAFETY: the context is valid for the whole program.
    unsafe { (*skb.raw()).vlan_present != 0 && (*skb.raw()).vlan_tci & VLAN_ID != 0 }
}

/// Whether the node at `sender` may send a packet through the tunnel: it has the source address, or
/// that is outside the cluster, as with direct server return and replies to egress addresses.
#[inline(always)]
pub fn may_tunnel(sender: &Ip, frame: &Frame) -> bool {
    match remote(&frame.ip.src).filter(|source| source.flags & (REMOTE_PODS | REMOTE_NODE) != 0) {
        Some(source) if source.node == *sender => true,
        source => remote(sender)
            .is_some_and(|node| node.flags & REMOTE_NODE != 0 && source.is_none_or(|source| source.id == node.id)),
    }
}

/// Whether a packet that this node forwards would arrive at a tunnel device. With the node's source
/// address, the receiver would trust its content.
#[inline(always)]
pub fn is_for_tunnel(skb: &Skb, frame: &Frame) -> bool {
    frame.ip.proto == PROTO_UDP && has_tunnel_destination(skb.raw(), frame)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_tunnel_destination(skb: *mut __sk_buff, frame: *const Frame) -> bool {
    arguments!(frame or true);
    let ip = &frame.ip;
    ip.part != Part::Later && has_tunnel() && has_tunnel_port(&Skb::of(skb), frame) && !is_pods(&ip.dst)
}

/// Whether a UDP packet has the tunnel's destination port.
#[inline(always)]
pub fn has_tunnel_port(skb: &Skb, frame: &Frame) -> bool {
    skb.load::<2>(frame.ip.l4 + 2).is_some_and(|port| Be16::from_bytes(port).get() == TUNNEL_PORT)
}

/// Whether it is the address of a pod, on any node.
#[inline(always)]
pub fn is_pods(addr: &Ip) -> bool {
    remote(addr).is_some_and(|remote| remote.flags & REMOTE_PODS != 0)
}

#[inline(always)]
pub(crate) fn has_tunnel() -> bool {
    config().is_some_and(|config| config.overlay != 0)
}
