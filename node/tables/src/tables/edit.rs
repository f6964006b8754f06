//! Changes single backends of a long list (ADR 357).
//!
//! The list alternates between copies. An edit writes the rows that an unused copy lacks, and then
//! points the frontends at it. A removed row is filled with the last one, so rows are not sorted.
//! The table of a weighted list has copies of its own.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use skep_abi::{
    BACKENDS, Backend, Be16, Ip, MAGLEV, MaglevRow, SCOPE_EXTERNAL, Svc, SvcFlags, SvcKey,
};
use skep_netmodel::{BackendState, Change, Edit, ServiceSpec};

use super::copies::Copies;
use super::slots::{Scale, Slots, Weights};
use super::{ServiceEntry, encode_row, is_swept};
use crate::balancing::TableKind;
use crate::{Full, Plan, Range, Ranges, Tables};

/// The lists that are being edited, by name. Their `ServiceEntry::rows` are empty meanwhile.
#[derive(Debug, Default)]
pub(crate) struct Lists {
    by_name: HashMap<String, List>,
    /// The number of edits so far.
    edits: u64,
}

#[derive(Debug, Default)]
struct List {
    /// The spec that the rows have.
    spec: Weak<ServiceSpec>,
    rows: Vec<Backend>,
    /// The number of active rows, which come first.
    active: usize,
    positions: HashMap<(Ip, Be16), usize>,
    copies: Copies,
    weights: Weights,
    slots: Slots,
}

/// The table of a list after an edit.
struct NextTable {
    weights: Weights,
    /// `None` if there is no table.
    scale: Option<Scale>,
    /// Whether it is made by editing the present table.
    is_edited: bool,
}

impl Tables {
    /// As [`Tables::plan_changes`], but writes only some rows for a change that is the result of
    /// one of `edits`. A grace period has passed since the first `settled` [`Tables::edits`].
    ///
    /// # Errors
    /// A map is too small. No service has changed.
    pub fn plan_edits(
        &mut self,
        changes: &[Change],
        edits: &[Edit],
        settled: u64,
    ) -> Result<Plan, Full> {
        if edits.is_empty() {
            return self.plan_changes(changes);
        }

        let mut last: HashMap<_, _> = changes
            .iter()
            .map(|change| (change.name(), change))
            .collect();
        let mut continued = Vec::new();
        let mut begun = Vec::new();
        for edit in edits {
            // A later change of the same service has superseded this edit.
            let is_last = matches!(
                last.get(&edit.next.name),
                Some(Change::Set(spec)) if Arc::ptr_eq(spec, &edit.next)
            );
            if !is_last {
                continue;
            }

            let name = edit.next.name.to_string();
            match self.prepare_edit(&name, edit, settled)? {
                Some(table) => {
                    last.remove(&edit.next.name);
                    continued.push((name, edit, table));
                }
                // The list is written whole this time, and can be edited from then on.
                None => begun.push((name, &edit.next)),
            }
        }

        let mut plan = self.plan_changes(&Vec::from_iter(last.into_values().cloned()))?;
        for (name, spec) in begun {
            self.begin_edits(name, spec);
        }

        for (name, edit, table) in continued {
            self.edit(&name, edit, table, &mut plan);
        }
        Ok(plan)
    }

    /// The addresses of a service's backends; none if there is no such service.
    pub fn backend_addresses(&self, name: &str) -> HashSet<Ip> {
        let Some(entry) = self.services.get(name) else {
            return HashSet::new();
        };
        self.addresses_of(name, entry).collect()
    }

    /// The addresses of the backends that serve a node port, an external IP or a load balancer's
    /// address for clients outside the cluster. An address may repeat.
    pub fn external_backends(&self) -> impl Iterator<Item = Ip> {
        let is_external = |(key, frontend): &(SvcKey, Svc)| {
            let kinds = SvcFlags::NODE_PORT | SvcFlags::EXTERNAL;
            key.scope == SCOPE_EXTERNAL && frontend.flags.intersects(kinds)
        };
        self.services
            .iter()
            .filter(move |(_, entry)| entry.frontends.iter().any(is_external))
            .flat_map(|(name, entry)| self.addresses_of(name, entry))
    }

    fn addresses_of<'a>(&'a self, name: &str, entry: &'a ServiceEntry) -> impl Iterator<Item = Ip> {
        let edited = self.lists.by_name.get(name);
        let rows = edited.map_or(&*entry.rows, |list| &list.rows);
        rows.iter().map(|row| row.addr)
    }

    /// The number of edits that have been planned.
    pub fn edits(&self) -> u64 {
        self.lists.edits
    }

    /// Prepares a service for a plan that replaces its whole list.
    pub(super) fn end_edits(&mut self, name: &str) {
        if let Some(mut list) = self.lists.by_name.remove(name)
            && let Some(entry) = self.services.get_mut(name)
        {
            entry.rows = list.rows.into();
            list.copies.retire(&mut self.ranges);
            list.slots.copies.retire(&mut self.maglevs);
        }
    }

    fn begin_edits(&mut self, name: String, spec: &Arc<ServiceSpec>) {
        // A Maglev table depends on the whole list, so such a list is never edited.
        let Some(entry) = self
            .services
            .get_mut(&name)
            .filter(|entry| entry.kind == TableKind::RoundRobin)
        else {
            return;
        };

        let rows = std::mem::take(&mut entry.rows).to_vec();
        let active = rows.partition_point(is_active);
        let positions = rows.iter().map(key).zip(0..).collect();
        let mut list = List {
            spec: Arc::downgrade(spec),
            rows,
            active,
            positions,
            ..List::default()
        };

        spec.active()
            .for_each(|backend| *list.weights.entry(backend.weight).or_default() += 1);
        self.lists.by_name.insert(name, list);
    }

    /// Allocates the copies that an edit needs. `None` if the list must be written whole.
    fn prepare_edit(
        &mut self,
        name: &str,
        edit: &Edit,
        settled: u64,
    ) -> Result<Option<NextTable>, Full> {
        // An edit only applies to the spec that it was computed from.
        let list = self
            .lists
            .by_name
            .get_mut(name)
            .filter(|list| list.spec.as_ptr() == Arc::as_ptr(&edit.former));
        let Some((table, list)) = list.and_then(|list| Some((list.plan_table(edit)?, list))) else {
            return Ok(None);
        };

        let ensure = |copies: &mut Copies,
                      len: u32,
                      ranges: &mut Ranges,
                      map: &'static str,
                      capacity: u32| {
            let ensured = copies.ensure(len, settled, ranges);
            ensured.map_err(|short| Full {
                map,
                capacity,
                needed: capacity - ranges.free_rows() + short,
            })
        };

        ensure(
            &mut list.copies,
            edit.next.backends.len() as u32,
            &mut self.ranges,
            BACKENDS.name,
            self.limits.rows,
        )?;

        if let Some(scale) = table.scale {
            let len = scale
                .total(&table.weights)
                .div_ceil(MaglevRow::SLOTS as u64) as u32;
            ensure(
                &mut list.slots.copies,
                len,
                &mut self.maglevs,
                MAGLEV.name,
                self.limits.maglev,
            )?;
        }
        Ok(Some(table))
    }

    fn edit(&mut self, name: &str, edit: &Edit, table: NextTable, plan: &mut Plan) {
        let both = self
            .lists
            .by_name
            .get_mut(name)
            .zip(self.services.get_mut(name));
        let (list, entry) = both.expect("only a plan for the service ends its edits");
        let encode = |backend| encode_row(&edit.next, entry.id, backend);
        self.lists.edits += 1;
        list.copies.push(entry.range, self.lists.edits);
        list.slots.copies.push(entry.maglev, self.lists.edits);

        if !table.is_edited {
            list.slots.clear();
        }
        for backend in &edit.removed {
            list.remove(&encode(backend));
        }

        for backend in &edit.added {
            list.add(encode(backend));
        }

        // A list that has become much shorter returns its memory.
        list.rows.shrink_to(4 * list.rows.len());
        list.positions.shrink_to(4 * list.rows.len());
        list.spec = Arc::downgrade(&edit.next);
        list.weights = table.weights;

        // A backend whose state or weight has changed is both removed and added.
        let gone = edit
            .removed
            .iter()
            .map(encode)
            .filter(|row| !list.positions.contains_key(&key(row)));
        let swept = gone.filter(|row| is_swept(row, edit.next.options.reset));
        plan.removed_backends
            .extend(swept.map(|row| entry.as_removed(&row)));
        let unlisted = edit.removed.iter().map(|backend| backend.address.into());
        plan.unlisted
            .extend(unlisted.map(|address| (entry.id, address)));
        plan.draining_backends
            .extend(entry.draining(&edit.next, &list.rows));

        let (range, stale) = list.copies.pop(list.rows.len());
        plan.rows.extend(stale.into_iter().map(|at| {
            (
                range.base + at.start as u32,
                Arc::<[Backend]>::from(&list.rows[at]),
            )
        }));

        entry.range = range;
        match table.scale {
            Some(_) if table.is_edited => {}
            Some(scale) => list.slots.fill(scale, &list.rows[..list.active]),
            None => list.slots.copies.retire(&mut self.maglevs),
        }

        (entry.maglev, entry.slots) = table
            .scale
            .map_or((Range::default(), 0), |_| list.slots.plan_copy(plan));
        // With equal weights, programs do not use the table, even if it is kept.
        let (maglev, slots) = if list.weights.len() > 1 {
            (entry.maglev.base, entry.slots)
        } else {
            (0, 0)
        };

        let active = list.active as u32;
        let terminating = (list.rows.len() - list.active) as u32;
        for (key, frontend) in &mut entry.frontends {
            *frontend = Svc {
                base: range.base,
                active,
                terminating,
                maglev,
                slots,
                ..*frontend
            };
            plan.frontends.push((*key, *frontend));
        }
    }
}

impl Lists {
    pub(super) fn spare_rows(&self) -> u32 {
        self.by_name
            .values()
            .map(|list| list.copies.rows() + list.slots.copies.rows())
            .sum()
    }

    pub(super) fn retire_spares(&mut self, ranges: &mut Ranges, maglevs: &mut Ranges) {
        for list in self.by_name.values_mut() {
            list.copies.retire(ranges);
            list.slots.copies.retire(maglevs);
        }
    }
}

impl List {
    /// `None` if the list needs a table, and has more rows than a slot can name.
    fn plan_table(&self, edit: &Edit) -> Option<NextTable> {
        let [removed, added] = [&edit.removed, &edit.added].map(|all| {
            Vec::from_iter(
                all.iter()
                    .filter(|it| it.state == BackendState::Active)
                    .map(|it| it.weight),
            )
        });

        let mut weights = self.weights.clone();
        let options = &edit.next.options;
        let len = edit.next.backends.len();
        for weight in &added {
            *weights.entry(*weight).or_default() += 1;
        }

        for weight in &removed {
            *weights.entry(*weight).or_default() -= 1;
        }
        weights.retain(|_, count| *count > 0);

        // Equal weights need no table. It is kept if the next backend is likely to need it again.
        let is_kept =
            self.slots.scale.is_some() && (options.slow_start_s > 0 || options.prefer.is_some());
        if weights.is_empty() || (weights.len() == 1 && !is_kept) {
            return Some(NextTable {
                weights,
                scale: None,
                is_edited: false,
            });
        }

        // A slot has 16 bits for the index of its backend.
        let scale = Scale::choose(self.slots.scale, &weights, u16::try_from(len).ok()?.into());
        // Each removal also moves another backend, which may be the heaviest.
        let heaviest = self
            .weights
            .keys()
            .next_back()
            .map_or(0, |weight| u64::from(scale.slots(*weight)));
        let changed: u64 = removed
            .iter()
            .chain(&added)
            .map(|weight| u64::from(scale.slots(*weight)))
            .sum();
        let is_cheaper = changed + heaviest * removed.len() as u64 <= scale.total(&weights);
        Some(NextTable {
            weights,
            scale: Some(scale),
            is_edited: is_cheaper && self.slots.scale == Some(scale),
        })
    }

    fn remove(&mut self, row: &Backend) {
        let Some(mut hole) = self.positions.remove(&key(row)) else {
            return;
        };
        // Active rows come first, so the last active one fills the hole, and leaves another.
        if hole < self.active {
            self.active -= 1;
            self.slots.remove(hole, self.active);
            hole = self.fill(hole, self.active);
        }
        self.fill(hole, self.rows.len() - 1);
        self.rows.pop();
    }

    fn add(&mut self, row: Backend) {
        let mut hole = self.rows.len();
        self.rows.push(row);
        // The first inactive row moves to the end to make room.
        if is_active(&row) {
            hole = self.fill(hole, self.active);
            self.slots.add(hole, row.weight);
            self.active += 1;
        }
        self.put(hole, row);
    }

    /// Moves a row into a hole. Returns the new hole.
    fn fill(&mut self, hole: usize, from: usize) -> usize {
        if from != hole {
            self.put(hole, self.rows[from]);
        }
        from
    }

    fn put(&mut self, at: usize, row: Backend) {
        self.rows[at] = row;
        self.positions.insert(key(&row), at);
        self.copies.touch(at);
    }
}

fn key(row: &Backend) -> (Ip, Be16) {
    (row.addr, row.port)
}

fn is_active(row: &Backend) -> bool {
    row.flags.is_active()
}
