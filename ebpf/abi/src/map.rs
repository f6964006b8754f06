//! The maps: names, types, layouts, flags and default sizes.

use crate::{
    Affinity, AffinityKey, Announced, AnnouncedKey, Attempt, Backend, BackendKey, BlockPrefix,
    Capture, Config, Counter, CtCounts, CtEntry, CtRow, Egress, Endpoint, FlowWatch, FragmentKey,
    FragmentPorts, Interface, Ip, KERNEL_REASONS, KernelLayout, MaglevRow, Metric, Name, NameKey,
    Origin, Peer, PodNetns, PolicyEpoch, PolicyPrefix, PolicyRow, PortPrefix, PrefixKey,
    RangeTarget, Recent, RecentKey, Remote, Resolved, ResolvedKey, RoutePrefix, RuleKey, Sealed,
    ServiceStats, SockOrigin, SourcePrefix, Svc, SvcKey, TrafficBytes, TrafficKey, Tuple,
    UdpOriginKey, Versioned, WATCHES_MAX,
};

/// Incremented when a map's layout or meaning changes. The daemon then repopulates its own maps
/// (ADR 166) and copies those that programs write. Their values may only grow at the end, where 0
/// must mean the previous behaviour. A map with a new meaning needs a new name.
pub const ABI_VERSION: u32 = 17;

/// `BPF_F_NO_PREALLOC`.
pub const F_NO_PREALLOC: u32 = 1;
/// `BPF_F_MMAPABLE`.
pub const F_MMAPABLE: u32 = 1 << 10;

/// Default sizes, in entries.
pub mod size {
    /// `SVC`.
    pub const SVC: usize = 32_768;
    /// `BACKENDS`.
    pub const BACKENDS: usize = 32_768;
    /// `MAGLEV`, four slots each: enough for some 60 Services of 25 backends.
    pub const MAGLEV: usize = 65_536;
    /// `CONNECTIONS`: backends that are chosen by their connections, and have clients on this node.
    pub const CONNECTIONS: usize = 16_384;
    /// `ROUND_ROBIN`: services with round robin that have clients on this node.
    pub const ROUND_ROBIN: usize = 16_384;
    /// `ATTEMPTS`.
    pub const ATTEMPTS: usize = 16_384;
    /// `SUSPECTS`, in bytes: one page of the largest size.
    pub const SUSPECTS: usize = 1 << 16;
    /// `WAITING`, in bytes: some 1,500 SYNs.
    pub const WAITING: usize = 1 << 18;
    /// `LAST_USED`. Services whose ids differ by this number keep each other awake.
    pub const LAST_USED: usize = 1 << 17;
    /// `UDP_ORIGIN`.
    pub const UDP_ORIGIN: usize = 16_384;
    /// `AFFINITY`.
    pub const AFFINITY: usize = 32_768;
    /// `ENDPOINTS` and `POD_NETNS`.
    pub const ENDPOINTS: usize = 4_096;
    /// `IPCACHE`: three rows for each node and family, and the CIDRs that an operator lists.
    pub const IPCACHE: usize = 65_536;
    /// `SOURCES`.
    pub const SOURCES: usize = 65_536;
    /// `PORT_RANGES`: twice what the limits of Services admit. Only used entries take memory.
    pub const PORT_RANGES: usize = 1 << 21;
    /// `NODE_ADDRS`: the node's addresses, and those of local pods managed by another CNI.
    pub const NODE_ADDRS: usize = 2_048;
    /// `INTERFACES`.
    pub const INTERFACES: usize = 256;
    /// `ROUTE_MTU`.
    pub const ROUTE_MTU: usize = 65_536;
    /// `ANNOUNCED`: one row per address and interface.
    pub const ANNOUNCED: usize = 16_384;
    /// `EGRESS`.
    pub const EGRESS: usize = 65_536;
    /// `NAMES`.
    pub const NAMES: usize = 32_768;
    /// `IDENTITIES`.
    pub const IDENTITIES: usize = 32_768;
    /// `BLOCKS`.
    pub const BLOCKS: usize = 65_536;
    /// `POLICY`.
    pub const POLICY: usize = 1_048_576;
    /// `DOMAINS`.
    pub const DOMAINS: usize = 32_768;
    /// `RESOLVED`.
    pub const RESOLVED: usize = 131_072;
    /// `CONNTRACK`. One owner may use six sevenths, which is over 200,000 connections.
    pub const CONNTRACK: usize = 245_760;
    /// `CT_INDEX`.
    pub const CT_INDEX: usize = 2 * CONNTRACK;
    /// `INHERITED`.
    pub const INHERITED: usize = 32_768;
    /// `FRAGMENTS`.
    pub const FRAGMENTS: usize = 8_192;
    /// `SVC_STATS`: services that have clients on this node.
    pub const SVC_STATS: usize = 65_536;
    /// `TRAFFIC`: pairs of a client and a server whose connections have ended in the last minute.
    pub const TRAFFIC: usize = 32_768;
    /// `POLICY_HITS`.
    pub const POLICY_HITS: usize = 65_536;
    /// `FLOW_EVENTS`, in bytes: some 13,000 events.
    pub const FLOW_EVENTS: usize = 1 << 20;
    /// `RECENT`.
    pub const RECENT: usize = 16_384;
    /// `RECENT_RATES`.
    pub const RECENT_RATES: usize = 4_096;
    /// `CAPTURE_FILTER`.
    pub const CAPTURE_FILTER: usize = 4_096;
    /// `PACKETS`, in bytes: some 650 packets of 1,500 bytes.
    pub const PACKETS: usize = 1 << 20;
}

/// The subset of the kernel's `bpf_map_type` that Skep uses.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKind {
    /// `BPF_MAP_TYPE_HASH`
    Hash = 1,
    /// `BPF_MAP_TYPE_ARRAY`
    Array = 2,
    /// `BPF_MAP_TYPE_PERCPU_HASH`
    PerCpuHash = 5,
    /// `BPF_MAP_TYPE_PERCPU_ARRAY`
    PerCpuArray = 6,
    /// `BPF_MAP_TYPE_LRU_HASH`
    LruHash = 9,
    /// `BPF_MAP_TYPE_LPM_TRIE`
    LpmTrie = 11,
    /// `BPF_MAP_TYPE_SK_STORAGE`
    SkStorage = 24,
    /// `BPF_MAP_TYPE_RINGBUF`
    RingBuf = 27,
}

impl MapKind {
    /// The name as `bpftool` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::Array => "array",
            Self::PerCpuHash => "percpu_hash",
            Self::PerCpuArray => "percpu_array",
            Self::LruHash => "lru_hash",
            Self::LpmTrie => "lpm_trie",
            Self::SkStorage => "sk_storage",
            Self::RingBuf => "ringbuf",
        }
    }
}

/// Layout of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSpec {
    /// The name, which is also the name of its pin.
    pub name: &'static str,
    /// The type.
    pub kind: MapKind,
    /// Key size in bytes.
    pub key_size: u32,
    /// Value size in bytes.
    pub value_size: u32,
    /// `BPF_F_*` flags.
    pub flags: u32,
    /// Default number of entries; bytes of a ring buffer.
    pub entries: u32,
    /// Whether values are [`Sealed`]. Their size includes the seal.
    pub is_sealed: bool,
}

const fn map<K, V>(name: &'static str, kind: MapKind, flags: u32, entries: usize) -> MapSpec {
    MapSpec {
        name,
        kind,
        key_size: size_of::<K>() as u32,
        value_size: size_of::<V>() as u32,
        flags,
        entries: entries as u32,
        is_sealed: false,
    }
}

const fn sealed<K, V>(name: &'static str, kind: MapKind, flags: u32, entries: usize) -> MapSpec {
    assert!(align_of::<K>() >= 4 && align_of::<V>() >= 4);
    MapSpec {
        is_sealed: true,
        ..map::<K, Sealed<V>>(name, kind, flags, entries)
    }
}

/// Services, by address and port.
pub const SVC: MapSpec = sealed::<SvcKey, Svc>("SVC", MapKind::Hash, F_NO_PREALLOC, size::SVC);
/// Backends. A service has a range of rows.
pub const BACKENDS: MapSpec =
    map::<u32, Backend>("BACKENDS", MapKind::Array, F_MMAPABLE, size::BACKENDS);
/// Maglev tables, and weighted round-robin schedules. A service has a range of rows.
pub const MAGLEV: MapSpec =
    map::<u32, MaglevRow>("MAGLEV", MapKind::Array, F_MMAPABLE, size::MAGLEV);
/// Open TCP connections of backends, for least connections. A number may be below 0 for a while.
pub const CONNECTIONS: MapSpec = map::<BackendKey, i32>(
    "CONNECTIONS",
    MapKind::Hash,
    F_NO_PREALLOC,
    size::CONNECTIONS,
);
/// The next position of round robin, by the service's id.
pub const ROUND_ROBIN: MapSpec = map::<u32, u32>(
    "ROUND_ROBIN",
    MapKind::Hash,
    F_NO_PREALLOC,
    size::ROUND_ROBIN,
);
/// Connection attempts that no backend has accepted yet.
pub const ATTEMPTS: MapSpec = map::<u32, Attempt>("ATTEMPTS", MapKind::Array, 0, size::ATTEMPTS);
/// Backends that have accepted no connection for a while, each as a [`BackendKey`].
pub const SUSPECTS: MapSpec = map::<(), ()>("SUSPECTS", MapKind::RingBuf, 0, size::SUSPECTS);
/// Client prefixes that may call a service with `loadBalancerSourceRanges`.
pub const SOURCES: MapSpec =
    map::<SourcePrefix, u32>("SOURCES", MapKind::LpmTrie, F_NO_PREALLOC, size::SOURCES);
/// Blocks of ports that share the frontend of another port.
pub const PORT_RANGES: MapSpec = map::<PortPrefix, RangeTarget>(
    "PORT_RANGES",
    MapKind::LpmTrie,
    F_NO_PREALLOC,
    size::PORT_RANGES,
);
/// Packets that wait for a service to wake, each after a [`crate::WaitingHeader`].
pub const WAITING: MapSpec = map::<(), ()>("WAITING", MapKind::RingBuf, 0, size::WAITING);
/// When each service that scales to zero was last used, in nanoseconds of the monotonic clock.
pub const LAST_USED: MapSpec =
    map::<u32, u64>("LAST_USED", MapKind::Array, F_MMAPABLE, size::LAST_USED);
/// The latest translation of a socket.
pub const SOCK_ORIGIN: MapSpec =
    map::<i32, SockOrigin>("SOCK_ORIGIN", MapKind::SkStorage, F_NO_PREALLOC, 0);
/// Earlier translations of UDP sockets.
pub const UDP_ORIGIN: MapSpec =
    sealed::<UdpOriginKey, Origin>("UDP_ORIGIN", MapKind::LruHash, 0, size::UDP_ORIGIN);
/// Backends by client, for services with session affinity.
pub const AFFINITY: MapSpec =
    sealed::<AffinityKey, Affinity>("AFFINITY", MapKind::LruHash, 0, size::AFFINITY);
/// Endpoints of this node.
pub const ENDPOINTS: MapSpec =
    sealed::<Ip, Endpoint>("ENDPOINTS", MapKind::Hash, F_NO_PREALLOC, size::ENDPOINTS);
/// Network namespaces of the endpoints, for the socket hooks.
pub const POD_NETNS: MapSpec =
    sealed::<u64, PodNetns>("POD_NETNS", MapKind::Hash, F_NO_PREALLOC, size::ENDPOINTS);
/// Cluster prefixes: the node that owns each, and how to reach it.
pub const IPCACHE: MapSpec =
    map::<PrefixKey, Remote>("IPCACHE", MapKind::LpmTrie, F_NO_PREALLOC, size::IPCACHE);
/// The node's own addresses, which serve node ports.
pub const NODE_ADDRS: MapSpec =
    sealed::<Ip, u32>("NODE_ADDRS", MapKind::Hash, F_NO_PREALLOC, size::NODE_ADDRS);
/// The node's external interfaces.
pub const INTERFACES: MapSpec =
    sealed::<u32, Interface>("INTERFACES", MapKind::Hash, 0, size::INTERFACES);
/// IPv6 routes that have an MTU, and the more specific ones that override them.
pub const ROUTE_MTU: MapSpec = map::<RoutePrefix, u32>(
    "ROUTE_MTU",
    MapKind::LpmTrie,
    F_NO_PREALLOC,
    size::ROUTE_MTU,
);
/// Addresses for which the node answers ARP and neighbour discovery.
pub const ANNOUNCED: MapSpec =
    sealed::<AnnouncedKey, Announced>("ANNOUNCED", MapKind::Hash, F_NO_PREALLOC, size::ANNOUNCED);
/// Pods that leave the cluster with an egress address.
pub const EGRESS: MapSpec =
    sealed::<Ip, Egress>("EGRESS", MapKind::Hash, F_NO_PREALLOC, size::EGRESS);
/// Pods of the cluster, with their identities.
pub const IDENTITIES: MapSpec =
    sealed::<Ip, Versioned<Peer>>("IDENTITIES", MapKind::Hash, F_NO_PREALLOC, size::IDENTITIES);
/// CIDRs that are peers in policies.
pub const BLOCKS: MapSpec =
    map::<BlockPrefix, Versioned<u32>>("BLOCKS", MapKind::LpmTrie, F_NO_PREALLOC, size::BLOCKS);
/// Rules of policies, by identities and ports.
pub const POLICY: MapSpec = map::<PolicyPrefix, Versioned<PolicyRow>>(
    "POLICY",
    MapKind::LpmTrie,
    F_NO_PREALLOC,
    size::POLICY,
);
/// The last committed transaction of `IDENTITIES`, `BLOCKS` and `POLICY`.
pub const POLICY_VERSION: MapSpec = map::<u32, u64>("POLICY_VERSION", MapKind::Array, 0, 1);
/// Peer ids of the `domainNames` in policies, by their lower-case text without a final dot. Only
/// the DNS server reads it.
pub const DOMAINS: MapSpec =
    map::<Name, u32>("DOMAINS", MapKind::Hash, F_NO_PREALLOC, size::DOMAINS);
/// The addresses that pods have got for names in `DOMAINS`. The DNS server writes it.
pub const RESOLVED: MapSpec =
    map::<ResolvedKey, Resolved>("RESOLVED", MapKind::Hash, F_NO_PREALLOC, size::RESOLVED);
/// Generation of the policy.
pub const POLICY_STATE: MapSpec = map::<u32, PolicyEpoch>("POLICY_STATE", MapKind::Array, 0, 1);
/// Tracked connections.
pub const CONNTRACK: MapSpec =
    map::<u32, CtRow>("CONNTRACK", MapKind::Array, F_MMAPABLE, size::CONNTRACK);
/// Their two directions, by tuple.
pub const CT_INDEX: MapSpec =
    sealed::<Tuple, CtEntry>("CT_INDEX", MapKind::Hash, F_NO_PREALLOC, size::CT_INDEX);
/// Their numbers.
pub const CT_COUNTS: MapSpec = map::<u32, CtCounts>("CT_COUNTS", MapKind::Array, F_MMAPABLE, 1);
/// The daemon's writes to sealed maps: those begun in the high half, those in progress in the low
/// half. A lookup may miss a key that is being replaced, and is then repeated.
pub const WRITES: MapSpec = map::<u32, u64>("WRITES", MapKind::Array, F_MMAPABLE, 1);
/// Ports of fragmented datagrams, for their later fragments.
pub const FRAGMENTS: MapSpec =
    sealed::<FragmentKey, FragmentPorts>("FRAGMENTS", MapKind::LruHash, 0, size::FRAGMENTS);
/// Tuples of the flows that kube-proxy translated before Skep took over, with their source address.
/// For a local UDP socket, there is also a key whose source is [`Ip::of_cookie`].
pub const INHERITED: MapSpec =
    map::<Tuple, Ip>("INHERITED", MapKind::Hash, F_NO_PREALLOC, size::INHERITED);
/// Datapath configuration.
pub const CONFIG: MapSpec = map::<u32, Config>("CONFIG", MapKind::Array, 0, 1);
/// Counters.
pub const METRICS: MapSpec =
    map::<u32, Counter>("METRICS", MapKind::PerCpuArray, 0, Metric::ROWS as usize);
/// Service stats, by id.
pub const SVC_STATS: MapSpec = map::<u32, ServiceStats>(
    "SVC_STATS",
    MapKind::PerCpuHash,
    F_NO_PREALLOC,
    size::SVC_STATS,
);
/// Bytes of connections that have ended.
pub const TRAFFIC: MapSpec =
    map::<TrafficKey, TrafficBytes>("TRAFFIC", MapKind::Hash, F_NO_PREALLOC, size::TRAFFIC);
/// Bytes of tracked connections, by their row in `CONNTRACK`.
pub const CT_BYTES: MapSpec =
    map::<u32, TrafficBytes>("CT_BYTES", MapKind::Array, F_MMAPABLE, size::CONNTRACK);
/// Hit counters of policy rules.
pub const POLICY_HITS: MapSpec = map::<RuleKey, u64>(
    "POLICY_HITS",
    MapKind::PerCpuHash,
    F_NO_PREALLOC,
    size::POLICY_HITS,
);
/// Event filters of flow watchers.
pub const WATCHES: MapSpec = map::<u32, FlowWatch>("WATCHES", MapKind::Array, 0, WATCHES_MAX);
/// Flow events, while a watcher is active.
pub const FLOW_EVENTS: MapSpec =
    map::<(), ()>("FLOW_EVENTS", MapKind::RingBuf, 0, size::FLOW_EVENTS);
/// The flow history: the last time of each kind of connection, refusal and drop (ADR 322).
pub const RECENT: MapSpec = map::<RecentKey, Recent>("RECENT", MapKind::LruHash, 0, size::RECENT);
/// New entries of `RECENT`, by the hash of their sender: a minute in the high half, and their
/// number in the low half.
pub const RECENT_RATES: MapSpec =
    map::<u32, u32>("RECENT_RATES", MapKind::Array, 0, size::RECENT_RATES);
/// Offsets and drop reasons of the running kernel.
pub const KERNEL_LAYOUT: MapSpec = map::<u32, KernelLayout>("KERNEL_LAYOUT", MapKind::Array, 0, 1);
/// The kernel's own drops, by reason.
pub const KERNEL_DROPS: MapSpec =
    map::<u32, Counter>("KERNEL_DROPS", MapKind::PerCpuArray, 0, KERNEL_REASONS);
/// The settings of the active capture.
pub const CAPTURE: MapSpec = map::<u32, Capture>("CAPTURE", MapKind::Array, F_MMAPABLE, 1);
/// The addresses and ports to capture, as a set. Port 0 is any, and the other fields are those of
/// [`SvcKey::address`].
pub const CAPTURE_FILTER: MapSpec = map::<SvcKey, u32>(
    "CAPTURE_FILTER",
    MapKind::Hash,
    F_NO_PREALLOC,
    size::CAPTURE_FILTER,
);
/// Captured packets, each after a [`crate::PacketHeader`].
pub const PACKETS: MapSpec = map::<(), ()>("PACKETS", MapKind::RingBuf, 0, size::PACKETS);
/// Names of ids, for `skep net`.
pub const NAMES: MapSpec = map::<NameKey, Name>("NAMES", MapKind::Hash, F_NO_PREALLOC, size::NAMES);
/// Debug lines of the programs. The logging library sets its name.
pub const LOGS: MapSpec = map::<(), ()>("AYA_LOGS", MapKind::RingBuf, 0, 1 << 17);

/// Every map of a node.
pub const MAPS: [MapSpec; 52] = [
    SVC,
    BACKENDS,
    MAGLEV,
    CONNECTIONS,
    ROUND_ROBIN,
    ATTEMPTS,
    SUSPECTS,
    SOURCES,
    PORT_RANGES,
    WAITING,
    LAST_USED,
    SOCK_ORIGIN,
    UDP_ORIGIN,
    AFFINITY,
    ENDPOINTS,
    POD_NETNS,
    IPCACHE,
    NODE_ADDRS,
    INTERFACES,
    ROUTE_MTU,
    ANNOUNCED,
    EGRESS,
    CONFIG,
    METRICS,
    NAMES,
    LOGS,
    IDENTITIES,
    BLOCKS,
    POLICY,
    POLICY_VERSION,
    POLICY_STATE,
    DOMAINS,
    RESOLVED,
    CONNTRACK,
    CT_INDEX,
    CT_COUNTS,
    WRITES,
    FRAGMENTS,
    INHERITED,
    SVC_STATS,
    TRAFFIC,
    CT_BYTES,
    POLICY_HITS,
    WATCHES,
    FLOW_EVENTS,
    RECENT,
    RECENT_RATES,
    KERNEL_LAYOUT,
    KERNEL_DROPS,
    CAPTURE,
    CAPTURE_FILTER,
    PACKETS,
];
