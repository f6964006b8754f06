//! The service tables and settings in the kernel.

use aya_ebpf::{
    EbpfContext as _,
    bindings::__sk_buff,
    cty::c_void,
    helpers::{bpf_get_netns_cookie, bpf_get_prandom_u32, bpf_ktime_get_ns, bpf_loop},
    programs::SockAddrContext,
};
use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, CONFIG_DEBUG, Config, Ip, MaglevRow, Metric, NODE_OWN, Svc, SvcKey,
};
use skep_logic::{Previous, Selected, Selection, Tables, find_previous, is_same, less_loaded, place, select};

use crate::balance::next_turn;
use crate::checked::arguments;
use crate::maps::{AFFINITY, BACKENDS, CONFIG, CONNECTIONS, MAGLEV, METRICS, NODE_ADDRS, SVC, TRACE};

/// The node's maps, for a socket or a packet.
pub struct Kernel {
    socket: Option<*mut c_void>,
    inside: bool,
    /// The packet that is checked against the policies.
    pub(crate) packet: Option<*mut __sk_buff>,
    pub(crate) from_stack: bool,
    pub(crate) hash: Option<u32>,
}

impl Kernel {
    /// For socket hooks.
    #[inline(always)]
    pub fn at_socket(ctx: &SockAddrContext) -> Self {
        Self { socket: Some(ctx.as_ptr()), inside: true, packet: None, from_stack: false, hash: None }
    }

    /// For programs on an interface, where no packet has a loopback address.
    #[inline(always)]
    pub const fn at_link() -> Self {
        Self { socket: None, inside: false, packet: None, from_stack: false, hash: None }
    }

    /// For programs on a pod's veth.
    #[inline(always)]
    pub const fn at_pod() -> Self {
        Self { socket: None, inside: true, packet: None, from_stack: false, hash: None }
    }

    /// Whether the socket is in the node's network namespace, whose loopback serves node ports.
    #[inline(always)]
    fn in_node_netns(&self) -> bool {
        let (Some(ctx), Some(config)) = (self.socket, config()) else { return false };
        // SAFETY: the pointer is this program's own context.
        unsafe { bpf_get_netns_cookie(ctx) == config.netns_cookie }
    }
}

impl Tables for Kernel {
    #[inline(always)]
    fn service(&self, key: &SvcKey) -> Option<Svc> {
        // SAFETY: the value is copied at once. An update replaces the element, and the kernel frees
        // the old one only after this program has ended.
        unsafe { SVC.get(key) }.copied()
    }

    #[inline(always)]
    fn backend(&self, row: u32) -> Option<Backend> {
        BACKENDS.get(row).copied()
    }

    #[inline(always)]
    fn find(&self, base: u32, count: u32, wanted: &Backend) -> Option<u32> {
        let mut search = Search { wanted: *wanted, base, found: 0 };
        // SAFETY: the callback matches the helper's signature, and the context lives on this stack
        // until the call returns.
        unsafe { bpf_loop(count, visit as *mut c_void, (&raw mut search).cast(), 0) };
        search.found.checked_sub(1)
    }

    #[inline(always)]
    fn is_node_address(&self, addr: &Ip) -> bool {
        if addr.is_loopback() {
            return self.in_node_netns();
        }
        // The option is not copied, because the verifier refuses to read the undefined value of
        // `None`. SAFETY: the value is read at once.
        match unsafe { NODE_ADDRS.get(addr) } {
            Some(kind) => *kind == NODE_OWN,
            None => false,
        }
    }

    #[inline(always)]
    fn node_ports(&self) -> (u16, u16) {
        config().map_or((u16::MAX, 0), |config| (config.node_port_min, config.node_port_max))
    }

    #[inline(always)]
    fn is_inside(&self) -> bool {
        self.inside
    }

    #[inline(always)]
    fn now_ns(&self) -> u64 {
        // SAFETY: the helper takes nothing and touches no memory of ours.
        unsafe { bpf_ktime_get_ns() }
    }

    #[inline(always)]
    fn affinity(&self, key: &AffinityKey) -> Option<Affinity> {
        // SAFETY: the value is copied at once. If it is replaced meanwhile, the client gets another
        // backend.
        unsafe { AFFINITY.get(key) }.copied()
    }

    #[inline(always)]
    fn keep_affinity(&self, key: &AffinityKey, last: &Affinity) {
        let _ = AFFINITY.insert(key, last, 0);
    }

    #[inline(always)]
    fn flow_hash(&self) -> Option<u32> {
        self.hash
    }

    #[inline(always)]
    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        MAGLEV.get(row).copied()
    }

    #[inline(always)]
    fn next_turn(&self, service: u32) -> u32 {
        next_turn(service)
    }

    #[inline(always)]
    fn connections(&self, backend: &BackendKey) -> u32 {
        // SAFETY: the value is read at once.
        unsafe { CONNECTIONS.get(backend) }.map_or(0, |open| u32::try_from(*open).unwrap_or(0))
    }

    #[inline(always)]
    fn place(&self, frontend: &Svc) -> u32 {
        place_backend(frontend, self.hash.map_or(ANY_BACKEND, i64::from))
    }

    #[inline(always)]
    fn less_loaded(&self, frontend: &Svc, first: u32) -> u32 {
        less_loaded_backend(frontend, first)
    }

    #[inline(always)]
    fn find_previous(&self, frontend: &Svc, last: &Previous) -> Option<u32> {
        u32::try_from(previous_row(frontend, last)).ok()
    }

    #[inline(always)]
    fn select(&self, key: &SvcKey, picked: &mut Selected) -> Selection {
        select_backend(key, picked, self.hash.map_or(ANY_BACKEND, i64::from))
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        // SAFETY: the helper takes nothing and touches no memory of ours.
        unsafe { bpf_get_prandom_u32() }
    }
}

/// Sentinel hash: any backend will do.
const ANY_BACKEND: i64 = -1;

/// The row of the previous backend; negative if the service no longer lists it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn previous_row(frontend: *const Svc, last: *const Previous) -> i64 {
    arguments!(frontend, last or -1);
    find_previous(&Kernel::at_link(), frontend, last).map_or(-1, i64::from)
}

/// Chooses a backend of the service in `picked`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn select_backend(key: *const SvcKey, picked: *mut Selected, hash: i64) -> Selection {
    arguments!(key or Selection::NotService);
    arguments!(mut picked or Selection::NotService);
    let mut kernel = Kernel::at_link();
    kernel.hash = u32::try_from(hash).ok();
    select(&kernel, key, picked)
}

/// The index of a backend, by the service's algorithm.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn place_backend(frontend: *const Svc, hash: i64) -> u32 {
    arguments!(frontend or 0);
    place(&Kernel { hash: u32::try_from(hash).ok(), ..Kernel::at_link() }, frontend)
}

/// The index of this backend, or of another one with fewer connections.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn less_loaded_backend(frontend: *const Svc, first: u32) -> u32 {
    arguments!(frontend or 0);
    less_loaded(&Kernel::at_link(), frontend, first)
}

/// A search for a backend in a list.
#[repr(C)]
struct Search {
    wanted: Backend,
    base: u32,
    /// The row, plus 1; 0 if it is not found.
    found: u32,
}

/// Compares one row; 1 ends the search.
unsafe extern "C" fn visit(offset: u64, search: *mut Search) -> i64 {
    // SAFETY: the helper passes the context that `find` gave it.
    let search = unsafe { &mut *search };
    let row = search.base.wrapping_add(offset as u32);
    match BACKENDS.get(row) {
        Some(backend) if is_same(backend, &search.wanted) => {
            search.found = row.wrapping_add(1);
            1
        }
        _ => 0,
    }
}

/// Whether the host stack delivers to an address: its own, or that of a pod managed by another CNI.
#[inline(always)]
pub fn is_of_stack(addr: &Ip) -> bool {
    // SAFETY: only the presence of the element is used.
    unsafe { NODE_ADDRS.get(addr) }.is_some()
}

/// The node's settings.
#[inline(always)]
pub fn config() -> Option<&'static Config> {
    CONFIG.get(0)
}

/// Whether debug lines are on.
#[inline(always)]
pub fn debugging() -> bool {
    config().is_some_and(|config| config.flags & CONFIG_DEBUG != 0)
}

/// Counts one event and its bytes.
#[inline(always)]
pub fn count(metric: Metric, bytes: u32) {
    count_row(metric as u32, bytes);
}

/// As [`count`], by the number of the metric. The metrics of a packet are also traced.
#[inline(always)]
pub(crate) fn count_row(row: u32, bytes: u32) {
    add_to_metric(row, bytes);
    if bytes != 0
        && let Some(trace) = TRACE.get_ptr_mut(0)
    {
        // SAFETY: the row belongs to this CPU.
        unsafe { (*trace).counted = (*trace).counted << 8 | u64::from(row) };
    }
}

#[inline(always)]
pub(crate) fn add_to_metric(row: u32, bytes: u32) {
    if let Some(counter) = METRICS.get_ptr_mut(row) {
        // SAFETY: the pointer is valid for this CPU's row, and programs on one CPU do not interrupt
        // each other here.
        unsafe {
            (*counter).packets += 1;
            (*counter).bytes += u64::from(bytes);
        }
    }
}
