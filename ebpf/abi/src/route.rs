//! The MTUs of the node's IPv6 routes, which `bpf_fib_lookup` ignores unless they are locked.

use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, TrieKey};

maps! {
    mod route;

    /// IPv6 routes that have an MTU, and the more specific ones that override them.
    ROUTE_MTU: LpmTrie<RoutePrefix, u32> by Daemon {
        entries: 65_536,
        is_in_events: true,
        value_name: "mtu",
    }
}

/// A route, as far as `bpf_fib_lookup` reveals it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RouteKey {
    /// Index of the outgoing interface.
    pub ifindex: u32,
    /// The route's metric.
    pub metric: u32,
    /// The gateway; unspecified if the destination is a neighbor.
    pub gateway: Ip,
    /// The destination.
    pub dst: Ip,
}

/// Key of `ROUTE_MTU`. The value is the MTU, or 0 if the route has none.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoutePrefix {
    /// Length of the prefix of `key`, at least [`RouteKey::NEXT_HOP_BITS`]; host order.
    pub bits: u32,
    /// The key.
    pub key: RouteKey,
}

impl RouteKey {
    /// Bits of the fields before the destination.
    pub const NEXT_HOP_BITS: u32 = 32 + 32 + 128;
    /// Prefix length of a whole key, for lookups.
    pub const BITS: u32 = Self::NEXT_HOP_BITS + 128;
}

impl TrieKey for RoutePrefix {
    type Data = RouteKey;
}

layout! {
    RouteKey = 40,
    RoutePrefix = 44,
}
