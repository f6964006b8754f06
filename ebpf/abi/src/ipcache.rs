//! The IP cache: maps cluster prefixes to nodes.

use crate::flags::flags;
use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, TrieKey};

maps! {
    mod ipcache;

    /// Cluster prefixes: the node that owns each, and how to reach it.
    IPCACHE: LpmTrie<PrefixKey, Remote> by Daemon {
        // Three rows for each node and family, and the CIDRs that an operator lists.
        entries: 65_536,
        grows: true,
        is_in_events: true,
    }

    /// The SNAT addresses of all nodes, with the node's address of the same family. Policies see
    /// that instead (ADR 375).
    SNAT_ADDRS: LpmTrie<PrefixKey, Ip> by Daemon {
        // One row for each node and family.
        entries: 65_536,
        grows: true,
    }
}

flags! {
    /// Flags of [`Remote::flags`].
    pub struct RemoteFlags: u32 {
        /// The prefix contains pod addresses.
        const PODS = 1 << 0;
        /// The prefix is a node address.
        const NODE = 1 << 1;
        /// The prefix is reached through the tunnel.
        const TUNNEL = 1 << 2;
        /// The prefix contains the pods of a linked cluster, which the host's routes lead to.
        /// Packets take the fast path of [`Self::PODS`]. Policies treat the addresses as external.
        const LINKED = 1 << 3;
        /// The address is in some prefix, even one without other flags. Programs add this to the
        /// result of a lookup, and it is never stored in the map.
        const IN_CLUSTER = 1 << 16;
    }
}

impl RemoteFlags {
    /// Whether the prefix has the pods of this or a linked cluster, and so no Service's address.
    #[inline(always)]
    #[must_use]
    pub const fn has_pods(self) -> bool {
        self.intersects(Self::PODS.union(Self::LINKED))
    }
}

/// Default UDP port of the tunnel: the Linux default for VXLAN.
pub const TUNNEL_PORT: u16 = 8472;
/// Source and destination MAC address of encapsulated packets. The receiver ignores them.
pub const TUNNEL_MAC: crate::Mac = [0x0a, 0x76, 0, 0, 0, 1];
/// Network identifier of the cluster's tunnel.
pub const OVERLAY_VNI: u32 = 0x73_6b_70;

/// Key of `IPCACHE` and `SNAT_ADDRS`. The kernel expects the length of the prefix in bits, host
/// order, and then the bytes.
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
    /// What the prefix contains, and how it is reached.
    pub flags: RemoteFlags,
    /// Id of the node, a key of `NAMES`; 0 is none.
    pub id: u32,
}

impl TrieKey for PrefixKey {
    type Data = Ip;
}

layout! {
    PrefixKey = 20,
    Remote = 24,
}
