//! The outer headers of the VXLAN tunnel.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    BPF_ADJ_ROOM_ENCAP_L2_SHIFT, BPF_CSUM_LEVEL_DEC, BPF_F_ADJ_ROOM_ENCAP_L2_ETH,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP,
    BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX,
    bpf_tunnel_key,
};
use aya_ebpf::helpers::{
    bpf_csum_level, bpf_skb_change_proto, bpf_skb_get_tunnel_key, bpf_skb_set_tunnel_key,
};
use skep_abi::{Be16, Ip, Ip4, TUNNEL_PORT};
use skep_global::global;
use skep_logic::{ETH_LEN, Malformed, OuterHeaders, TUNNEL_HOPS, ethertype, tunnel_len};

use crate::kernel::skb::{Skb, redirect, succeeded};
use crate::maps::config;
use crate::step::Step;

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

/// Inserts outer headers after the Ethernet header, and tells the kernel how to segment the result.
/// Returns `false` if it refuses, and the packet is unchanged.
#[inline(always)]
pub fn push_headers(skb: Skb, headers: &OuterHeaders, v4: bool) -> Result<bool, Malformed> {
    let len = tunnel_len(v4);
    let family = if v4 {
        BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
    } else {
        BPF_F_ADJ_ROOM_ENCAP_L3_IPV6
    };
    let flags =
        BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
    let flags = u64::from(flags | family) | (ETH_LEN as u64) << BPF_ADJ_ROOM_ENCAP_L2_SHIFT;
    let grown = skb.ctx().adjust_room(len as i32, BPF_ADJ_ROOM_MAC, flags);
    if grown.is_err() {
        return Ok(false);
    }

    // SAFETY: the words have at least that many bytes.
    let bytes = unsafe { core::slice::from_raw_parts(headers.as_ptr().cast::<u8>(), len) };
    skb.store(ETH_LEN, bytes, true).map(|()| true)
}

/// Removes the outer headers of a single packet, whose inner one has the family `v4`. No helper
/// tells the kernel that a buffer with several segments has left its tunnel.
#[inline(always)]
pub fn pop_headers(skb: Skb, over_v4: bool, v4: bool) -> Result<(), Malformed> {
    // Linux 6.1 has no other way to change the buffer's protocol. This also gives the outer IP
    // header the length of that family.
    if over_v4 != v4 {
        // SAFETY: no pointer into the packet outlives `words`.
        succeeded(unsafe { bpf_skb_change_proto(skb.raw(), ethertype(v4).to_ne() as u16, 0) })?;
        skb.store(ETH_LEN - 2, &ethertype(v4), false)?;
    }

    let flags = BPF_F_ADJ_ROOM_NO_CSUM_RESET.into();
    let change = -(tunnel_len(v4) as i32);
    let shrunk = skb.ctx().adjust_room(change, BPF_ADJ_ROOM_MAC, flags);
    shrunk.map_err(|_| Malformed)?;
    // The first checksum that the NIC has verified was the outer one.
    // SAFETY: the context is valid for the whole program.
    succeeded(unsafe { bpf_csum_level(skb.raw(), BPF_CSUM_LEVEL_DEC.into()) })
}

/// Sends the packet through the tunnel's device to a node.
#[global]
pub fn send_by_device(skb: Skb, node: &Ip) -> Step {
    let config = config().ok_or(Malformed)?;
    // SAFETY: the struct is made of integers, so zeros are valid.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = config.vni;
    key.tunnel_ttl = TUNNEL_HOPS;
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
