//! A log of recent changes, from which views catch up.

use std::collections::VecDeque;

/// A view that is further behind is rebuilt.
const LEN_MAX: usize = 256;

pub(super) struct Journal<T> {
    latest: VecDeque<T>,
    /// The number of all changes so far.
    pub(super) end: u64,
}

impl<T> Default for Journal<T> {
    fn default() -> Self {
        Self {
            latest: VecDeque::new(),
            end: 0,
        }
    }
}

impl<T> Journal<T> {
    pub(super) fn push(&mut self, change: T) {
        if self.latest.len() == LEN_MAX {
            self.latest.pop_front();
        }
        self.latest.push_back(change);
        self.end += 1;
    }

    /// Records a change that forces all views to be rebuilt.
    pub(super) fn interrupt(&mut self) {
        self.latest.clear();
        self.end += 1;
    }

    /// The changes since an earlier `end`. `None` if some of them were dropped.
    pub(super) fn since(&self, seen: u64) -> Option<impl Iterator<Item = &T>> {
        let first = self
            .latest
            .len()
            .checked_sub(usize::try_from(self.end - seen).ok()?)?;
        Some(self.latest.range(first..))
    }
}
