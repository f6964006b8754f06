//! Addresses that one node has at a time: those for which it answers ARP and neighbour discovery,
//! and those with which pods leave the cluster.

use crate::{Ip, Mac};

/// Key of `ANNOUNCED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AnnouncedKey {
    /// The address that neighbours ask for.
    pub addr: Ip,
    /// Interface index of the link on which they ask.
    pub ifindex: u32,
}

/// Value of `ANNOUNCED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Announced {
    /// The end of the answers, in nanoseconds since boot. Without a daemon, a node would not learn
    /// that another one has the address.
    pub until_ns: u64,
    /// The link's Ethernet address.
    pub mac: Mac,
    /// Zero.
    pub pad: [u8; 2],
}

/// Value of `EGRESS`, whose key is the address of a pod. On its gateway, an egress address is a key
/// too.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Egress {
    /// The source address outside the cluster, if this node is the gateway; else [`Ip::NONE`].
    pub addr: Ip,
    /// An address in the pod CIDR of the gateway, if that is another node; else [`Ip::NONE`].
    pub via: Ip,
}
