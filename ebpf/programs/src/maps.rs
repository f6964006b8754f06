//! The maps of `skep-abi`, which are pinned and shared by all programs and their successors. The
//! last ones are per CPU and belong to one program each.

use aya_ebpf::{
    btf_maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf, SkStorage},
    macros::btf_map,
};
use skep_abi::{
    Affinity, AffinityKey, Announced, AnnouncedKey, Attempt, Backend, BackendKey, BlockKey, Capture, Config, Counter,
    Ct, CtBucket, CtKey, Egress, Endpoint, F_MMAPABLE, F_NO_PREALLOC, FlowEvent, FlowWatch, FragmentKey, FragmentPorts,
    Ip, Link, MaglevRow, Metric, NatFlow, NatKey, Origin, PacketHeader, Peer, PodNetns, PolicyEpoch, PolicyKey,
    PolicyRow, Recent, RecentKey, Remote, Resolved, ResolvedKey, RouteKey, RuleKey, ServiceStats, SockOrigin, Source,
    Svc, SvcKey, UdpOriginKey, Versioned, WATCHES_MAX, size,
};
use skep_logic::{CachedVerdict, Frame, Reply, Search, VERDICT_CACHE_ROWS};

use crate::capture::Snapshot;
use crate::flow_cache::{CachedFlow, SLOTS, Trace};
use crate::scratch::{PolicyCheck, Translation};

#[btf_map]
pub static SVC: HashMap<SvcKey, Svc, { size::SVC }> = HashMap::new();
#[btf_map]
pub static BACKENDS: Array<Backend, { size::BACKENDS }, { F_MMAPABLE as usize }> = Array::new();
#[btf_map]
pub static MAGLEV: Array<MaglevRow, { size::MAGLEV }, { F_MMAPABLE as usize }> = Array::new();
#[btf_map]
pub static CONNECTIONS: HashMap<BackendKey, i32, { size::CONNECTIONS }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static TURNS: HashMap<u32, u32, { size::TURNS }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static ATTEMPTS: Array<Attempt, { size::ATTEMPTS }> = Array::new();
#[btf_map]
pub static SUSPECTS: RingBuf<BackendKey, { size::SUSPECTS }> = RingBuf::new();
#[btf_map]
pub static SOURCES: LpmTrie<Source, u32, { size::SOURCES }> = LpmTrie::new();
#[btf_map]
pub static SOCK_ORIGIN: SkStorage<SockOrigin> = SkStorage::new();
#[btf_map]
pub static UDP_ORIGIN: LruHashMap<UdpOriginKey, Origin, { size::UDP_ORIGIN }> = LruHashMap::new();
#[btf_map]
pub static AFFINITY: LruHashMap<AffinityKey, Affinity, { size::AFFINITY }> = LruHashMap::new();
#[btf_map]
pub static ENDPOINTS: HashMap<Ip, Endpoint, { size::ENDPOINTS }> = HashMap::new();
#[btf_map]
pub static POD_NETNS: HashMap<u64, PodNetns, { size::ENDPOINTS }> = HashMap::new();
#[btf_map]
pub static IPCACHE: LpmTrie<Ip, Remote, { size::IPCACHE }> = LpmTrie::new();
#[btf_map]
pub static NAT: LruHashMap<NatKey, NatFlow, { size::NAT }> = LruHashMap::new();
#[btf_map]
pub static NODE_ADDRS: HashMap<Ip, u32, { size::NODE_ADDRS }> = HashMap::new();
#[btf_map]
pub static LINKS: HashMap<u32, Link, { size::LINKS }> = HashMap::new();
#[btf_map]
pub static ROUTE_MTU: LpmTrie<RouteKey, u32, { size::ROUTE_MTU }> = LpmTrie::new();
#[btf_map]
pub static ANNOUNCED: HashMap<AnnouncedKey, Announced, { size::ANNOUNCED }, { F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
pub static EGRESS: HashMap<Ip, Egress, { size::EGRESS }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static CONFIG: Array<Config, 1> = Array::new();
#[btf_map]
pub static METRICS: PerCpuArray<Counter, { Metric::ROWS as usize }> = PerCpuArray::new();
#[btf_map]
pub static IDENTITIES: HashMap<Ip, Versioned<Peer>, { size::IDENTITIES }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static BLOCKS: LpmTrie<BlockKey, Versioned<u32>, { size::BLOCKS }> = LpmTrie::new();
#[btf_map]
pub static POLICY: LpmTrie<PolicyKey, Versioned<PolicyRow>, { size::POLICY }> = LpmTrie::new();
#[btf_map]
pub static POLICY_VERSION: Array<u64, 1> = Array::new();
#[btf_map]
pub static RESOLVED: HashMap<ResolvedKey, Resolved, { size::RESOLVED }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static POLICY_STATE: Array<PolicyEpoch, 1> = Array::new();
#[btf_map]
pub static CT: HashMap<CtKey, Ct, { size::CT }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static CT_CACHE: Array<CtBucket, { size::CT_CACHE }> = Array::new();
#[btf_map]
pub static CT_SHARE: Array<u32, { size::CT_SHARE }> = Array::new();
#[btf_map]
pub static FRAGMENTS: LruHashMap<FragmentKey, FragmentPorts, { size::FRAGMENTS }> = LruHashMap::new();
#[btf_map]
pub static SVC_STATS: PerCpuHashMap<u32, ServiceStats, { size::SVC_STATS }, { F_NO_PREALLOC as usize }> =
    PerCpuHashMap::new();
#[btf_map]
pub static POLICY_HITS: PerCpuHashMap<RuleKey, u64, { size::POLICY_HITS }, { F_NO_PREALLOC as usize }> =
    PerCpuHashMap::new();
#[btf_map]
pub static WATCHES: Array<FlowWatch, { WATCHES_MAX }> = Array::new();
#[btf_map]
pub static FLOW_EVENTS: RingBuf<FlowEvent, { size::FLOW_EVENTS }> = RingBuf::new();
#[btf_map]
pub static RECENT: LruHashMap<RecentKey, Recent, { size::RECENT }> = LruHashMap::new();
#[btf_map]
pub static RECENT_RATES: Array<u32, { size::RECENT_RATES }> = Array::new();
#[btf_map]
pub static GENERATIONS: Array<u64, { size::GENERATIONS }, { F_MMAPABLE as usize }> = Array::new();
#[btf_map]
pub static CAPTURE: Array<Capture, 1, { F_MMAPABLE as usize }> = Array::new();
#[btf_map]
pub static CAPTURE_FILTER: HashMap<SvcKey, u32, { size::CAPTURE_FILTER }, { F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
pub static PACKETS: RingBuf<PacketHeader, { size::PACKETS }> = RingBuf::new();
/// Zeroed initial stats of a service. They do not fit on the stack.
#[btf_map]
pub static EMPTY_STATS: Array<ServiceStats, 1> = Array::new();
/// Each program has its own cache, because a verdict depends on where the packet came from.
#[btf_map]
pub static VERDICT_CACHE: PerCpuArray<[CachedVerdict; VERDICT_CACHE_ROWS], 1> = PerCpuArray::new();
#[btf_map]
pub static POLICY_CHECK: PerCpuArray<PolicyCheck, 1> = PerCpuArray::new();
#[btf_map]
pub static POLICY_SEARCH: PerCpuArray<Search, 1> = PerCpuArray::new();
#[btf_map]
pub static FRAME: PerCpuArray<Frame, 1> = PerCpuArray::new();
/// Per CPU, because tc programs do not preempt each other.
#[btf_map]
pub static TRANSLATION: PerCpuArray<Translation, 1> = PerCpuArray::new();
/// Scratch space for a reported decision, to save stack.
#[btf_map]
pub static DECISION: PerCpuArray<FlowEvent, 1> = PerCpuArray::new();
#[btf_map]
pub static REPLY: PerCpuArray<Reply, 1> = PerCpuArray::new();
#[btf_map]
pub static FLOW_CACHE: PerCpuArray<CachedFlow, SLOTS> = PerCpuArray::new();
/// The ports of the last packet for each slot of `FLOW_CACHE`.
#[btf_map]
pub static FLOW_PORTS: PerCpuArray<[u32; SLOTS], 1> = PerCpuArray::new();
#[btf_map]
pub static TRACE: PerCpuArray<Trace, 1> = PerCpuArray::new();
#[btf_map]
pub static SNAPSHOT: PerCpuArray<Snapshot, 1> = PerCpuArray::new();
