//! The node's settings for the programs.

use crate::Ip;

/// Flag of [`Config::flags`]: programs write their debug lines to `AYA_LOGS`.
pub const CONFIG_DEBUG: u32 = 1 << 0;
/// Flag of [`Config::flags`]: another CNI runs the pods' network. Packets to backends may then
/// leave by any link that has a route.
pub const CONFIG_FOREIGN: u32 = 1 << 1;

/// Flag of [`Config::flags`]: packets of pods that leave the cluster get the node's address (SNAT).
pub const CONFIG_MASQUERADE: u32 = 1 << 2;
/// Flag of [`Config::flags`]: somebody watches flows, so programs report events.
pub const CONFIG_WATCHED: u32 = 1 << 3;
/// Flag of [`Config::flags`]: a watcher follows connections, so programs also report decisions
/// about packets that go on.
pub const CONFIG_FOLLOWED: u32 = 1 << 4;
/// Flag of [`Config::flags`]: `EGRESS` may have entries.
pub const CONFIG_EGRESS: u32 = 1 << 5;

/// Value of `NODE_ADDRS`: an address of the node's own.
pub const NODE_OWN: u32 = 0;
/// Value of `NODE_ADDRS`: the address of a pod on this node whose network another CNI runs. The
/// node's stack routes to it.
pub const NODE_POD: u32 = 1;

/// The one row of `CONFIG`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Cookie of the node's network namespace. Loopback is an address for node ports in this
    /// namespace only, not inside pods.
    pub netns_cookie: u64,
    /// `CONFIG_*` flags.
    pub flags: u32,
    /// [`crate::ABI_VERSION`] of the daemon that wrote the maps.
    pub abi: u32,
    /// First node port, host order.
    pub node_port_min: u16,
    /// Last node port, host order.
    pub node_port_max: u16,
    /// First port for flows with the node's address, host order.
    pub nat_port_min: u16,
    /// Last such port, host order.
    pub nat_port_max: u16,
    /// Interface index of the tunnel's device; 0 where there is none.
    pub overlay: u32,
    /// The tunnel's network identifier.
    pub vni: u32,
    /// The node's IPv4 address in its Node object; unspecified if it has none.
    pub node_v4: Ip,
    /// The same for IPv6.
    pub node_v6: Ip,
}

/// Value of `LINKS`, by interface index: the node's addresses on a link to the outside.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Its IPv4 address; unspecified if it has none.
    pub v4: Ip,
    /// Its IPv6 address.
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
