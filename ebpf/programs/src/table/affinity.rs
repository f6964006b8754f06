//! The owners of `AFFINITY`: each entry is charged to its Service's namespace.

use skep_abi::{AffinityKey, CT_TICK_BITS, LruMap, SvcFlags, Tuple};
use skep_global::global;
use skep_logic::{Query, affinity_key, copy};

use crate::maps::AFFINITY;
use crate::table::lru::{Owned, new_claim, rank, take_slot};

/// With Service-wide affinity, an entry is needed while its client is connected. This is how long
/// that is assumed, in seconds.
const CONNECTED_S: u32 = 86_400;

struct Affinities;

impl Owned for Affinities {
    const MAP: LruMap = LruMap::Affinity;
    type Key = AffinityKey;

    #[inline(always)]
    fn last_use(key: &AffinityKey, _added: u32) -> Option<u32> {
        let element = AFFINITY.get_ptr(key)?;
        // SAFETY: the word is read at once. That of a reused element only makes the choice worse.
        Some((unsafe { (*element).value.used_ns } >> CT_TICK_BITS) as u32)
    }

    #[inline(always)]
    fn remove(key: &AffinityKey) {
        let _ = AFFINITY.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_affinity(row)
    }
}

/// Makes room for a client's entry, unless it has one.
#[inline(always)]
pub fn admit_client(flow: &Tuple, query: &Query) {
    if !query.is_recalled && !is_known_client(flow, query) {
        admit_affinity(flow, query);
    }
}

#[global]
fn is_known_client(flow: &Tuple, query: &Query) -> bool {
    AFFINITY.get_ptr(affinity_key(flow, query)).is_some()
}

#[global]
fn admit_affinity(flow: &Tuple, query: &Query) {
    let frontend = &query.frontend;
    let lifetime_s = if frontend.flags.contains(SvcFlags::SERVICE_AFFINITY) {
        CONNECTED_S
    } else {
        frontend.affinity_timeout_s
    };
    let claim = new_claim(LruMap::Affinity, frontend.namespace, lifetime_s);
    take_slot::<Affinities>(claim, |key| {
        copy(&mut key.client, &flow.src);
        key.service = query.frontend.affinity_id;
    });
}

#[global]
fn rank_affinity(row: u32) -> u64 {
    rank::<Affinities>(row)
}
