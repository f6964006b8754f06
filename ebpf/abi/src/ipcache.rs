//! The IP cache: maps cluster prefixes to nodes.

use crate::Ip;

/// Flag of [`Remote::flags`]: the prefix contains pod addresses.
pub const REMOTE_PODS: u32 = 1 << 0;
/// Flag of [`Remote::flags`]: the prefix is a node address.
pub const REMOTE_NODE: u32 = 1 << 1;
/// Flag of [`Remote::flags`]: the prefix is reached through the tunnel.
pub const REMOTE_TUNNEL: u32 = 1 << 2;

/// Default UDP port of the tunnel: the Linux default for VXLAN.
pub const TUNNEL_PORT: u16 = 8472;
/// Source and destination MAC address of encapsulated packets. The receiver ignores them.
pub const TUNNEL_MAC: crate::Mac = [0x0a, 0x76, 0, 0, 0, 1];
/// Network identifier of the cluster's tunnel.
pub const OVERLAY_VNI: u32 = 0x73_6b_70;

/// Key of `IPCACHE`. The kernel expects the length of the prefix in bits, host order, and then the
/// bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrefixKey {
    /// Length of the prefix. IPv4 prefixes have [`Ip::MAPPED_BITS`] more.
    pub bits: u32,
    /// The address.
    pub addr: Ip,
}

/// Value of `IPCACHE`. Packets to addresses without a prefix here leave the cluster.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Remote {
    /// The node that owns the prefix (the tunnel endpoint). [`Ip::NONE`] for configured prefixes.
    pub node: Ip,
    /// `REMOTE_*` flags.
    pub flags: u32,
    /// Id of the node, a key of `NAMES`; 0 is none.
    pub id: u32,
}
