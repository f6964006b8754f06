//! The outer headers of the VXLAN tunnel.

use aya_ebpf::bindings::{BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, bpf_tunnel_key};
use aya_ebpf::helpers::{bpf_skb_get_tunnel_key, bpf_skb_set_tunnel_key};
use skep_abi::{Be16, Ip, Ip4, TUNNEL_PORT};
use skep_global::global;
use skep_logic::Malformed;

use crate::kernel::skb::{Skb, redirect, succeeded};
use crate::maps::config;
use crate::step::Step;

const TTL: u8 = 64;
const KEY_LEN: u32 = size_of::<bpf_tunnel_key>() as u32;

/// The tunnel's UDP port.
#[inline(always)]
pub fn tunnel_port() -> Be16 {
    Be16::new(
        config()
            .map(|config| config.tunnel_port)
            .filter(|port| *port != 0)
            .unwrap_or(TUNNEL_PORT),
    )
}

/// Sends the packet through the tunnel to a node.
#[global]
pub fn encapsulate(skb: Skb, node: &Ip) -> Step {
    let config = config().ok_or(Malformed)?;
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = config.vni;
    key.tunnel_ttl = TTL;
    // The receiver knows this node by the address in its Node, whichever route the packet
    // takes.
    let flags = if node.is_v4() {
        // These fields are in host order, unlike the others.
        key.__bindgen_anon_1.remote_ipv4 = u32::from_be(node.v4().to_ne());
        key.__bindgen_anon_3.local_ipv4 = u32::from_be(config.node_v4.v4().to_ne());
        BPF_F_ZERO_CSUM_TX
    } else {
        key.__bindgen_anon_1.remote_ipv6 = node.words();
        key.__bindgen_anon_3.local_ipv6 = config.node_v6.words();
        BPF_F_TUNINFO_IPV6
    };
    // SAFETY: buffer and key are valid for the call, and the length is correct.
    succeeded(unsafe { bpf_skb_set_tunnel_key(skb.raw(), &raw mut key, KEY_LEN, flags.into()) })?;
    redirect(config.overlay)
}

/// Reads the node at the tunnel's other end. Returns the VXLAN network identifier, or 0 if the
/// packet has no outer headers.
#[global]
pub fn tunnel_peer(skb: Skb, node: &mut Ip) -> u32 {
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    // SAFETY: buffer and key are valid for the call. After a failure, the key is zero.
    let mut get = |flags: u32| unsafe {
        bpf_skb_get_tunnel_key(skb.raw(), &raw mut key, KEY_LEN, flags.into()) == 0
    };
    // The kernel requires the family that the key has.
    let is_v4 = get(0) || !get(BPF_F_TUNINFO_IPV6);
    // SAFETY: both members are integers. The IPv4 address is the first word, in host order.
    let words = unsafe { key.__bindgen_anon_1.remote_ipv6 };
    *node = if is_v4 {
        Ip::from_v4(Ip4(words[0].to_be_bytes()))
    } else {
        Ip::from_words(words)
    };
    key.tunnel_id
}
