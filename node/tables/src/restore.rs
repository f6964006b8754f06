//! Restores the state of the service tables from the kernel.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use skep_abi::{Backend, BackendFlags, MaglevRow, Svc, SvcFlags, SvcKey};
use skep_netmodel::IdSequence;

use crate::balancing::{TableKind, has_shares, table_of};
use crate::raw::MapDump;
use crate::service_map::restore_service_maps;
use crate::tables::ServiceEntry;
use crate::{Limits, Range, Tables};

/// Content of the service tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dump {
    /// `SVC`.
    pub frontends: Vec<(SvcKey, Svc)>,
    /// `BACKENDS`, up to the last row that a service uses.
    pub rows: Vec<Backend>,
    /// `MAGLEV`, up to the last row that a service uses.
    pub tables: Vec<MaglevRow>,
    /// Names of service ids.
    pub names: Vec<(u32, String)>,
    /// The maps that are filled from Services, by name.
    pub service_maps: BTreeMap<&'static str, MapDump>,
}

impl Dump {
    /// The names of services, by id.
    pub fn names_by_id(&self) -> HashMap<u32, &str> {
        self.names
            .iter()
            .map(|(id, name)| (*id, name.as_str()))
            .collect()
    }

    /// The backends of a service; empty if the table is too short.
    pub fn list(&self, frontend: &Svc) -> &[Backend] {
        let range = range_of(frontend);
        let end = range.base as usize + range.len as usize;
        self.rows.get(range.base as usize..end).unwrap_or_default()
    }

    /// The number of a service's ejected backends.
    pub fn ejected(&self, frontend: &Svc) -> u32 {
        self.inactive(frontend, BackendFlags::EJECTED)
    }

    /// The number of a service's backends that are in one of these states.
    pub(crate) fn inactive(&self, frontend: &Svc, flags: BackendFlags) -> u32 {
        let inactive = self.list(frontend).iter().skip(frontend.active as usize);
        inactive.filter(|row| row.flags.intersects(flags)).count() as u32
    }

    /// The Maglev table of a service; empty if it has none, or the map is too short.
    pub fn table(&self, frontend: &Svc) -> &[MaglevRow] {
        let range = table_range(frontend);
        let end = range.base as usize + range.len as usize;
        self.tables
            .get(range.base as usize..end)
            .unwrap_or_default()
    }

    /// Whether the Maglev table of a service fits its backends.
    pub fn is_table_valid(&self, frontend: &Svc) -> bool {
        let table = self.table(frontend);
        let kind = TableKind::of_frontend(frontend);
        let list = self.list(frontend);
        let slots = frontend.slots;
        slots == 0
            || (kind == TableKind::RoundRobin && has_shares(list, table, slots))
            || (!table.is_empty() && table == table_of(list, slots, kind))
    }
}

impl Tables {
    /// Restores the state from the kernel's tables. Services without a name get one that no Service
    /// can have, so that the next complete view removes them. Backends that belong to another
    /// service are written again by the next plan. New ids follow the highest one, unless
    /// [`Tables::resume_ids`] is called.
    pub fn restore(limits: Limits, dump: &Dump) -> Self {
        let mut tables = Self::new(limits);
        let mut names: BTreeMap<u32, String> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (id, name) in &dump.names {
            // A plan that was only partly applied may have left two ids with one name.
            let name = if seen.insert(name) {
                name.clone()
            } else {
                unnamed(*id)
            };
            names.insert(*id, name);
        }

        let mut by_id: BTreeMap<u32, BTreeMap<SvcKey, Svc>> =
            names.keys().map(|&id| (id, BTreeMap::new())).collect();
        for (key, frontend) in &dump.frontends {
            if frontend.flags.contains(SvcFlags::ADDRESS) {
                tables.addresses.adopt(*key);
                continue;
            }
            tables.assign_frontend(*key, frontend.service, frontend.flags);
            by_id
                .entry(frontend.service)
                .or_default()
                .insert(*key, *frontend);
        }

        tables.service_maps = restore_service_maps(&dump.service_maps);
        // A plan that was only partly applied may have left entries without a frontend or a name.
        for id in tables.service_maps.iter().flat_map(|map| map.services()) {
            by_id.entry(id).or_default();
        }

        let mut reserved: BTreeSet<Range> = BTreeSet::new();
        for (&id, frontends) in &by_id {
            let entry = tables.adopt(id, frontends, dump, &mut reserved);
            let name = names.remove(&id).unwrap_or_else(|| unnamed(id));
            tables.services.insert(name, entry);
            tables.ids.adopt(id);
        }
        let highest = by_id.last_key_value().map_or(0, |(&id, _)| id);
        tables.resume_ids(IdSequence::after(highest));
        tables
    }

    fn adopt(
        &mut self,
        id: u32,
        frontends: &BTreeMap<SvcKey, Svc>,
        dump: &Dump,
        reserved: &mut BTreeSet<Range>,
    ) -> ServiceEntry {
        let mut ranges: Vec<(Range, Range)> = Vec::new();
        let mut last = None;

        // Entries with the same backends differ in whether they use the Maglev table. Those that do
        // come first.
        let (by_table, plain): (Vec<&Svc>, Vec<&Svc>) =
            frontends.values().partition(|frontend| frontend.slots > 0);
        for frontend in by_table.into_iter().chain(plain) {
            let range = range_of(frontend);

            // Frontends share their ranges, and each is reserved once.
            if range.len > 0 && reserved.insert(range) && self.ranges.reserve(range) {
                let table = table_range(frontend);
                let table = if self.maglevs.reserve(table) {
                    table
                } else {
                    Range::default()
                };
                ranges.push((range, table));
                last = Some(frontend);
            }
        }

        let frontends = frontends
            .iter()
            .map(|(key, frontend)| (*key, *frontend))
            .collect();
        let (Some((range, maglev)), Some(frontend)) = (ranges.pop(), last) else {
            return ServiceEntry {
                id,
                frontends,
                ..ServiceEntry::default()
            };
        };

        let list = dump.list(frontend);
        let is_intact = list.iter().all(|row| row.service == id) && dump.is_table_valid(frontend);
        // Empty rows differ from any spec, so the next plan writes the list again.
        let rows = if is_intact {
            list.into()
        } else {
            Arc::default()
        };

        ServiceEntry {
            id,
            range,
            maglev,
            slots: frontend.slots,
            kind: TableKind::of_frontend(frontend),
            older: ranges,
            rows,
            frontends,
        }
    }
}

fn table_range(frontend: &Svc) -> Range {
    Range {
        base: frontend.maglev,
        len: frontend.slots.div_ceil(MaglevRow::SLOTS as u32),
    }
}

fn range_of(frontend: &Svc) -> Range {
    Range {
        base: frontend.base,
        len: frontend.active.saturating_add(frontend.terminating),
    }
}

fn unnamed(id: u32) -> String {
    format!("?{id}")
}
