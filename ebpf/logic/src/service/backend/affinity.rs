//! Session affinity: a client keeps its backend until a timeout, or until the backend is removed.

use skep_abi::{Affinity, AffinityKey, Tuple};

use super::BackendTables;
use crate::copy;
use crate::service::Query;

const NS_PER_S: u64 = 1_000_000_000;

/// Makes the client's last backend the candidate. Returns `false` if there is none, or if the
/// affinity has expired.
#[inline(always)]
pub fn recall_affinity<T: BackendTables>(
    tables: &T,
    flow: &Tuple,
    query: &mut Query,
    now_ns: u64,
) -> bool {
    let mut last = Affinity::default();
    if !tables.affinity(key(flow, query), &mut last) {
        return false;
    }

    copy(&mut query.backend.addr, &last.addr);
    query.backend.port = last.port;
    query.backend.row = last.row;
    let timeout_ns = u64::from(query.frontend.affinity_timeout_s) * NS_PER_S;
    now_ns.saturating_sub(last.used_ns) <= timeout_ns
}

/// Stores the chosen backend for the client, which restarts the timeout.
#[inline(always)]
pub fn store_affinity<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query, now_ns: u64) {
    let last = Affinity {
        used_ns: now_ns,
        addr: query.backend.addr,
        port: query.backend.port,
        pad: [0; 2],
        row: query.backend.row,
    };
    tables.set_affinity(key(flow, query), last);
}

/// Whether the client has a last backend, however old.
#[inline(always)]
pub(super) fn has_affinity<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query) -> bool {
    query.frontend.affinity_timeout_s != 0
        && tables.affinity(key(flow, query), &mut Affinity::default())
}

#[inline(always)]
const fn key(flow: &Tuple, query: &Query) -> AffinityKey {
    AffinityKey {
        client: flow.src,
        service: query.frontend.service,
    }
}
