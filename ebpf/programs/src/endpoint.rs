//! Lookups by address.

use aya_ebpf::btf_maps::lpm_trie::Key;
use skep_abi::{EP_TRANSLATED, Endpoint, Ip, Link, Remote};
use skep_logic::Frame;

use crate::Skb;
use crate::maps::{ENDPOINTS, IPCACHE, LINKS};

/// The local pod that has an address.
#[inline(always)]
pub fn endpoint(addr: &Ip) -> Option<Endpoint> {
    // SAFETY: the value is copied out at once.
    unsafe { ENDPOINTS.get(addr) }.copied()
}

/// The pod that sent a packet. `None` if the packet does not have the addresses of the pod behind
/// this veth.
#[inline(always)]
pub fn sender(skb: &Skb, frame: &Frame) -> Option<Endpoint> {
    let (_, mac) = frame.macs();
    endpoint(&frame.ip.src).filter(|own| own.ifindex == skb.ifindex() && own.pod_mac == mac)
}

/// Marks an endpoint whose packets are translated, because packets to it may be replies then.
#[inline(always)]
pub fn mark_translated(own: &Endpoint, addr: &Ip) {
    if own.flags & EP_TRANSLATED == 0
        && let Some(endpoint) = ENDPOINTS.get_ptr_mut(addr)
    {
        // SAFETY: the pointer is valid for the map's element. If the daemon replaces the element
        // meanwhile, the next packet sets the flag again.
        unsafe { (*endpoint).flags |= EP_TRANSLATED };
    }
}

/// The node's addresses on an external interface; `None` for other interfaces.
#[inline(always)]
pub fn link(ifindex: u32) -> Option<&'static Link> {
    // SAFETY: the element is read at once, and the daemon replaces it as a whole.
    unsafe { LINKS.get(&ifindex) }
}

/// The cluster's prefix that an address is in; `None` if it is outside the cluster.
#[inline(always)]
pub fn remote(addr: &Ip) -> Option<Remote> {
    IPCACHE.get(&Key::new(128, *addr)).copied()
}
