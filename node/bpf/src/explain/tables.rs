//! The kernel's Service tables, for the decision that the programs run.

use std::cell::Cell;

use skep_abi::{
    AFFINITY, Affinity, AffinityKey, Backend, BackendKey, Config, Ip, MaglevRow, NODE_ADDRS,
    NODE_OWN, PORT_RANGES, PortPrefix, RangeTarget, RemoteFlags, SOURCES, SVC, Source,
    SourcePrefix, Svc, SvcKey, Tuple,
};
use skep_logic::{BackendTables, FrontendTables, Query, Tables, is_hashed, is_same, place};

use crate::kernel::clock::now_ns;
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
        }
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
    fn note_use(&self, _service: u32) {}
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

    fn port_range(&self, key: &SvcKey) -> Option<RangeTarget> {
        let prefix = PortPrefix::of(key);
        self.maps[PORT_RANGES].get(&prefix).ok().flatten()
    }

    fn allows_source(&self, service: u32, client: &Ip) -> bool {
        let key = SourcePrefix {
            bits: Source::BITS,
            key: Source {
                service,
                addr: *client,
            },
        };
        matches!(self.maps[SOURCES].get(&key), Ok(Some(_)))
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
