//! What `bpf_fib_lookup` does not tell about the node's routes: whether they depend on the flow,
//! and the MTUs of IPv6 routes that are not locked.

use crate::map::maps;
use crate::plain::layout;
use crate::{InExplain, Ip, TrieKey};

maps! {
    mod route;

    /// IPv6 routes that have an MTU, and the more specific ones that override them.
    ROUTE_MTU: LpmTrie<RoutePrefix, u32> by Daemon {
        entries: 65_536,
        is_in_events: true,
        value_name: "mtu",
    }

    /// The time of the monotonic clock until which routes are known to depend on the destination
    /// alone, so that flows may share a next hop. Each write also empties the hop cache (ADR 387).
    ROUTE_LEASE: Array<u32, u64> by Daemon {
        entries: 1,
        in_explain: InExplain::Empty,
        value_name: "until_ns",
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
