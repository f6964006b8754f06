//! The ABI between the eBPF programs and the daemon: map names, sizes, keys and values.
//!
//! Every type is `repr(C)`, has explicit padding and has its size asserted below, because the
//! kernel compares and hashes keys as bytes. Addresses and ports are in network order, all else is
//! in host order. Every change of a layout raises [`ABI_VERSION`].

#![no_std]

mod affinity;
mod announce;
mod balance;
mod capture;
mod config;
mod conntrack;
mod domain;
mod endpoint;
mod event;
mod flags;
mod ip;
mod ipcache;
mod kernel;
mod map;
mod metric;
mod name;
mod net;
mod origin;
mod policy;
mod port_range;
mod route;
mod sealed;
mod service;
mod sleep;
mod stats;
mod traffic;

pub use affinity::{Affinity, AffinityKey};
pub use announce::{Announced, AnnouncedKey, Egress};
pub use balance::{Attempt, BackendKey};
pub use bitflags::Flags;
pub use capture::{Capture, PacketHeader, SNAP_LEN_MAX, Stage, TcProgram};
pub use config::{
    Config, ConfigFlags, Interface, NODE_OWN, NODE_POD, NODE_SECONDARY, is_daemon_thread,
};
pub use conntrack::{
    CT_COUNTERS, CT_SWEEP_ROWS, CT_TICK_BITS, CtCache, CtCounts, CtEntry, CtEntryFlags, CtImport,
    CtKind, CtRow, CtState, CtStatus, CtStatusFlags, CtSweep, CtTimeouts, CtTransport, CtVerdict,
    FragmentKey, FragmentPorts, Tuple, ZONE_FOREIGN, ZONE_NODE,
};
pub use domain::{RESOLVED_PATTERNS_MAX, Resolved, ResolvedKey};
pub use endpoint::{Endpoint, EndpointFlags, Mac, PodNetns};
pub use event::{
    FlowEvent, FlowVerdict, FlowWatch, REASON_ALLOWED, REASON_PORT_UNREACHABLE, REASON_RESET,
    REASON_UNANSWERED, REASON_UNKNOWN_BACKEND, REASON_UNKNOWN_PORT, RECENT_GAP_ROW,
    RECENT_PER_MINUTE_MAX, Recent, RecentKey, WATCHED_SERVICES_MAX, WATCHES_MAX, WatchedVerdicts,
    reason_name,
};
pub use ip::Ip;
pub use ipcache::{OVERLAY_VNI, PrefixKey, Remote, RemoteFlags, TUNNEL_MAC, TUNNEL_PORT};
pub use kernel::{
    KERNEL_EVENTS_PER_SECOND_MAX, KERNEL_LISTEN_OVERFLOW, KERNEL_REASONS, KernelLayout,
    REASON_KERNEL,
};
pub use map::{
    ABI_VERSION, AFFINITY, ANNOUNCED, ATTEMPTS, BACKENDS, BLOCKS, CAPTURE, CAPTURE_FILTER, CONFIG,
    CONNECTIONS, CONNTRACK, CT_BYTES, CT_COUNTS, CT_INDEX, DOMAINS, EGRESS, ENDPOINTS, F_MMAPABLE,
    F_NO_PREALLOC, FLOW_EVENTS, FRAGMENTS, IDENTITIES, INHERITED, INTERFACES, IPCACHE,
    KERNEL_DROPS, KERNEL_LAYOUT, LAST_USED, LOGS, MAGLEV, MAPS, METRICS, MapKind, MapSpec, NAMES,
    NODE_ADDRS, PACKETS, POD_NETNS, POLICY, POLICY_HITS, POLICY_STATE, POLICY_VERSION, PORT_RANGES,
    RECENT, RECENT_RATES, RESOLVED, ROUND_ROBIN, ROUTE_MTU, SOCK_ORIGIN, SOURCES, SUSPECTS, SVC,
    SVC_STATS, TRAFFIC, UDP_ORIGIN, WAITING, WATCHES, WRITES, size,
};
pub use metric::{Counter, Metric};
pub use name::{NAME_ENDPOINT, NAME_LEN_MAX, NAME_NODE, NAME_POLICY, NAME_SERVICE, Name, NameKey};
pub use net::{Be16, Ip4, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};
pub use origin::{
    Origin, PARKING_PORT, SockFlags, SockOrigin, SockTransport, TcpConnect, UdpOriginKey,
};
pub use policy::{
    ACTION_ACCEPT, ACTION_DENY, ACTION_PASS, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, BlockKey,
    BlockPrefix, PEER_ANY_POD, PEER_ANYONE, PEER_OTHER_NODES, PEER_UNKNOWN_POD, POLICY_AUDIT,
    POLICY_BITS, POLICY_BITS_PEER, POLICY_BITS_PROTO, POLICY_EGRESS, POLICY_INGRESS, Peer,
    PolicyEpoch, PolicyKey, PolicyPrefix, PolicyRow, PolicyRule, SUBJECT_NODE, TIER_ADMIN,
    TIER_BASELINE, TIER_DEFAULT, TIER_NETWORK_POLICY, Versioned,
};
pub use port_range::{PortKey, PortPrefix, RangeTarget};
pub use route::{RouteKey, RoutePrefix};
pub use sealed::Sealed;
pub use service::{
    Backend, BackendFlags, MaglevRow, SCOPE_EXTERNAL, SCOPE_INTERNAL, Source, SourcePrefix, Svc,
    SvcFlags, SvcKey,
};
pub use sleep::{WAITING_FRAME_LEN_MAX, WAITING_PER_TICK_MAX, WaitingHeader, last_used_row};
pub use stats::{LATENCY_BUCKETS, RuleKey, ServiceStats, latency_floor_us};
pub use traffic::{OWNER_OUTSIDE, TrafficBytes, TrafficKey};

macro_rules! layout {
    ($($type:ty = $size:literal),+ $(,)?) => {
        $(const _: () = assert!(size_of::<$type>() == $size);)+
        $(
            // SAFETY: the type is `repr(C)` and made of integers and byte arrays. The assertion
            // above and explicit padding leave no undefined byte in it.
            #[cfg(feature = "user")]
            unsafe impl aya::Pod for $type {}
        )+
    };
}

layout! {
    Capture = 24,
    PacketHeader = 32,
    WaitingHeader = 80,
    FlowEvent = 72,
    FlowWatch = 112,
    RecentKey = 48,
    Recent = 16,
    KernelLayout = 304,
    ServiceStats = 216,
    RuleKey = 8,
    TrafficKey = 36,
    TrafficBytes = 16,
    AffinityKey = 20,
    Affinity = 32,
    AnnouncedKey = 20,
    Announced = 16,
    Egress = 32,
    Ip4 = 4,
    Ip = 16,
    Be16 = 2,
    SvcKey = 20,
    Svc = 32,
    MaglevRow = 8,
    Backend = 32,
    BackendKey = 24,
    Attempt = 8,
    Source = 20,
    SourcePrefix = 24,
    PortPrefix = 24,
    RangeTarget = 8,
    Endpoint = 32,
    PodNetns = 8,
    PrefixKey = 20,
    Remote = 24,
    SockOrigin = 44,
    UdpOriginKey = 32,
    Origin = 24,
    Config = 288,
    Interface = 56,
    RouteKey = 40,
    RoutePrefix = 44,
    Counter = 16,
    NameKey = 8,
    Name = 256,
    PolicyKey = 12,
    PolicyPrefix = 16,
    Versioned<PolicyRow> = 40,
    Versioned<Peer> = 24,
    Versioned<u32> = 16,
    BlockPrefix = 24,
    ResolvedKey = 20,
    Resolved = 308,
    PolicyEpoch = 8,
    Tuple = 40,
    CtEntry = 56,
    CtRow = 64,
    CtCounts = 65_544,
    CtSweep = 20,
    CtImport = 120,
    FragmentKey = 36,
    FragmentPorts = 8,
}
