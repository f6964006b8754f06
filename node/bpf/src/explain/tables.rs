//! The kernel's Service tables, for the decision that the programs run.

use std::cell::Cell;

use skep_abi::{
    AFFINITY, Affinity, AffinityKey, Backend, BackendKey, CONNTRACK, Config, CtRef, Ip, MaglevRow,
    Map, NODE_ADDRS, NODE_OWN, RemoteFlags, SESSIONS, SVC, SessionKey, Svc, SvcKey, Tuple,
};
use skep_logic::{
    BackendTables, FrontendTables, Liveness, Query, Tables, Trie, is_hashed, is_same, liveness,
    place, session_liveness,
};
use skep_tables::{MapEntry, Show};

use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::mapped::MappedRows;
use crate::maps::Maps;

/// A read-only view of the tables. An entry that cannot be read counts as absent.
///
/// Where the programs choose by chance or by load, any backend may be next. Here, that is the one
/// of [`KernelTables::force`].
pub(super) struct KernelTables<'a> {
    maps: &'a Maps,
    rows: &'a MappedRows<Backend>,
    maglev: &'a MappedRows<MaglevRow>,
    config: &'a Config,
    /// Stands in for a random number.
    random: Cell<u32>,
    /// The index of the backend that this number selects.
    index: Cell<u32>,
    last_prefix: Cell<Option<MapEntry>>,
}

impl<'a> KernelTables<'a> {
    pub(super) const fn new(
        maps: &'a Maps,
        rows: &'a MappedRows<Backend>,
        maglev: &'a MappedRows<MaglevRow>,
        config: &'a Config,
    ) -> Self {
        Self {
            maps,
            rows,
            maglev,
            config,
            random: Cell::new(0),
            index: Cell::new(0),
            last_prefix: Cell::new(None),
        }
    }

    /// The last entry of a trie that a lookup has matched.
    pub(super) fn last_prefix(&self) -> Option<MapEntry> {
        self.last_prefix.take()
    }

    /// Makes free choices among `count` backends take the one at `index`.
    pub(super) fn force(&self, index: u32, count: u32) {
        // The choice is the high half of a product with `count`.
        let number = (u64::from(index) << 32).div_ceil(u64::from(count));
        self.random.set(number as u32);
        self.index.set(index);
    }
}

impl Tables for KernelTables<'_> {
    /// A hold lasts for seconds, and changes only when a connection gets its backend.
    fn is_held(&self, _service: u32) -> bool {
        false
    }
}

impl<M: Map<Key: Default + Show, Value: Default + Show>> Trie<M> for KernelTables<'_> {
    fn longest_prefix(&self, map: M, key: &M::Key) -> Option<M::Value> {
        let value = self.maps[map].get(key).ok().flatten()?;
        self.last_prefix
            .set(Some(MapEntry::new(M::SPEC.name, key, &value)));
        Some(value)
    }
}

impl FrontendTables for KernelTables<'_> {
    fn config(&self) -> Option<&Config> {
        Some(self.config)
    }

    fn frontend(&self, key: &SvcKey, into: &mut Svc) -> bool {
        let found = self.maps[SVC].get(key).ok().flatten();
        found.map(|frontend| *into = frontend).is_some()
    }

    fn has_frontend(&self, key: &SvcKey) -> bool {
        self.frontend(key, &mut Svc::default())
    }

    fn is_node(&self, addr: &Ip) -> bool {
        matches!(self.maps[NODE_ADDRS].get(addr), Ok(Some(NODE_OWN)))
    }

    fn is_host_local(&self, addr: &Ip) -> bool {
        matches!(self.maps[NODE_ADDRS].get(addr), Ok(Some(_)))
    }

    fn remote_flags(&self, addr: &Ip) -> RemoteFlags {
        self.maps.remote_flags(*addr).unwrap_or_default()
    }
}

impl BackendTables for KernelTables<'_> {
    fn backend(&self, row: u32) -> Option<Backend> {
        self.rows.get(row)
    }

    fn search(&self, base: u32, count: u32, query: &Query) -> Option<u32> {
        let has_candidate = |row: &u32| self.rows.get(*row).is_some_and(|it| is_same(&it, query));
        (base..base.saturating_add(count)).find(has_candidate)
    }

    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        self.maglev.get(row)
    }

    fn next_round_robin(&self, _service: u32) -> u32 {
        self.index.get()
    }

    /// With equal loads, least connections takes its first candidate.
    fn connections(&self, _backend: &BackendKey) -> u32 {
        0
    }

    fn affinity(&self, key: AffinityKey, into: &mut Affinity) -> bool {
        let found = self.maps[AFFINITY].get(&key).ok().flatten();
        found.map(|last| *into = last).is_some()
    }

    fn set_affinity(&self, _key: AffinityKey, _last: Affinity) {}

    fn session(&self, &client: &Ip, &backend: &Ip) -> Liveness {
        let Ok(Some(session)) = self.maps[SESSIONS].get(&SessionKey { client, backend }) else {
            return Liveness::Ended;
        };
        let timeouts = &self.config.ct_timeouts;
        let liveness = |connection: CtRef| match self.maps[CONNTRACK].get(&connection.row) {
            Ok(Some(row)) => liveness(connection, &row, &client, timeouts, ticks(now_ns())),
            _ => Liveness::Ended,
        };
        session_liveness(&session, liveness)
    }

    fn now_ns(&self) -> u64 {
        now_ns()
    }

    fn random(&self) -> u32 {
        self.random.get()
    }

    fn place(&self, flow: &Tuple, query: &Query) -> u32 {
        // Weights only make a backend more or less likely.
        if is_hashed(&query.frontend, query.client.is_internal()) {
            place(self, flow, query)
        } else {
            self.index.get()
        }
    }
}
