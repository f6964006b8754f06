//! The ids of service ports (ADR 366).

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use skep_abi::{LAST_USED, Map, last_used_row};
use skep_netmodel::IdSequence;

/// Up to this number of ids, each has its own row of `LAST_USED`. Closer to the size of that map,
/// the search for a free row would skip most of the sequence.
const EXCLUSIVE_ROWS_MAX: usize = <LAST_USED as Map>::SPEC.entries as usize / 8 * 7;

/// The ids that are in use, and the sequence of new ones.
#[derive(Debug, Default)]
pub(crate) struct ServiceIds {
    pub(crate) sequence: IdSequence,
    used: HashSet<u32>,
    /// The number of ids in each row of `LAST_USED`. Services that share one keep each other awake.
    rows: HashMap<u32, u32>,
    /// The most ids that were in use at one time.
    peak: u32,
}

impl ServiceIds {
    pub(crate) fn allocate(&mut self) -> u32 {
        let may_share_row = self.rows.len() >= EXCLUSIVE_ROWS_MAX;
        let id = self.sequence.allocate(|id| {
            !self.used.contains(&id)
                && (may_share_row || !self.rows.contains_key(&last_used_row(id)))
        });
        self.adopt(id);
        id
    }

    /// Marks an id as in use.
    pub(crate) fn adopt(&mut self, id: u32) {
        if self.used.insert(id) {
            *self.rows.entry(last_used_row(id)).or_default() += 1;
            self.peak = self.peak.max(self.used.len() as u32);
        }
    }

    pub(crate) fn release(&mut self, id: u32) {
        if self.used.remove(&id)
            && let Entry::Occupied(mut row) = self.rows.entry(last_used_row(id))
        {
            *row.get_mut() -= 1;
            if *row.get() == 0 {
                row.remove();
            }
        }
    }

    pub(crate) fn contains(&self, id: u32) -> bool {
        self.used.contains(&id)
    }

    pub(crate) const fn peak(&self) -> u32 {
        self.peak
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_service_shares_its_row_with_no_later_one() {
        let mut ids = ServiceIds::default();
        let lasting = ids.allocate();
        let mut last = lasting;
        for _ in 0..2 * LAST_USED.entries {
            let id = ids.allocate();
            assert!(id > last);
            assert_ne!(last_used_row(id), last_used_row(lasting));
            ids.release(id);
            last = id;
        }
        assert_eq!((ids.used.len(), ids.rows.len(), ids.peak()), (1, 1, 2));
    }

    #[test]
    fn there_are_more_ids_than_rows() {
        let mut ids = ServiceIds::default();
        for expected in 1..LAST_USED.entries + 9 {
            assert_eq!(ids.allocate(), expected);
        }
    }
}
