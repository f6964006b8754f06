//! Affinity: a client keeps its last backend, until a timeout or while it is connected to it.

use skep_abi::{Affinity, AffinityKey, BackendFlags, Be16, Svc, SvcFlags, Tuple};

use super::{BackendTables, listed, usable};
use crate::copy;
use crate::service::{Liveness, Query};

const NS_PER_S: u64 = 1_000_000_000;

/// What is known of a client's last backend.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recalled {
    /// The client has none.
    Nothing,
    /// The timeout of session affinity has passed, or the Service has none.
    Expired,
    /// The timeout has not passed.
    Current,
}

/// Whether the frontend remembers the last backend of each client.
#[inline(always)]
pub const fn is_sticky(frontend: &Svc) -> bool {
    frontend.affinity_timeout_s != 0 || frontend.flags.contains(SvcFlags::SERVICE_AFFINITY)
}

/// Chooses the client's last backend, if the client still has a right to it.
#[inline(always)]
pub fn follow_affinity<T: BackendTables>(
    tables: &T,
    flow: &Tuple,
    query: &mut Query,
    now_ns: u64,
) -> bool {
    match tables.recall_affinity(flow, query, now_ns) {
        Recalled::Nothing => return false,
        Recalled::Current if tables.keep(query, usable(&query.frontend)) => return true,
        Recalled::Current | Recalled::Expired => {}
    }
    if !query.frontend.flags.contains(SvcFlags::SERVICE_AFFINITY) {
        return false;
    }

    let count = match tables.session(&flow.src, &query.backend.addr) {
        // An open connection may have negotiated this one, so even a terminating backend gets it.
        Liveness::Open => listed(&query.frontend),
        Liveness::Recent => usable(&query.frontend),
        Liveness::Opening | Liveness::Ended => return false,
    };
    // Connections to a dead node look open for days, so an ejection overrules them.
    tables.keep(query, count)
        && tables
            .backend(query.backend.row)
            .is_some_and(|backend| !backend.flags.intersects(BackendFlags::EJECTED))
}

/// Makes the client's last backend the candidate.
#[inline(always)]
pub fn recall_affinity<T: BackendTables>(
    tables: &T,
    flow: &Tuple,
    query: &mut Query,
    now_ns: u64,
) -> Recalled {
    let mut last = Affinity::default();
    if !tables.affinity(affinity_key(flow, query), &mut last) {
        return Recalled::Nothing;
    }

    query.is_recalled = true;
    copy(&mut query.backend.addr, &last.addr);
    query.backend.row = last.row;
    // The entry may be from another port of the Service.
    query.backend.port = if query.frontend.flags.contains(SvcFlags::SERVICE_AFFINITY) {
        Be16::new(0)
    } else {
        last.port
    };

    let timeout_ns = u64::from(query.frontend.affinity_timeout_s) * NS_PER_S;
    if timeout_ns != 0 && now_ns.saturating_sub(last.used_ns) <= timeout_ns {
        Recalled::Current
    } else {
        Recalled::Expired
    }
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
    tables.set_affinity(affinity_key(flow, query), last);
}

/// Whether the client has a last backend, however old.
#[inline(always)]
pub(super) fn has_affinity<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query) -> bool {
    query.frontend.affinity_timeout_s != 0
        && tables.affinity(affinity_key(flow, query), &mut Affinity::default())
}

/// The key of a client's last backend.
#[inline(always)]
pub const fn affinity_key(flow: &Tuple, query: &Query) -> AffinityKey {
    AffinityKey {
        client: flow.src,
        service: query.frontend.affinity_id,
    }
}
