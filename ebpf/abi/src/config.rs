//! Per-node datapath configuration.

use crate::Ip;

/// Flag of [`Config::flags`]: programs write their debug lines to `AYA_LOGS`.
pub const CONFIG_DEBUG: u32 = 1 << 0;
/// Flag of [`Config::flags`]: another CNI manages the pod network. Packets to backends may then
/// leave through any interface that has a route.
pub const CONFIG_FOREIGN: u32 = 1 << 1;

/// Flag of [`Config::flags`]: pod traffic that leaves the cluster is masqueraded (SNAT).
pub const CONFIG_MASQUERADE: u32 = 1 << 2;
/// Flag of [`Config::flags`]: a flow watcher is active, so programs emit events.
pub const CONFIG_WATCHED: u32 = 1 << 3;
/// Flag of [`Config::flags`]: a watcher traces connections, so programs also report decisions about
/// forwarded packets.
pub const CONFIG_FOLLOWED: u32 = 1 << 4;
/// Flag of [`Config::flags`]: `EGRESS` may have entries.
pub const CONFIG_EGRESS: u32 = 1 << 5;

/// Value of `NODE_ADDRS`: one of the node's own addresses.
pub const NODE_OWN: u32 = 0;
/// Value of `NODE_ADDRS`: the address of a local pod managed by another CNI. The host stack routes
/// to it.
pub const NODE_POD: u32 = 1;

/// The one row of `CONFIG`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Cookie of the host network namespace. Node ports are served on loopback only there, not in
    /// pods.
    pub netns_cookie: u64,
    /// `CONFIG_*` flags.
    pub flags: u32,
    /// [`crate::ABI_VERSION`] of the daemon that wrote the maps.
    pub abi: u32,
    /// First node port, host order.
    pub node_port_min: u16,
    /// Last node port, host order.
    pub node_port_max: u16,
    /// First SNAT port, host order.
    pub nat_port_min: u16,
    /// Last SNAT port, host order.
    pub nat_port_max: u16,
    /// Interface index of the tunnel device; 0 if there is none.
    pub overlay: u32,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The node's IPv4 address in its Node object; unspecified if it has none.
    pub node_v4: Ip,
    /// The same for IPv6.
    pub node_v6: Ip,
    /// The smallest MTU in `ROUTE_MTU`; 0 if there is none. Only larger packets are looked up.
    pub route_mtu_min: u32,
    /// Zero.
    pub pad: u32,
}

/// Value of `LINKS`, by interface index: the node's addresses on an external interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The IPv4 address; unspecified if it has none.
    pub v4: Ip,
    /// The IPv6 address.
    pub v6: Ip,
    /// Next hop of its IPv6 default route; unspecified if it has none.
    pub gateway_v6: Ip,
}

impl Link {
    /// The address of a family.
    #[inline(always)]
    pub const fn addr(&self, v4: bool) -> Ip {
        if v4 { self.v4 } else { self.v6 }
    }
}
