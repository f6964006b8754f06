//! Changes single backends of a long list (ADR 357).
//!
//! The list alternates between copies. An edit writes the rows that an unused copy lacks, and then
//! points the frontends at it. A removed row is filled with the last one, so rows are not sorted.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use skep_abi::{BACKEND_STATE, BACKENDS, Backend, Be16, Ip, Svc};
use skep_netmodel::{Change, Edit, ServiceSpec};

use super::{encode_row, is_swept};
use crate::{Full, Plan, Range, Ranges, Tables};

/// Unused copies of a list. One is enough unless several edits fall into one grace period.
const SPARES_MAX: usize = 3;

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
    /// The oldest first.
    spares: VecDeque<Spare>,
}

/// A retired range whose content is known.
#[derive(Debug)]
struct Spare {
    range: Range,
    /// The number of the edit that retired it.
    since: u64,
    /// The positions at which it differs from the list. `None` for all.
    stale: Option<BTreeSet<usize>>,
}

impl Tables {
    /// As [`Tables::plan_changes`], but writes only some rows for a change that is the result of
    /// one of `edits`. A grace period has passed since the first `settled` [`Tables::edits`].
    ///
    /// # Errors
    /// A map is too small. No service has changed.
    pub fn plan_edits(&mut self, changes: &[Change], edits: &[Edit], settled: u64) -> Result<Plan, Full> {
        if edits.is_empty() {
            return self.plan_changes(changes);
        }
        let mut last: HashMap<_, _> = changes.iter().map(|change| (change.name(), change)).collect();
        let (mut continued, mut begun) = (Vec::new(), Vec::new());
        for edit in edits {
            if !matches!(last.get(&edit.next.name), Some(Change::Set(spec)) if Arc::ptr_eq(spec, &edit.next)) {
                continue;
            }
            let name = edit.next.name.to_string();
            match self.lists.by_name.get_mut(&name).filter(|list| list.spec.as_ptr() == Arc::as_ptr(&edit.former)) {
                Some(list) => {
                    list.ensure_spare(edit.next.backends.len() as u32, settled, &mut self.ranges, self.limits.rows)?;
                    last.remove(&edit.next.name);
                    continued.push((name, edit));
                }
                None => begun.push((name, &edit.next)),
            }
        }
        let mut plan = self.plan_changes(&Vec::from_iter(last.into_values().cloned()))?;
        begun.into_iter().for_each(|(name, spec)| self.begin_edits(name, spec));
        continued.into_iter().for_each(|(name, edit)| self.edit(&name, edit, &mut plan));
        Ok(plan)
    }

    /// The number of edits that have been planned.
    pub fn edits(&self) -> u64 {
        self.lists.edits
    }

    /// Prepares a service for a plan that replaces its whole list.
    pub(super) fn end_edits(&mut self, name: &str) {
        if let Some(list) = self.lists.by_name.remove(name)
            && let Some(entry) = self.services.get_mut(name)
        {
            entry.rows = list.rows.into();
            list.spares.into_iter().for_each(|spare| self.ranges.retire(spare.range));
        }
    }

    fn begin_edits(&mut self, name: String, spec: &Arc<ServiceSpec>) {
        let Some(entry) = self.services.get_mut(&name).filter(|entry| entry.slots == 0) else { return };
        let rows = std::mem::take(&mut entry.rows).to_vec();
        let (active, positions) = (rows.partition_point(is_active), rows.iter().map(key).zip(0..).collect());
        let list = List { spec: Arc::downgrade(spec), rows, active, positions, spares: VecDeque::new() };
        self.lists.by_name.insert(name, list);
    }

    fn edit(&mut self, name: &str, edit: &Edit, plan: &mut Plan) {
        let both = self.lists.by_name.get_mut(name).zip(self.services.get_mut(name));
        let (list, entry) = both.expect("only a plan for the service ends its edits");
        let encode = |backend| encode_row(&edit.next, entry.id, backend);
        self.lists.edits += 1;
        list.spares.push_back(Spare { range: entry.range, since: self.lists.edits, stale: Some(BTreeSet::new()) });
        edit.removed.iter().map(encode).for_each(|row| list.remove(&row));
        edit.added.iter().map(encode).for_each(|row| list.add(row));
        list.spec = Arc::downgrade(&edit.next);
        let gone = edit.removed.iter().map(encode).filter(|row| !list.positions.contains_key(&key(row)));
        let swept = gone.filter(|row| is_swept(row, edit.next.options.reset));
        plan.removed_backends.extend(swept.map(|row| entry.as_removed(&row)));

        let Spare { range, stale, .. } = list.spares.pop_front().expect("the list has a spare");
        let row = |&at: &usize| (range.base + at as u32, Arc::<[Backend]>::from([list.rows[at]]));
        match stale {
            Some(stale) => plan.rows.extend(stale.range(..list.rows.len()).map(row)),
            None => plan.rows.push((range.base, list.rows[..].into())),
        }
        entry.range = range;
        let (active, terminating) = (list.active as u32, (list.rows.len() - list.active) as u32);
        for (key, frontend) in &mut entry.frontends {
            *frontend = Svc { base: range.base, active, terminating, ..*frontend };
            plan.frontends.push((*key, *frontend));
        }
    }
}

impl Lists {
    pub(super) fn spare_rows(&self) -> u32 {
        self.by_name.values().flat_map(|list| &list.spares).map(|spare| spare.range.len).sum()
    }

    pub(super) fn retire_spares(&mut self, ranges: &mut Ranges) {
        self.by_name.values_mut().flat_map(|list| list.spares.drain(..)).for_each(|spare| ranges.retire(spare.range));
    }
}

impl List {
    /// Makes the first spare one that no program reads, with room for `len` rows.
    fn ensure_spare(&mut self, len: u32, settled: u64, ranges: &mut Ranges, capacity: u32) -> Result<(), Full> {
        // The quota does not count rows that a list no longer needs.
        while let Some(unfit) = self.spares.pop_front_if(|spare| !(len..=len + len / 4).contains(&spare.range.len)) {
            ranges.retire(unfit.range);
        }
        if self.spares.front().is_some_and(|spare| spare.since <= settled) {
            return Ok(());
        }
        self.spares.drain(self.spares.len().min(SPARES_MAX - 1)..).for_each(|spare| ranges.retire(spare.range));
        self.rows.shrink_to(2 * len as usize);
        self.positions.shrink_to(2 * len as usize);
        let len = len + len / 8;
        let full = Full { map: BACKENDS.name, capacity, needed: capacity - ranges.free_rows() + len };
        self.spares.push_front(Spare { range: ranges.allocate(len).ok_or(full)?, since: 0, stale: None });
        Ok(())
    }

    fn remove(&mut self, row: &Backend) {
        let Some(mut hole) = self.positions.remove(&key(row)) else { return };
        if hole < self.active {
            self.active -= 1;
            hole = self.fill(hole, self.active);
        }
        self.fill(hole, self.rows.len() - 1);
        self.rows.pop();
    }

    fn add(&mut self, row: Backend) {
        let mut hole = self.rows.len();
        self.rows.push(row);
        if is_active(&row) {
            hole = self.fill(hole, self.active);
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
        for stale in self.spares.iter_mut().filter_map(|spare| spare.stale.as_mut()) {
            stale.insert(at);
        }
    }
}

fn key(row: &Backend) -> (Ip, Be16) {
    (row.addr, row.port)
}

fn is_active(row: &Backend) -> bool {
    row.flags & BACKEND_STATE == 0
}
