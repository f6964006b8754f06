//! Addresses owned by one node at a time: L2 announcements (ARP, NDP) and egress IPs.

use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, Mac, Sealed};

maps! {
    mod announce;

    /// Addresses for which the node answers ARP and neighbor discovery.
    ANNOUNCED: Hash<AnnouncedKey, Sealed<Announced>> by Daemon {
        // One row per address and interface.
        entries: 16_384,
        is_in_events: true,
        kept_or_else: Some("ARP and NDP requests briefly go unanswered"),
    }

    /// Pods that leave the cluster with an egress address.
    EGRESS: Hash<Ip, Sealed<Egress>> by Daemon {
        entries: 65_536,
        is_in_events: true,
        kept_or_else: Some("pods briefly use their node's address instead of their egress IP"),
    }
}

/// Key of `ANNOUNCED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AnnouncedKey {
    /// The announced address.
    pub addr: Ip,
    /// Index of the interface on which it is announced.
    pub ifindex: u32,
}

/// Value of `ANNOUNCED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Announced {
    /// Expiry time, in nanoseconds since boot. Without it, a node whose daemon is down would keep
    /// answering after the address has moved.
    pub until_ns: u64,
    /// The interface's MAC address.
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

layout! {
    AnnouncedKey = 20,
    Announced = 16,
    Egress = 32,
}
