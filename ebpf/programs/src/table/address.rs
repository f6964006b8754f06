//! Lookups by address and by interface.

use aya_ebpf::btf_maps::lpm_trie::Key;
use skep_abi::{
    ConfigFlags, Egress, Endpoint, EndpointFlags, Interface, Ip, NODE_OWN, NODE_POD, Remote,
    RemoteFlags, XdpDevice,
};
use skep_global::global;
use skep_logic::Packet as _;

use crate::kernel::frame::Frame;
use crate::maps::{
    EGRESS, ENDPOINTS, FOREIGN_PODS, INTERFACES, IPCACHE, NODE_ADDRS, POD_VETHS, SealedMap as _,
    XDP_DEVICES, config, is_on,
};

/// Finds the local pod that has an address. Without one, `pod` has no interface and no flags.
#[global]
pub fn find_endpoint(addr: &Ip, pod: &mut Endpoint) -> bool {
    let is_found = ENDPOINTS.read(*addr, pod);
    if !is_found {
        clear_endpoint(pod);
    }
    is_found
}

/// Whether a local pod has an address.
#[global]
pub fn is_endpoint(addr: &Ip) -> bool {
    ENDPOINTS.contains(*addr)
}

/// As [`find_endpoint`], for the chained pod behind an interface.
#[global]
pub fn find_veth_endpoint(ifindex: u32, pod: &mut Endpoint) -> bool {
    find_endpoint(&POD_VETHS.read_or_default(ifindex), pod)
}

/// Makes `pod` stand for an end that is no local pod.
#[inline(always)]
pub const fn clear_endpoint(pod: &mut Endpoint) {
    pod.ifindex = 0;
    pod.flags = EndpointFlags::empty();
    pod.netns = 0;
}

/// The cookie of the network namespace of another CNI's local pod; 0 if none has the address.
#[global]
pub fn foreign_pod_netns(addr: &Ip) -> u64 {
    // SAFETY: the word is read at once. That of a reused element only falsifies a report.
    FOREIGN_PODS.get_ptr(*addr).map_or(0, |it| unsafe { *it })
}

/// Whether an address is the node's own.
#[global]
pub fn is_node(addr: &Ip) -> bool {
    let mut kind = 0;
    NODE_ADDRS.read(*addr, &mut kind) && kind == NODE_OWN
}

/// Whether the host may reach its pods from an address. Another CNI gives it further ones for that,
/// such as a bridge's.
#[global]
pub fn is_node_for_pods(addr: &Ip) -> bool {
    let mut kind = 0;
    NODE_ADDRS.read(*addr, &mut kind)
        && (kind == NODE_OWN || (kind != NODE_POD && is_on(ConfigFlags::CHAINED)))
}

/// Whether the host stack delivers to an address: its own, or that of a pod of another CNI.
#[global]
pub fn is_host_local(addr: &Ip) -> bool {
    NODE_ADDRS.contains(*addr)
}

/// Whether an address is one of the node's SNAT addresses.
#[global]
pub fn is_snat_addr(addr: &Ip) -> bool {
    let block = config().and_then(|config| config.snat_block(addr.is_v4()));
    block.is_some_and(|(first, host_bits)| {
        let [a, b, c, d] = addr.words();
        // The last byte is the highest of its word.
        let d = d & !(u32::from(host_bits) << 24);
        let first = first.words();
        d == first[3] && c == first[2] && b == first[1] && a == first[0]
    })
}

/// The cluster's prefix that an address is in; `None` if it is outside the cluster. Unlike a hash
/// map, a trie keeps a replaced node until the programs that may read it have ended.
#[inline(always)]
pub fn remote(addr: &Ip) -> Option<&'static Remote> {
    IPCACHE.get(&Key::new(128, *addr))
}

/// The flags of an address's prefix, and [`RemoteFlags::IN_CLUSTER`].
#[global]
pub fn remote_flags(addr: &Ip) -> RemoteFlags {
    remote(addr).map_or(RemoteFlags::empty(), |remote| {
        remote.flags | RemoteFlags::IN_CLUSTER
    })
}

/// Whether it is the address of a pod, on any node.
#[inline(always)]
pub fn is_pod_ip(addr: &Ip) -> bool {
    remote_flags(addr).contains(RemoteFlags::PODS)
}

/// Finds the node's addresses on an external interface.
#[global]
pub fn find_interface(ifindex: u32, interface: &mut Interface) -> bool {
    INTERFACES.read(ifindex, interface)
}

/// Whether an interface is an external one, which has the host's programs.
#[global]
pub fn is_uplink(ifindex: u32) -> bool {
    INTERFACES.contains(ifindex)
}

/// The external interface that a frame with a VLAN id is addressed to; 0 if XDP leaves the frame.
#[global]
pub fn find_xdp_interface(frame: Frame, vlan: u32) -> u32 {
    let Some([first, second]) = frame.words(0) else {
        return 0;
    };
    let [a, b, c, d] = first.to_ne_bytes();
    let [e, f, ..] = second.to_ne_bytes();
    XDP_DEVICES.read_or_default(XdpDevice {
        ifindex: frame.device(),
        mac: [a, b, c, d, e, f],
        vlan: vlan as u16,
    })
}

/// [`Interface::is_secondary`] of an interface.
#[inline(always)]
pub fn is_secondary(ifindex: u32) -> bool {
    config().is_some_and(|config| config.secondary_interfaces >> (ifindex % u64::BITS) & 1 != 0)
        && has_secondary_row(ifindex)
}

#[global]
fn has_secondary_row(ifindex: u32) -> bool {
    INTERFACES.read_or_default(ifindex).is_secondary != 0
}

/// Finds the gateway of a pod, or an egress address that this node has.
#[global]
pub fn find_egress(addr: &Ip, egress: &mut Egress) -> bool {
    is_on(ConfigFlags::EGRESS) && EGRESS.read(*addr, egress)
}
