//! The maps of `skep-abi`, which are pinned and outlive the programs, and safe access to them.

use aya_ebpf::btf_maps::{
    Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf, SkStorage,
};
use aya_ebpf::macros::btf_map;
use skep_abi::{
    Affinity, AffinityKey, Announced, AnnouncedKey, Attempt, Backend, BackendKey, BlockKey,
    Capture, Config, Counter, CtCounts, CtEntry, CtRow, Egress, Endpoint, F_MMAPABLE,
    F_NO_PREALLOC, FlowEvent, FlowWatch, FragmentKey, FragmentPorts, Interface, Ip, KERNEL_REASONS,
    KernelLayout, MaglevRow, Metric, Origin, PacketHeader, Peer, PodNetns, PolicyEpoch, PolicyKey,
    PolicyRow, PortKey, RangeTarget, Recent, RecentKey, Remote, Resolved, ResolvedKey, RouteKey,
    RuleKey, Sealed, ServiceStats, SockOrigin, Source, Svc, SvcKey, TrafficBytes, TrafficKey,
    Tuple, UdpOriginKey, Versioned, WATCHES_MAX, WaitingHeader, size,
};

const NO_PREALLOC: usize = F_NO_PREALLOC as usize;
const MMAPABLE: usize = F_MMAPABLE as usize;
/// Lookups of a value that changes meanwhile. Under constant rewrites, one in 50,000 needs two.
const READS_MAX: u32 = 3;

#[btf_map]
pub static SVC: HashMap<SvcKey, Sealed<Svc>, { size::SVC }, NO_PREALLOC> = HashMap::new();
#[btf_map]
pub static BACKENDS: Array<Backend, { size::BACKENDS }, MMAPABLE> = Array::new();
#[btf_map]
pub static MAGLEV: Array<MaglevRow, { size::MAGLEV }, MMAPABLE> = Array::new();
#[btf_map]
pub static CONNECTIONS: HashMap<BackendKey, i32, { size::CONNECTIONS }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static ROUND_ROBIN: HashMap<u32, u32, { size::ROUND_ROBIN }, NO_PREALLOC> = HashMap::new();
#[btf_map]
pub static ATTEMPTS: Array<Attempt, { size::ATTEMPTS }> = Array::new();
#[btf_map]
pub static SUSPECTS: RingBuf<BackendKey, { size::SUSPECTS }> = RingBuf::new();
#[btf_map]
pub static SOURCES: LpmTrie<Source, u32, { size::SOURCES }> = LpmTrie::new();
#[btf_map]
pub static PORT_RANGES: LpmTrie<PortKey, RangeTarget, { size::PORT_RANGES }> = LpmTrie::new();
#[btf_map]
pub static WAITING: RingBuf<WaitingHeader, { size::WAITING }> = RingBuf::new();
#[btf_map]
pub static LAST_USED: Array<u64, { size::LAST_USED }, MMAPABLE> = Array::new();
#[btf_map]
pub static SOCK_ORIGIN: SkStorage<SockOrigin> = SkStorage::new();
#[btf_map]
pub static UDP_ORIGIN: LruHashMap<UdpOriginKey, Sealed<Origin>, { size::UDP_ORIGIN }> =
    LruHashMap::new();
#[btf_map]
pub static AFFINITY: LruHashMap<AffinityKey, Sealed<Affinity>, { size::AFFINITY }> =
    LruHashMap::new();
#[btf_map]
pub static ENDPOINTS: HashMap<Ip, Sealed<Endpoint>, { size::ENDPOINTS }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static POD_NETNS: HashMap<u64, Sealed<PodNetns>, { size::ENDPOINTS }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static IPCACHE: LpmTrie<Ip, Remote, { size::IPCACHE }> = LpmTrie::new();
#[btf_map]
pub static NODE_ADDRS: HashMap<Ip, Sealed<u32>, { size::NODE_ADDRS }, NO_PREALLOC> = HashMap::new();
#[btf_map]
pub static INTERFACES: HashMap<u32, Sealed<Interface>, { size::INTERFACES }> = HashMap::new();
#[btf_map]
pub static ROUTE_MTU: LpmTrie<RouteKey, u32, { size::ROUTE_MTU }> = LpmTrie::new();
#[btf_map]
pub static ANNOUNCED: HashMap<AnnouncedKey, Sealed<Announced>, { size::ANNOUNCED }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static EGRESS: HashMap<Ip, Sealed<Egress>, { size::EGRESS }, NO_PREALLOC> = HashMap::new();
#[btf_map]
pub static CONFIG: Array<Config, 1> = Array::new();
#[btf_map]
pub static METRICS: PerCpuArray<Counter, { Metric::ROWS as usize }> = PerCpuArray::new();
#[btf_map]
pub static IDENTITIES: HashMap<Ip, Sealed<Versioned<Peer>>, { size::IDENTITIES }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static BLOCKS: LpmTrie<BlockKey, Versioned<u32>, { size::BLOCKS }> = LpmTrie::new();
#[btf_map]
pub static POLICY: LpmTrie<PolicyKey, Versioned<PolicyRow>, { size::POLICY }> = LpmTrie::new();
#[btf_map]
pub static POLICY_VERSION: Array<u64, 1> = Array::new();
#[btf_map]
pub static RESOLVED: HashMap<ResolvedKey, Resolved, { size::RESOLVED }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static POLICY_STATE: Array<PolicyEpoch, 1> = Array::new();
#[btf_map]
pub static FRAGMENTS: LruHashMap<FragmentKey, Sealed<FragmentPorts>, { size::FRAGMENTS }> =
    LruHashMap::new();
#[btf_map]
pub static INHERITED: HashMap<Tuple, Ip, { size::INHERITED }, NO_PREALLOC> = HashMap::new();
#[btf_map]
pub static SVC_STATS: PerCpuHashMap<u32, ServiceStats, { size::SVC_STATS }, NO_PREALLOC> =
    PerCpuHashMap::new();
#[btf_map]
pub static TRAFFIC: HashMap<TrafficKey, TrafficBytes, { size::TRAFFIC }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static CT_BYTES: Array<TrafficBytes, { size::CONNTRACK }, MMAPABLE> = Array::new();
#[btf_map]
pub static POLICY_HITS: PerCpuHashMap<RuleKey, u64, { size::POLICY_HITS }, NO_PREALLOC> =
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
pub static KERNEL_LAYOUT: Array<KernelLayout, 1> = Array::new();
#[btf_map]
pub static KERNEL_DROPS: PerCpuArray<Counter, KERNEL_REASONS> = PerCpuArray::new();
#[btf_map]
pub static CAPTURE: Array<Capture, 1, MMAPABLE> = Array::new();
#[btf_map]
pub static CAPTURE_FILTER: HashMap<SvcKey, u32, { size::CAPTURE_FILTER }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static PACKETS: RingBuf<PacketHeader, { size::PACKETS }> = RingBuf::new();
#[btf_map]
pub static CONNTRACK: Array<CtRow, { size::CONNTRACK }, MMAPABLE> = Array::new();
#[btf_map]
pub static CT_INDEX: HashMap<Tuple, Sealed<CtEntry>, { size::CT_INDEX }, NO_PREALLOC> =
    HashMap::new();
#[btf_map]
pub static CT_COUNTS: Array<CtCounts, 1, MMAPABLE> = Array::new();
#[btf_map]
static WRITES: Array<u64, 1, MMAPABLE> = Array::new();

/// The node's settings.
#[inline(always)]
pub fn config() -> Option<&'static Config> {
    CONFIG.get(0)
}

/// Whether one of these flags is set.
#[inline(always)]
pub fn is_on(flags: skep_abi::ConfigFlags) -> bool {
    config().is_some_and(|config| config.flags.intersects(flags))
}

/// Counts an event without a packet.
#[inline(always)]
pub fn count(metric: Metric) {
    count_bytes(metric as u32, 0);
}

/// Counts a packet, by the number of a metric.
#[inline(always)]
pub fn count_bytes(metric: u32, bytes: u32) {
    if let Some(counter) = METRICS.get_ptr_mut(metric) {
        // SAFETY: the row belongs to this CPU.
        unsafe {
            (*counter).packets += 1;
            (*counter).bytes += u64::from(bytes);
        }
    }
}

/// A hash map with [`Sealed`] values, which are only ever read as checked copies (ADR 328).
pub trait SealedMap<K: Copy, V: Copy + Default> {
    /// Whether programs replace elements. Unlike the daemon, they do not announce it in `WRITES`.
    const IS_REPLACED_BY_PROGRAMS: bool;

    /// The element that had the key a moment ago.
    fn element(&self, key: &K) -> Option<*const Sealed<V>>;
    /// `bpf_map_update_elem`.
    fn update(&self, key: &K, element: &Sealed<V>, flags: u64) -> Result<(), i32>;

    /// Looks a key up until `accept` takes its element, or the key is certainly absent.
    #[inline(always)]
    fn search(&self, key: K, mut accept: impl FnMut(*const Sealed<V>, &K) -> bool) -> bool {
        let Some(writes) = WRITES.get_ptr(0) else {
            return false;
        };
        // SAFETY: the pointer is valid for the row, which the daemon may write at any time.
        let writes = || unsafe { writes.read_volatile() };
        let mut attempt = 0;
        while attempt < READS_MAX {
            let before = writes();
            match self.element(&key) {
                Some(element) if accept(element, &key) => return true,
                Some(_) => count(Metric::MapReread),
                None if Self::IS_REPLACED_BY_PROGRAMS
                    || (before ^ writes()) | before << 32 != 0 => {}
                None => break,
            }
            // Keeps the compiler from unrolling the loop.
            attempt = core::hint::black_box(u64::from(attempt) + 1) as u32;
        }
        false
    }

    /// Whether a key is present.
    #[inline(always)]
    fn contains(&self, key: K) -> bool {
        self.search(key, |_, _| true)
    }

    /// Copies a value. `false` if there is none; `into` may then hold anything.
    #[inline(always)]
    fn read(&self, key: K, into: &mut V) -> bool {
        // SAFETY: an element's memory stays readable, and `skep-abi` asserts the layouts.
        self.search(
            key,
            #[inline(always)]
            |element, key| unsafe { Sealed::read(element, key, into) },
        )
    }

    /// A copy of a value, or zeros.
    #[inline(always)]
    fn read_or_default(&self, key: K) -> V {
        let mut value = V::default();
        if self.read(key, &mut value) {
            value
        } else {
            V::default()
        }
    }

    /// Seals and writes a value. The error is a negative `errno`.
    #[inline(always)]
    fn write(&self, key: K, value: V, flags: u32) -> Result<(), i32> {
        let mut element = Sealed {
            value,
            seal: [0; 2],
        };
        // SAFETY: `skep-abi` asserts the layouts.
        unsafe { element.seal(&key) };
        self.update(&key, &element, flags.into())
    }
}

macro_rules! sealed_map {
    ($map:ident, $is_replaced_by_programs:literal) => {
        impl<K: Copy, V: Copy + Default, const N: usize, const F: usize> SealedMap<K, V>
            for $map<K, Sealed<V>, N, F>
        {
            const IS_REPLACED_BY_PROGRAMS: bool = $is_replaced_by_programs;

            #[inline(always)]
            fn element(&self, key: &K) -> Option<*const Sealed<V>> {
                self.get_ptr(key)
            }

            #[inline(always)]
            fn update(&self, key: &K, element: &Sealed<V>, flags: u64) -> Result<(), i32> {
                self.insert(key, element, flags)
            }
        }
    };
}
sealed_map!(HashMap, false);
sealed_map!(LruHashMap, true);
