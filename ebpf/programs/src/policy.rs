//! Network policy: the tables in the kernel, and their enforcement.

mod enforce;
mod node;

use aya_ebpf::{bindings::BPF_NOEXIST, btf_maps::lpm_trie::Key, helpers::bpf_ktime_get_coarse_ns};
use skep_abi::{BlockKey, Ip, Peer, PolicyKey, PolicyRule, ResolvedKey, RuleKey};
use skep_logic::{
    CachedVerdict, End, Flow, Policies, Search, Tables as _, Verdict, allows, evaluate, evaluate_direction,
};

pub use self::enforce::{may_enter, may_pass};
pub(crate) use self::node::may_call_frontend;
pub use self::node::{Hook, guard_ingress, may_leave_node};
use crate::Kernel;
use crate::checked::arguments;
use crate::maps::{
    BLOCKS, ENDPOINTS, IDENTITIES, POLICY, POLICY_HITS, POLICY_SEARCH, POLICY_VERSION, RESOLVED, VERDICT_CACHE,
};
use crate::opener::{Opener, find_opener};

impl Policies for Kernel {
    #[inline(always)]
    fn version(&self) -> u64 {
        // SAFETY: the pointer is valid for the row, which the daemon may write at any time.
        POLICY_VERSION.get_ptr(0).map_or(0, |version| unsafe { version.read_volatile() })
    }

    #[inline(always)]
    fn with_search<T>(&self, evaluate: impl FnOnce(&mut Search) -> T) -> Option<T> {
        // SAFETY: the row belongs to this CPU, and no other program runs on it until this one has
        // ended.
        POLICY_SEARCH.get_ptr_mut(0).map(|search| evaluate(unsafe { &mut *search }))
    }

    #[inline(always)]
    fn add_row(&self, search: &mut Search, peer: u32) {
        add_policy_row(search, peer);
    }

    #[inline(always)]
    fn peer(&self, addr: &Ip, search: &Search) -> Peer {
        // SAFETY: the value is copied at once.
        match unsafe { IDENTITIES.get(addr) } {
            Some(peer) => peer.at(search.version),
            None => Peer { identity: 0, namespace: 0 },
        }
    }

    #[inline(always)]
    fn block(&self, search: &Search) -> u32 {
        // SAFETY: both types are a prefix length and the key, without padding.
        let key = unsafe { &*(&raw const search.block).cast::<Key<BlockKey>>() };
        BLOCKS.get(key).map_or(0, |id| id.at(search.version))
    }

    #[inline(always)]
    fn find_domains(&self, search: &mut Search, own: &Ip, other: &Ip) {
        find_resolved(search, own, other);
    }

    #[inline(always)]
    fn count_hit(&self, rule: PolicyRule, direction: u8) {
        count_rule_hit(rule.policy, rule.index().into(), direction.into());
    }

    #[inline(always)]
    fn is_node(&self, addr: &Ip) -> bool {
        self.is_node_address(addr)
    }

    #[inline(always)]
    fn is_from_stack(&self) -> bool {
        self.from_stack
    }

    #[inline(always)]
    fn opened_by_source(&self, flow: &Flow, src: &End, dst: &End) -> Option<bool> {
        find_opener(self.packet?, flow, src, dst).is_source()
    }

    #[inline(always)]
    fn now_s(&self) -> u32 {
        // SAFETY: the helper takes nothing.
        (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
    }

    #[inline(always)]
    fn has_verdict(&self, verdict: &CachedVerdict) -> bool {
        VERDICT_CACHE.get(0).is_some_and(|rows| rows[verdict.index()] == *verdict)
    }

    #[inline(always)]
    fn put_verdict(&self, verdict: &CachedVerdict) {
        if let Some(rows) = VERDICT_CACHE.get_ptr_mut(0) {
            // SAFETY: the rows belong to this CPU, and no other program runs on it until this one
            // has ended.
            unsafe { (*rows)[verdict.index()] = *verdict };
        }
    }

    #[inline(always)]
    fn evaluate(&self, flow: &Flow, src: &End, dst: &End, opened: Option<bool>, is_open: bool) -> Verdict {
        let opener = match opened {
            None => Opener::Unknown,
            Some(true) => Opener::Source,
            Some(false) => Opener::Destination,
        };
        policy_verdict(flow, src, dst, opener, u32::from(self.from_stack) * FROM_STACK + u32::from(is_open) * IS_OPEN)
    }

    #[inline(always)]
    fn evaluate_direction(&self, flow: &Flow, src: &End, dst: &End, as_sent: bool, search: &mut Search) -> Verdict {
        policy_direction(flow, src, dst, as_sent.into(), search)
    }

    #[inline(always)]
    fn allows(&self, search: &mut Search, own: &Ip, other: &Ip) -> bool {
        policy_allows(search, own, other)
    }
}

/// Flags of [`policy_verdict`].
const FROM_STACK: u32 = 1;
const IS_OPEN: u32 = 2;

/// The policies' verdict on a flow, by who opened it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_verdict(
    flow: *const Flow,
    src: *const End,
    dst: *const End,
    opener: Opener,
    flags: u32,
) -> Verdict {
    arguments!(flow, src, dst or Verdict::Ingress);
    let mut kernel = Kernel::at_link();
    kernel.from_stack = flags & FROM_STACK != 0;
    evaluate(&kernel, flow, src, dst, opener.is_source(), flags & IS_OPEN != 0)
}

/// The verdict for one opener. Inlined into each attempt, it would not fit the stack.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_direction(
    flow: *const Flow,
    src: *const End,
    dst: *const End,
    as_sent: u32,
    search: *mut Search,
) -> Verdict {
    arguments!(flow, src, dst or Verdict::Ingress);
    arguments!(mut search or Verdict::Ingress);
    evaluate_direction(&Kernel::at_link(), flow, [src, dst], as_sent != 0, search)
}

/// Whether the rows allow traffic between two addresses.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_allows(search: *mut Search, own: *const Ip, other: *const Ip) -> bool {
    arguments!(own, other or false);
    arguments!(mut search or false);
    allows(&Kernel::at_link(), search, own, other)
}

/// Looks up one peer id.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn add_policy_row(search: *mut Search, peer: u32) -> i32 {
    arguments!(mut search or 0);
    search.row.key.peer = peer;
    // SAFETY: both types are a prefix length and the key, without padding.
    if let Some(row) = POLICY.get(unsafe { &*(&raw const search.row).cast::<Key<PolicyKey>>() }) {
        search.found = search.found.merge(row.at(search.version));
    }
    0
}

/// Looks up the names for which a pod has resolved an address.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_resolved(search: *mut Search, own: *const Ip, other: *const Ip) -> i32 {
    arguments!(own, other or 0);
    arguments!(mut search or 0);
    search.domains = Default::default();
    // SAFETY: the value is read at once.
    let key = unsafe { ENDPOINTS.get(own) }.map(|pod| ResolvedKey { ifindex: pod.ifindex, addr: *other });
    if let Some(resolved) = key.and_then(|key| RESOLVED.get_ptr_mut(key)) {
        // SAFETY: the pointer is valid for the element. If the DNS server replaces it meanwhile,
        // only the time of use is lost.
        let resolved = unsafe { &mut *resolved };
        resolved.used_s = Kernel::at_link().now_s();
        search.domains = resolved.patterns_at(if search.is_open { 0 } else { resolved.used_s });
    }
    0
}

/// Counts a hit of a rule.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_rule_hit(policy: u32, index: u32, direction: u32) -> i32 {
    let key = RuleKey { policy, index: index as u16, direction: direction as u8, pad: 0 };
    match POLICY_HITS.get_ptr_mut(&key) {
        // SAFETY: the pointer is valid for this CPU's element, and programs on one CPU do not
        // interrupt each other here.
        Some(hits) => unsafe { *hits += 1 },
        None => {
            let _ = POLICY_HITS.insert(&key, &1, BPF_NOEXIST.into());
        }
    }
    0
}
