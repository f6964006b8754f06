//! Backend selection.

use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Ip, MaglevRow, SCOPE_EXTERNAL, SCOPE_INTERNAL,
    SVC_LEAST_CONNECTIONS, SVC_TWO_SCOPES, Svc, SvcKey,
};

use crate::balance::{is_uniform, less_loaded, place, scale};

/// Maximum selection attempts when rows are reused concurrently.
const ATTEMPTS: u32 = 3;

/// The tables that backend selection reads.
pub trait Tables {
    /// A service by its key.
    fn service(&self, key: &SvcKey) -> Option<Svc>;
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
    fn next_turn(&self, service: u32) -> u32;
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

/// Result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// No service has this address and port.
    NotService,
    /// The service has no backend: reject.
    NoBackend(Svc),
    /// Every attempt raced with an update: reject, the client may retry.
    Raced(Svc),
    /// The backend.
    Backend(Selected),
}

/// Result of [`select`].
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// A backend was chosen.
    Backend,
    /// As [`Choice::NotService`].
    NotService,
    /// As [`Choice::NoBackend`].
    NoBackend,
    /// As [`Choice::Raced`].
    Raced,
}

impl Selection {
    /// The choice, with the service and backend that it is about.
    #[inline(always)]
    pub(crate) const fn with(self, picked: Selected) -> Choice {
        match self {
            Self::Backend => Choice::Backend(picked),
            Self::NotService => Choice::NotService,
            Self::NoBackend => Choice::NoBackend(picked.frontend),
            Self::Raced => Choice::Raced(picked.frontend),
        }
    }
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

/// The service at an address and port: by the service's own address, or by a node port.
#[inline(always)]
pub fn lookup<T: Tables>(tables: &T, addr: Ip, port: Be16, proto: u8) -> Option<(SvcKey, Svc)> {
    let (mut key, mut frontend) = (SvcKey { addr, port, proto, scope: SCOPE_EXTERNAL }, Svc::default());
    find(tables, &mut key, &mut frontend).then_some((key, frontend))
}

/// As [`lookup`], in place. `key` has the destination, and [`SCOPE_EXTERNAL`].
#[inline(always)]
pub fn find<T: Tables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    // Each network namespace has its own loopback, and only the node's serves node ports.
    if key.addr.is_loopback() && !tables.is_node_address(&key.addr) {
        return false;
    }
    if let Some(found) = tables.service(key) {
        *frontend = found;
    } else {
        let (min, max) = tables.node_ports();
        if key.port.get() < min || key.port.get() > max || !tables.is_node_address(&key.addr) {
            return false;
        }
        key.addr = key.addr.any();
        let Some(found) = tables.service(key) else { return false };
        *frontend = found;
    }
    if frontend.flags & SVC_TWO_SCOPES != 0 && tables.is_inside() {
        find_internal(tables, key, frontend);
    }
    true
}

/// Replaces a frontend that [`find`] has found by the one for clients inside the cluster.
#[inline(always)]
pub fn find_internal<T: Tables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) {
    key.scope = SCOPE_INTERNAL;
    match tables.service(key) {
        Some(found) => *frontend = found,
        // While both entries are being written, only one may exist.
        None => key.scope = SCOPE_EXTERNAL,
    }
}

/// Whether the address is a service IP. Packets to its unknown ports are rejected.
#[inline(always)]
pub fn is_service_address<T: Tables>(tables: &T, addr: Ip) -> bool {
    tables.service(&SvcKey::address(addr)).is_some()
}

/// Chooses one of the active backends, by the service's algorithm. If none is active, it chooses
/// a terminating one.
#[inline(always)]
pub fn choose<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc) -> Choice {
    choose_near(tables, key, frontend, &Previous::default())
}

/// Like [`choose`], but keeps the backend `last` of row `row` while the service lists it. For
/// datagrams of a socket, and packets of a flow.
#[inline(always)]
pub fn choose_sticky<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc, last: (Ip, Be16), row: u32) -> Choice {
    choose_near(tables, key, frontend, &Previous { known: true, addr: last.0, port: last.1, row })
}

/// The previous backend of a flow or client, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Previous {
    /// Whether there is a previous backend.
    pub known: bool,
    /// The address.
    pub addr: Ip,
    /// The port.
    pub port: Be16,
    /// The last known row.
    pub row: u32,
}

impl Previous {
    #[inline(always)]
    fn of(&self, service: u32) -> Backend {
        Backend { addr: self.addr, port: self.port, service, ..Backend::default() }
    }
}

/// [`choose_sticky`] if there is a previous backend, and else [`choose`].
#[inline(always)]
fn choose_near<T: Tables>(tables: &T, key: &SvcKey, frontend: Svc, last: &Previous) -> Choice {
    let mut picked = Selected { frontend, ..Selected::default() };
    pick_near(tables, key, &mut picked, last, listed(&frontend)).with(picked)
}

/// As [`choose_near`], in place: `picked` has the service. The previous backend stays only if it is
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
        && tables.backend(last.row).is_some_and(|backend| is_same(&backend, &last.of(frontend.service)))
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
        let mut offset =
            if is_uniform(frontend) { scale(tables.random(), usable(frontend)) } else { tables.place(frontend) };
        if frontend.flags & SVC_LEAST_CONNECTIONS != 0 {
            offset = tables.less_loaded(frontend, offset);
        }
        picked.row = frontend.base.wrapping_add(offset);
        if let Some(backend) = tables.backend(picked.row)
            && backend.service == frontend.service
        {
            picked.backend = backend;
            return Selection::Backend;
        }
        match tables.service(key) {
            Some(next) => picked.frontend = next,
            None => return Selection::NotService,
        }
    }
    Selection::Raced
}

/// Whether two rows are the same backend of the same service.
#[inline(always)]
pub fn is_same(a: &Backend, b: &Backend) -> bool {
    a.service == b.service && a.addr == b.addr && a.port == b.port
}

/// The number of backends that take new flows. They are the first of the list.
#[inline(always)]
pub(crate) fn usable(frontend: &Svc) -> u32 {
    if frontend.active > 0 { frontend.active } else { frontend.terminating }
}

/// The number of backends that keep their flows.
#[inline(always)]
pub(crate) fn listed(frontend: &Svc) -> u32 {
    frontend.active.wrapping_add(frontend.terminating)
}

#[cfg(test)]
#[path = "backend/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
