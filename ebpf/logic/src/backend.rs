//! Backend selection.
//!
//! Each algorithm gives a position: a random one, the next one, or that of a hash. It is the index
//! of a backend, or a slot of the service's table, in which backends appear as often as their
//! weights say.

use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Ip, MaglevRow, RangeTarget, SCOPE_EXTERNAL,
    SCOPE_INTERNAL, Svc, SvcFlags, SvcKey,
};

use crate::maglev::scale;

/// Maximum selection attempts when rows are reused concurrently.
const ATTEMPTS: u32 = 3;

/// The tables that backend selection reads.
pub trait Tables {
    /// Copies a frontend. `false` if there is none; `into` may then hold anything.
    fn service(&self, key: &SvcKey, into: &mut Svc) -> bool;
    /// Whether a frontend exists.
    #[inline(always)]
    fn has_service(&self, key: &SvcKey) -> bool {
        self.service(key, &mut Svc::default())
    }
    /// The port range that has a destination.
    fn port_range(&self, key: &SvcKey) -> Option<RangeTarget>;
    /// Whether the address belongs to this node, on any interface, or to another node.
    fn is_of_any_node(&self, addr: &Ip) -> bool;
    /// A row of the backend table.
    fn backend(&self, row: u32) -> Option<Backend>;
    /// The row of a backend, searched in rows `base .. base + count`.
    fn find(&self, base: u32, count: u32, wanted: &Backend) -> Option<u32>;
    /// Whether the address belongs to the node, and so serves node ports.
    fn is_node_address(&self, addr: &Ip) -> bool;
    /// First and last node port.
    fn node_ports(&self) -> (u16, u16);
    /// Whether the caller is inside the cluster.
    fn is_inside(&self) -> bool;
    /// A random number.
    fn random(&self) -> u32;
    /// The flow's hash, if all nodes must choose the same backend; `None` if any backend will do.
    fn flow_hash(&self) -> Option<u32>;
    /// A row of the Maglev tables.
    fn maglev(&self, row: u32) -> Option<MaglevRow>;
    /// A service's position for round robin, which then advances.
    fn next_round_robin(&self, service: u32) -> u32;
    /// A backend's open connections, if its service counts them.
    fn connections(&self, backend: &BackendKey) -> u32;
    /// Nanoseconds of the monotonic clock.
    fn now_ns(&self) -> u64;
    /// The last backend of a client.
    fn affinity(&self, key: &AffinityKey) -> Option<Affinity>;
    /// Stores the backend of a client. If the table has no room, the client may get another one
    /// next time.
    fn keep_affinity(&self, key: &AffinityKey, last: &Affinity);
    /// [`find_previous`]; tables may override it with a function that the verifier checks
    /// separately.
    #[inline(always)]
    fn find_previous(&self, frontend: &Svc, last: &Previous) -> Option<u32>
    where
        Self: Sized,
    {
        find_previous(self, frontend, last)
    }
    /// [`place`], likewise.
    #[inline(always)]
    fn place(&self, frontend: &Svc) -> u32
    where
        Self: Sized,
    {
        place(self, frontend)
    }
    /// [`less_loaded`], likewise.
    #[inline(always)]
    fn less_loaded(&self, frontend: &Svc, first: u32) -> u32
    where
        Self: Sized,
    {
        less_loaded(self, frontend, first)
    }
    /// [`select`], likewise.
    #[inline(always)]
    fn select(&self, key: &SvcKey, picked: &mut Selected) -> Selection
    where
        Self: Sized,
    {
        select(self, key, picked)
    }
}

/// Result of [`select`].
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// A backend was chosen.
    Backend,
    /// The service was deleted meanwhile.
    NotService,
    /// The service has no backend.
    NoBackend,
    /// Every attempt raced with an update.
    Raced,
}

/// A chosen backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selected {
    /// The service frontend.
    pub frontend: Svc,
    /// The row.
    pub row: u32,
    /// The row's content.
    pub backend: Backend,
}

/// Finds a service by its own address, a node port or a port range. `key` has the destination and
/// [`SCOPE_EXTERNAL`], and becomes the key of the frontend. Its port changes only for a range.
#[inline(always)]
pub fn find<T: Tables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    // Each network namespace has its own loopback, and only the node's serves node ports.
    if key.addr.is_loopback() && !tables.is_node_address(&key.addr) {
        return false;
    }
    if !tables.service(key, frontend) {
        let (min, max) = tables.node_ports();
        let is_found =
            if key.port.get() < min || key.port.get() > max || !tables.is_node_address(&key.addr) {
                find_in_range(tables, key, frontend)
            } else {
                key.addr = key.addr.any();
                tables.service(key, frontend)
            };
        if !is_found {
            return false;
        }
    }
    !frontend.flags.contains(SvcFlags::TWO_SCOPES)
        || !tables.is_inside()
        || find_internal(tables, key, frontend)
}

/// A range never applies at a node's address, where it would take the ports of the host's servers
/// and the replies to its clients.
#[inline(always)]
fn find_in_range<T: Tables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    let Some(target) = tables.port_range(key) else {
        return false;
    };
    if key.port.get() == 0 || tables.is_of_any_node(&key.addr) {
        return false;
    }
    key.port = target.port;
    tables.service(key, frontend) && frontend.service == target.service
}

/// The port at which a backend gets a connection to `port`, for which [`find`] has given `key`.
#[inline(always)]
pub fn target_port(key: &SvcKey, port: Be16, backend: &Backend) -> Be16 {
    if key.port == port { backend.port } else { port }
}

/// Replaces a frontend that [`find`] has found by the one for clients inside the cluster.
#[inline(always)]
pub fn find_internal<T: Tables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    // While both entries are being written, only one may exist.
    [SCOPE_INTERNAL, SCOPE_EXTERNAL].into_iter().any(|scope| {
        key.scope = scope;
        tables.service(key, frontend)
    })
}

/// Whether the address is a service IP. Packets to its unknown ports are rejected.
#[inline(always)]
pub fn is_service_address<T: Tables>(tables: &T, addr: Ip) -> bool {
    tables.has_service(&SvcKey::address(addr))
}

/// The previous backend of a flow or client, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Previous {
    /// Whether there is a previous backend.
    pub known: bool,
    /// Whether another socket had it, and the sender only reuses that socket's port.
    pub is_of_other_socket: bool,
    /// The address.
    pub addr: Ip,
    /// The port; 0 for any, because a flow in a port range does not have the port of its row.
    pub port: Be16,
    /// The last known row.
    pub row: u32,
}

impl Previous {
    #[inline(always)]
    fn of(&self, service: u32) -> Backend {
        Backend {
            addr: self.addr,
            port: self.port,
            service,
            ..Backend::default()
        }
    }
}

/// Chooses a backend of the service in `picked`. The previous backend stays if it is
/// among the first `count` of the list.
#[inline(always)]
pub(crate) fn pick_near<T: Tables>(
    tables: &T,
    key: &SvcKey,
    picked: &mut Selected,
    last: &Previous,
    count: u32,
) -> Selection {
    if last.known
        && let Some(row) = tables.find_previous(&picked.frontend, last)
        && row.wrapping_sub(picked.frontend.base) < count
        && let Some(backend) = tables.backend(row)
        && is_same(&backend, &last.of(picked.frontend.service))
    {
        (picked.row, picked.backend) = (row, backend);
        return Selection::Backend;
    }
    tables.select(key, picked)
}

/// The row of the previous backend; `None` if the service no longer lists it.
#[inline(always)]
pub fn find_previous<T: Tables>(tables: &T, frontend: &Svc, last: &Previous) -> Option<u32> {
    if is_in_place(tables, frontend, last) {
        return Some(last.row);
    }
    // The list was replaced, and the backend may be in another row.
    tables.find(frontend.base, listed(frontend), &last.of(frontend.service))
}

/// Whether the previous backend is still in the same row.
#[inline(always)]
pub fn is_in_place<T: Tables>(tables: &T, frontend: &Svc, last: &Previous) -> bool {
    last.row.wrapping_sub(frontend.base) < listed(frontend)
        && tables
            .backend(last.row)
            .is_some_and(|backend| is_same(&backend, &last.of(frontend.service)))
}

/// Chooses a backend of the service in `picked`, by its algorithm. If the service changed
/// meanwhile, `picked` gets its new state.
#[inline(always)]
pub fn select<T: Tables>(tables: &T, key: &SvcKey, picked: &mut Selected) -> Selection {
    for _ in 0..ATTEMPTS {
        let frontend = &picked.frontend;
        if usable(frontend) == 0 {
            return Selection::NoBackend;
        }
        let mut offset = if is_uniform(frontend) {
            scale(tables.random(), usable(frontend))
        } else {
            tables.place(frontend)
        };
        if frontend.flags.contains(SvcFlags::LEAST_CONNECTIONS) {
            offset = tables.less_loaded(frontend, offset);
        }
        picked.row = frontend.base.wrapping_add(offset);
        if let Some(backend) = tables.backend(picked.row)
            && backend.service == frontend.service
        {
            picked.backend = backend;
            return Selection::Backend;
        }
        if !tables.service(key, &mut picked.frontend) {
            return Selection::NotService;
        }
    }
    Selection::Raced
}

/// Whether two rows are the same backend of the same service. Port 0 in `b` matches any.
#[inline(always)]
pub fn is_same(a: &Backend, b: &Backend) -> bool {
    a.service == b.service && a.addr == b.addr && (a.port == b.port || b.port.get() == 0)
}

/// The number of backends that take new flows. They are the first of the list.
#[inline(always)]
pub(crate) fn usable(frontend: &Svc) -> u32 {
    if frontend.active > 0 {
        frontend.active
    } else {
        frontend.terminating
    }
}

/// The number of backends that keep their flows.
#[inline(always)]
pub(crate) fn listed(frontend: &Svc) -> u32 {
    frontend.active.wrapping_add(frontend.terminating)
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
pub fn place<T: Tables>(tables: &T, frontend: &Svc) -> u32 {
    let count = usable(frontend);
    let has_table = frontend.slots != 0 && frontend.active != 0;
    let len = if has_table { frontend.slots } else { count };
    let position = if frontend.flags.contains(SvcFlags::ROUND_ROBIN) {
        tables
            .next_round_robin(frontend.service)
            .checked_rem(len)
            .unwrap_or(0)
    } else {
        scale(tables.flow_hash().unwrap_or_else(|| tables.random()), len)
    };
    if !has_table {
        return position;
    }
    match tables.maglev(
        frontend
            .maglev
            .wrapping_add(position / MaglevRow::SLOTS as u32),
    ) {
        Some(row) if u32::from(row.slot(position)) < count => row.slot(position).into(),
        // The table is being rewritten.
        _ => scale(tables.random(), count),
    }
}

/// Compares the backend at index `first` with a random other one. Returns the index of the one
/// with fewer connections for its weight, and `first` in a tie.
#[inline(always)]
pub fn less_loaded<T: Tables>(tables: &T, frontend: &Svc, first: u32) -> u32 {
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
fn load<T: Tables>(tables: &T, row: u32) -> (u64, u64) {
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

#[cfg(test)]
#[path = "backend/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
