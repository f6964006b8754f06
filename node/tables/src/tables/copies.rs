//! The unused copies of a list or a table that is being edited.

use std::collections::{BTreeSet, VecDeque};

use crate::{Range, Ranges};

/// One unused copy is enough unless several edits fall into one grace period.
const SPARES_MAX: usize = 3;

/// Retired ranges whose content is known, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Copies(VecDeque<Spare>);

#[derive(Debug)]
struct Spare {
    range: Range,
    /// The number of the edit that retired it.
    since: u64,
    /// The rows that are out of date. `None` for all.
    stale: Option<BTreeSet<usize>>,
}

impl Copies {
    pub(super) fn rows(&self) -> u32 {
        self.0.iter().map(|spare| spare.range.len).sum()
    }

    pub(super) fn retire(&mut self, ranges: &mut Ranges) {
        self.0
            .drain(..)
            .for_each(|spare| ranges.retire(spare.range));
    }

    /// Makes the first copy one that no program reads, with room for `len` rows. The error is the
    /// number of rows that could not be allocated.
    pub(super) fn ensure(
        &mut self,
        len: u32,
        settled: u64,
        ranges: &mut Ranges,
    ) -> Result<(), u32> {
        // A copy that is much too long is retired too, because quotas do not count its extra rows.
        while let Some(unfit) = self
            .0
            .pop_front_if(|spare| !(len..=len + len / 4).contains(&spare.range.len))
        {
            ranges.retire(unfit.range);
        }

        // The oldest copy can be reused once a grace period has passed since it was retired.
        if self.0.front().is_some_and(|spare| spare.since <= settled) {
            return Ok(());
        }

        self.0
            .drain(self.0.len().min(SPARES_MAX - 1)..)
            .for_each(|spare| ranges.retire(spare.range));
        // Headroom lets the list grow without a new range.
        let len = len + len / 8;
        self.0.push_front(Spare {
            range: ranges.allocate(len).ok_or(len)?,
            since: 0,
            stale: None,
        });
        Ok(())
    }

    /// Adds the range in use, before the edit with this number changes any row.
    pub(super) fn push(&mut self, range: Range, since: u64) {
        self.0.push_back(Spare {
            range,
            since,
            stale: Some(BTreeSet::new()),
        });
    }

    /// Records that a row has changed.
    pub(super) fn touch(&mut self, row: usize) {
        for stale in self.0.iter_mut().filter_map(|spare| spare.stale.as_mut()) {
            stale.insert(row);
        }
    }

    pub(super) fn touch_all(&mut self) {
        self.0.iter_mut().for_each(|spare| spare.stale = None);
    }

    /// Takes the first copy. Returns its range, and which of its first `len` rows must be written.
    pub(super) fn pop(&mut self, len: usize) -> (Range, Vec<std::ops::Range<usize>>) {
        let Spare { range, stale, .. } = self.0.pop_front().expect("a copy has been ensured");
        match stale {
            Some(stale) => (range, stale.range(..len).map(|&row| row..row + 1).collect()),
            None => (range, std::iter::once(0..len).collect()),
        }
    }
}
