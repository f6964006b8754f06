//! Network policy: the tables in the kernel, and their enforcement.

mod enforce;

use aya_ebpf::{
    bindings::BPF_NOEXIST,
    btf_maps::lpm_trie::Key,
    cty::c_void,
    helpers::{bpf_ktime_get_coarse_ns, bpf_loop},
};
use skep_abi::{Ip, POLICY_BITS, Peer, PolicyKey, PolicyRow, RuleKey};
use skep_logic::{CachedVerdict, End, Flow, NAMES_MAX, Policies, Tables as _, Verdict, allows, evaluate};

pub use self::enforce::{may_enter, may_pass};
use crate::Kernel;
use crate::checked::arguments;
use crate::maps::{BLOCKS, IDENTITIES, POLICY, POLICY_HITS, VERDICT_CACHE};
use crate::opener::{Opener, find_opener};

impl Policies for Kernel {
    #[inline(always)]
    fn verdicts(&self, key: &PolicyKey, peers: &[u32; NAMES_MAX]) -> u8 {
        let mut search = Search { key: Key::new(POLICY_BITS, *key), peers: *peers, found: 0 };
        // SAFETY: the callback matches the helper's signature, and the context lives on this stack
        // until the call returns.
        unsafe { bpf_loop(NAMES_MAX as u32, visit as *mut c_void, (&raw mut search).cast(), 0) };
        search.found as u8
    }

    #[inline(always)]
    fn peer(&self, addr: &Ip) -> Peer {
        // SAFETY: the value is copied at once.
        match unsafe { IDENTITIES.get(addr) } {
            Some(peer) => *peer,
            None => Peer { identity: 0, namespace: 0 },
        }
    }

    #[inline(always)]
    fn block(&self, addr: &Ip) -> u32 {
        BLOCKS.get(&Key::new(128, addr.0)).copied().unwrap_or(0)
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
    fn evaluate(&self, flow: &Flow, src: &End, dst: &End, opened: Option<bool>) -> Verdict {
        let opener = match opened {
            None => Opener::Unknown,
            Some(true) => Opener::Source,
            Some(false) => Opener::Destination,
        };
        policy_verdict(flow, src, dst, opener, self.from_stack.into())
    }

    #[inline(always)]
    fn allows(&self, key: &PolicyKey, own: &Ip, other: &Ip) -> bool {
        policy_allows(key, own, other)
    }
}

/// The policies' verdict on a flow, by who opened it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_verdict(
    flow: *const Flow,
    src: *const End,
    dst: *const End,
    opener: Opener,
    from_stack: u32,
) -> Verdict {
    arguments!(flow, src, dst or Verdict::Ingress);
    let mut kernel = Kernel::at_link();
    kernel.from_stack = from_stack != 0;
    evaluate(&kernel, flow, src, dst, opener.is_source())
}

/// Whether the rows allow traffic between two addresses.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_allows(key: *const PolicyKey, own: *const Ip, other: *const Ip) -> bool {
    arguments!(key, own, other or false);
    allows(&Kernel::at_link(), key, own, other)
}

/// A search over all peer ids of an address.
#[repr(C)]
struct Search {
    key: Key<PolicyKey>,
    peers: [u32; NAMES_MAX],
    found: u32,
}

/// Looks up one peer id. A `bpf_loop` callback, because the verifier would check a plain loop once
/// per outcome.
unsafe extern "C" fn visit(place: u64, search: *mut Search) -> i64 {
    // SAFETY: the helper passes the context that `verdicts` gave it.
    let search = unsafe { &mut *search };
    let Some(&peer) = search.peers.get(place as usize) else { return 0 };
    if peer != 0 || place == 0 {
        search.key.data.peer = peer;
        if let Some(row) = POLICY.get(&search.key) {
            search.found |= u32::from(row.verdict);
            count_hit(row, search.key.data.direction);
        }
    }
    0
}

/// Counts a hit of a rule.
#[inline(always)]
fn count_hit(row: &PolicyRow, direction: u8) {
    let key = RuleKey { policy: row.policy, index: row.index, direction, pad: 0 };
    match POLICY_HITS.get_ptr_mut(&key) {
        // SAFETY: the pointer is valid for this CPU's element, and programs on one CPU do not
        // interrupt each other here.
        Some(hits) => unsafe { *hits += 1 },
        None => {
            let _ = POLICY_HITS.insert(&key, &1, BPF_NOEXIST.into());
        }
    }
}
