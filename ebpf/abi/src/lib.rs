//! The ABI between the eBPF programs and the daemon: map names, sizes, keys and values.
//!
//! Every type is `repr(C)`, has explicit padding and has its size asserted, because the
//! kernel compares and hashes keys as bytes. Addresses and ports are in network order, all else is
//! in host order. Every change of a layout raises [`ABI_VERSION`].
//!
//! Each module declares its maps beside their keys and values. [`MAPS`] lists all of them.

#![no_std]

mod activity;
mod affinity;
mod announce;
mod balance;
mod capture;
mod claim;
mod config;
mod conntrack;
mod domain;
mod endpoint;
mod event;
mod flags;
mod flood;
mod ip;
mod ipcache;
mod kernel;
mod lru;
mod map;
mod metric;
mod name;
mod net;
mod origin;
mod plain;
mod policy;
mod port_range;
mod route;
mod sealed;
mod service;
mod session;
mod sleep;
mod stats;
mod traffic;
mod xdp;

pub use bitflags::Flags;
pub use ip::Ip;
pub use map::{
    ABI_VERSION, F_MMAPABLE, F_NO_PREALLOC, InExplain, Map, MapKind, MapSpec, Stored, TrieKey,
    Writer,
};
pub use net::{Be16, Ip4, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};
pub use plain::Plain;

map::modules_with_maps! {
    activity,
    affinity,
    announce,
    balance,
    capture,
    claim,
    config,
    conntrack,
    domain,
    endpoint,
    event,
    flood,
    ipcache,
    kernel,
    lru,
    metric,
    name,
    origin,
    policy,
    port_range,
    route,
    sealed,
    service,
    session,
    sleep,
    stats,
    traffic,
    xdp,
}
