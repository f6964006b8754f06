//! Backend selection.
//!
//! Each algorithm gives a position: a random one, the next one, or that of a hash. It is the index
//! of a backend, or a slot of the service's table, in which backends appear as often as their
//! weights say.

mod affinity;

use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Ip, MaglevRow, PROTO_UDP, Svc, SvcFlags,
    SvcKey, Tuple,
};

use self::affinity::has_affinity;
pub use self::affinity::{
    Recalled, affinity_key, follow_affinity, is_sticky, recall_affinity, store_affinity,
};
use super::{Decision, FrontendTables, History, Liveness, Query};
use crate::copy;
use crate::maglev::{flow_hash, hashed_port, is_hashed, node_salt, scale};

/// Maximum selection attempts when rows are reused concurrently.
const ATTEMPTS: u32 = 3;

/// The tables that backend selection reads and writes.
pub trait BackendTables: FrontendTables {
    /// A row of the backend table.
    fn backend(&self, row: u32) -> Option<Backend>;
    /// The first row in `base .. base + count` whose backend [`is_same`] as the query's candidate.
    fn search(&self, base: u32, count: u32, query: &Query) -> Option<u32>;
    /// A row of the Maglev tables.
    fn maglev(&self, row: u32) -> Option<MaglevRow>;
    /// A service's position for round robin, which then advances.
    fn next_round_robin(&self, service: u32) -> u32;
    /// A backend's open connections, if its service counts them.
    fn connections(&self, backend: &BackendKey) -> u32;
    /// Copies the last backend of a client. Returns `false` if there is none.
    fn affinity(&self, key: AffinityKey, into: &mut Affinity) -> bool;
    /// Stores the backend of a client. If the table has no room, the client may get another one
    /// next time.
    fn set_affinity(&self, key: AffinityKey, last: Affinity);
    /// The [liveness](super::session_liveness) of a client's session with a backend.
    fn session(&self, client: &Ip, backend: &Ip) -> Liveness;
    /// Nanoseconds of the monotonic clock.
    fn now_ns(&self) -> u64;
    /// A random number.
    fn random(&self) -> u32;

    /// See [`is_deterministic`].
    #[inline(always)]
    fn is_deterministic(&self, flow: &Tuple, query: &Query) -> bool {
        is_deterministic(self, flow, query)
    }

    /// See [`recall_affinity`].
    #[inline(always)]
    fn recall_affinity(&self, flow: &Tuple, query: &mut Query, now_ns: u64) -> Recalled {
        recall_affinity(self, flow, query, now_ns)
    }

    /// See [`store_affinity`].
    #[inline(always)]
    fn store_affinity(&self, flow: &Tuple, query: &Query, now_ns: u64) {
        store_affinity(self, flow, query, now_ns);
    }

    /// See [`keep`].
    #[inline(always)]
    fn keep(&self, query: &mut Query, count: u32) -> bool {
        keep(self, query, count)
    }

    /// See [`select`].
    #[inline(always)]
    fn select(&self, flow: &Tuple, query: &mut Query) -> Decision {
        select(self, flow, query)
    }

    /// See [`place`].
    #[inline(always)]
    fn place(&self, flow: &Tuple, query: &Query) -> u32 {
        place(self, flow, query)
    }

    /// See [`less_loaded`].
    #[inline(always)]
    fn less_loaded(&self, frontend: &Svc, first: u32) -> u32 {
        less_loaded(self, frontend, first)
    }
}

/// Chooses a backend of the query's frontend: the flow's previous one, or else by the client's
/// affinity, or else by the Service's algorithm.
#[inline(always)]
pub fn choose<T: BackendTables>(tables: &T, flow: &Tuple, query: &mut Query) -> Decision {
    let mut is_kept = false;
    query.is_recalled = false;
    if query.history != History::New {
        propose_previous(flow, query);
        is_kept = tables.keep(query, keeping(flow, query));
    }

    // The datagrams of an old flow must not take the client's other ports back to its backend.
    let is_settled = is_kept && query.frontend.flags.contains(SvcFlags::SERVICE_AFFINITY);
    let is_sticky = is_sticky(&query.frontend) && !is_settled;
    let now_ns = if is_sticky { tables.now_ns() } else { 0 };
    if !is_kept && is_sticky {
        is_kept = follow_affinity(tables, flow, query, now_ns);
    }

    if !is_kept {
        let selected = tables.select(flow, query);
        if selected != Decision::Serve {
            return selected;
        }
    }

    // A draining flow must not replace the backend of the client's new flows.
    if is_sticky && is_chosen_usable(query) && !query.is_in_flood {
        tables.store_affinity(flow, query, now_ns);
    }
    if keeps_port(flow, query) {
        query.backend.port = flow.dst_port;
    }
    Decision::Serve
}

/// Whether a flow without an entry gets the same backend again: there is only one, or a hash or
/// session affinity selects it.
#[inline(always)]
pub fn is_deterministic<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query) -> bool {
    usable(&query.frontend) <= 1
        || is_hashed(&query.frontend, query.client.is_internal())
        || has_affinity(tables, flow, query)
}

/// Whether the flow keeps its previous backend, which is still in the same row. This is a cheap
/// check for callers that leave all other cases to a full decision.
#[inline(always)]
pub fn is_in_place<T: BackendTables>(tables: &T, flow: &Tuple, query: &mut Query) -> bool {
    propose_previous(flow, query);
    query.history != History::New && confirm(tables, query, keeping(flow, query))
}

/// Keeps the query's candidate if it is among the first `count` backends of the list.
#[inline(always)]
pub fn keep<T: BackendTables>(tables: &T, query: &mut Query, count: u32) -> bool {
    if confirm(tables, query, count) {
        return true;
    }

    // The list was replaced, and the backend may be in another row.
    let Some(row) = tables.search(query.frontend.base, count, query) else {
        return false;
    };
    query.backend.row = row;
    confirm(tables, query, count)
}

/// Chooses a backend by the Service's algorithm. If the Service changes meanwhile, the query gets
/// its new frontend.
#[inline(always)]
pub fn select<T: BackendTables>(tables: &T, flow: &Tuple, query: &mut Query) -> Decision {
    for _ in 0..ATTEMPTS {
        let frontend = &query.frontend;
        if usable(frontend) == 0 {
            return Decision::NoBackend;
        }

        let mut offset = if is_uniform(frontend) {
            scale(tables.random(), usable(frontend))
        } else {
            tables.place(flow, query)
        };
        if frontend.flags.contains(SvcFlags::LEAST_CONNECTIONS) {
            offset = tables.less_loaded(frontend, offset);
        }

        query.backend.row = frontend.base.wrapping_add(offset);
        if let Some(backend) = tables.backend(query.backend.row)
            && backend.service == frontend.service
        {
            query.backend.addr = backend.addr;
            query.backend.port = backend.port;
            return Decision::Serve;
        }

        // The row was reused, so the frontend is stale.
        if !tables.frontend(&query.key, &mut query.frontend) {
            // The Service was deleted. A call goes on untranslated, and a packet is sent again.
            return if query.client.is_socket() {
                Decision::Pass
            } else {
                Decision::Raced
            };
        }
    }
    Decision::Raced
}

/// Whether a row has the query's candidate. Port 0 in the candidate matches any.
#[inline(always)]
pub fn is_same(row: &Backend, query: &Query) -> bool {
    let wanted = &query.backend;
    row.service == query.frontend.service
        && row.addr == wanted.addr
        && (row.port == wanted.port || wanted.port.get() == 0)
}

/// Whether the flow has another port than its frontend, and reaches backends at that port.
#[inline(always)]
fn keeps_port(flow: &Tuple, query: &Query) -> bool {
    query.key.port != flow.dst_port
}

/// Makes the flow's previous backend the candidate.
#[inline(always)]
pub(super) fn propose_previous(flow: &Tuple, query: &mut Query) {
    copy(&mut query.backend, &query.previous);
    // Such a flow does not know the port in its backend's row.
    if keeps_port(flow, query) {
        query.backend.port = Be16::new(0);
    }
}

/// Whether the candidate is in its row, and that is one of the first `count` of the list. If so,
/// the candidate gets the row's port.
#[inline(always)]
fn confirm<T: BackendTables>(tables: &T, query: &mut Query, count: u32) -> bool {
    if query.backend.row.wrapping_sub(query.frontend.base) < count
        && let Some(backend) = tables.backend(query.backend.row)
        && is_same(&backend, query)
    {
        query.backend.port = backend.port;
        return true;
    }
    false
}

/// The number of backends that take new flows. They are the first of the list.
#[inline(always)]
pub fn usable(frontend: &Svc) -> u32 {
    if frontend.active > 0 {
        frontend.active
    } else {
        frontend.terminating
    }
}

/// Whether the query's backend takes new flows, and so is not draining.
#[inline(always)]
pub(super) fn is_chosen_usable(query: &Query) -> bool {
    query.backend.row.wrapping_sub(query.frontend.base) < usable(&query.frontend)
}

/// The number of backends in any state.
#[inline(always)]
pub(super) fn listed(frontend: &Svc) -> u32 {
    frontend.active.wrapping_add(frontend.terminating)
}

/// The number of backends that keep this flow if they have had it.
#[inline(always)]
fn keeping(flow: &Tuple, query: &Query) -> u32 {
    // A UDP flow may be a connection, as with QUIC, and stays with a terminating backend. With
    // other protocols, only the first packet of a connection gets here.
    let is_connection = query.history == History::Known
        && flow.proto == PROTO_UDP
        && !query.frontend.flags.contains(SvcFlags::MOVES_FLOWS);
    if is_connection {
        listed(&query.frontend)
    } else {
        usable(&query.frontend)
    }
}

/// Whether every usable backend is equally likely, whatever came before.
#[inline(always)]
const fn is_uniform(frontend: &Svc) -> bool {
    frontend.slots == 0
        && !frontend
            .flags
            .intersects(SvcFlags::ROUND_ROBIN.union(SvcFlags::LEAST_CONNECTIONS))
}

/// The index of a new connection's backend among the usable ones.
#[inline(always)]
pub fn place<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query) -> u32 {
    let frontend = &query.frontend;
    let count = usable(frontend);
    let has_table = frontend.slots != 0 && frontend.active != 0;
    let len = if has_table { frontend.slots } else { count };
    let position = if frontend.flags.contains(SvcFlags::ROUND_ROBIN) {
        tables
            .next_round_robin(frontend.service)
            .checked_rem(len)
            .unwrap_or(0)
    } else if is_hashed(frontend, query.client.is_internal()) {
        scale(client_hash(tables, flow, query), len)
    } else {
        scale(tables.random(), len)
    };
    if !has_table {
        return position;
    }

    let row = position / MaglevRow::SLOTS as u32;
    match tables.maglev(frontend.maglev.wrapping_add(row)) {
        Some(row) if u32::from(row.slot(position)) < count => row.slot(position).into(),
        // The table is being rewritten.
        _ => scale(tables.random(), count),
    }
}

/// The hash that selects the flow's slot.
#[inline(always)]
fn client_hash<T: BackendTables>(tables: &T, flow: &Tuple, query: &Query) -> u32 {
    let port = if query.client.is_socket() {
        tables.config().map_or(Be16::new(0), node_salt)
    } else {
        hashed_port(&query.frontend, flow.src_port)
    };
    // All frontends of such a Service have equal tables, and must agree on the slot.
    if query.frontend.flags.contains(SvcFlags::SERVICE_AFFINITY) {
        flow_hash(&SvcKey::default(), &flow.src, port)
    } else {
        flow_hash(&query.key, &flow.src, port)
    }
}

/// Compares the backend at index `first` with a random other one. Returns the index of the one
/// with fewer connections for its weight, and `first` in a tie.
#[inline(always)]
pub fn less_loaded<T: BackendTables>(tables: &T, frontend: &Svc, first: u32) -> u32 {
    let count = usable(frontend);
    let step = scale(tables.random(), count.wrapping_sub(1)).wrapping_add(1);
    let second = first.wrapping_add(step).checked_rem(count).unwrap_or(first);
    let (first_open, first_weight) = load(tables, frontend.base.wrapping_add(first));
    let (second_open, second_weight) = load(tables, frontend.base.wrapping_add(second));
    if second_open * first_weight < first_open * second_weight {
        second
    } else {
        first
    }
}

/// The open connections and the weight of the backend in a row.
#[inline(always)]
fn load<T: BackendTables>(tables: &T, row: u32) -> (u64, u64) {
    let Some(backend) = tables.backend(row) else {
        return (0, 0);
    };
    let open = tables.connections(&BackendKey::new(
        backend.service,
        backend.addr,
        backend.port,
    ));
    (open.into(), backend.weight.into())
}
