//! Best-fit allocator for ranges of rows, which merges adjacent free ranges. Retired ranges are
//! free only after a grace period, because programs may still read them.
//!
//! The caller waits for the RCU grace period at startup and when an allocation fails, so a normal
//! change does not pay for it.

use std::collections::{BTreeMap, BTreeSet};

/// Rows `base .. base + len`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Range {
    /// First row.
    pub base: u32,
    /// Number of rows.
    pub len: u32,
}

/// Free and retired rows of a table.
#[derive(Debug)]
pub struct Ranges {
    by_base: BTreeMap<u32, u32>,
    by_len: BTreeSet<(u32, u32)>,
    retired: Vec<Range>,
    retired_rows: u32,
    free_rows: u32,
}

impl Ranges {
    /// For a table whose rows are all free.
    pub fn new(capacity: u32) -> Self {
        let mut ranges = Self {
            by_base: BTreeMap::new(),
            by_len: BTreeSet::new(),
            retired: Vec::new(),
            retired_rows: 0,
            free_rows: 0,
        };
        ranges.release(Range {
            base: 0,
            len: capacity,
        });
        ranges
    }

    /// Allocates the smallest free range that has `len` rows; `None` if there is none. If `len` is
    /// 0, the range is empty.
    pub fn allocate(&mut self, len: u32) -> Option<Range> {
        if len == 0 {
            return Some(Range::default());
        }
        let &(found, base) = self.by_len.range((len, 0)..).next()?;
        self.remove_free(base, found);
        self.insert_free(Range {
            base: base + len,
            len: found - len,
        });
        Some(Range { base, len })
    }

    /// Allocates a certain range that is in use in the kernel; `false` if part of it is not free.
    #[must_use]
    pub fn reserve(&mut self, range: Range) -> bool {
        if range.len == 0 {
            return true;
        }

        let Some(end) = range.base.checked_add(range.len) else {
            return false;
        };
        let Some((&base, &len)) = self.by_base.range(..=range.base).next_back() else {
            return false;
        };
        if end > base + len {
            return false;
        }

        self.remove_free(base, len);
        self.insert_free(Range {
            base,
            len: range.base - base,
        });
        self.insert_free(Range {
            base: end,
            len: base + len - end,
        });
        true
    }

    /// Frees a range that no program can have read.
    pub fn release(&mut self, range: Range) {
        if range.len == 0 {
            return;
        }

        let mut joined = range;
        // Merging with the free ranges before and after keeps room for long lists.
        if let Some((&base, &len)) = self.by_base.range(..range.base).next_back()
            && base + len == range.base
        {
            self.remove_free(base, len);
            joined = Range {
                base,
                len: joined.len + len,
            };
        }

        let end = range.base + range.len;
        if let Some(&len) = self.by_base.get(&end) {
            self.remove_free(end, len);
            joined.len += len;
        }
        self.insert_free(joined);
    }

    /// Retires a range that programs may still read. It is free after the next grace period.
    pub fn retire(&mut self, range: Range) {
        if range.len > 0 {
            self.retired_rows += range.len;
            self.retired.push(range);
        }
    }

    /// Frees the retired ranges, as a grace period has passed since the last [`Ranges::retire`].
    pub fn grace_passed(&mut self) {
        self.retired_rows = 0;
        for range in std::mem::take(&mut self.retired) {
            self.release(range);
        }
    }

    /// Number of retired rows.
    pub fn retired_rows(&self) -> u32 {
        self.retired_rows
    }

    /// Number of free rows.
    pub fn free_rows(&self) -> u32 {
        self.free_rows
    }

    fn insert_free(&mut self, range: Range) {
        if range.len > 0 {
            self.by_base.insert(range.base, range.len);
            self.by_len.insert((range.len, range.base));
            self.free_rows += range.len;
        }
    }

    fn remove_free(&mut self, base: u32, len: u32) {
        self.by_base.remove(&base);
        self.by_len.remove(&(len, base));
        self.free_rows -= len;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn neighbors_are_joined() {
        let mut ranges = Ranges::new(10);
        let a = ranges.allocate(4).unwrap();
        let b = ranges.allocate(4).unwrap();
        assert_eq!(ranges.allocate(4), None);
        ranges.release(a);
        ranges.release(b);
        assert_eq!(ranges.allocate(10), Some(Range { base: 0, len: 10 }));
    }

    #[test]
    fn retired_rows_wait_for_the_grace_period() {
        let mut ranges = Ranges::new(4);
        let all = ranges.allocate(4).unwrap();
        ranges.retire(all);
        assert_eq!((ranges.allocate(1), ranges.retired_rows()), (None, 4));
        ranges.grace_passed();
        assert_eq!((ranges.allocate(4), ranges.retired_rows()), (Some(all), 0));
    }

    #[test]
    fn reserve_takes_free_rows_only() {
        let mut ranges = Ranges::new(10);
        assert!(ranges.reserve(Range { base: 3, len: 2 }));
        assert!(!ranges.reserve(Range { base: 4, len: 2 }));
        assert!(!ranges.reserve(Range { base: 9, len: 2 }));
        assert!(!ranges.reserve(Range {
            base: u32::MAX,
            len: 2
        }));
        assert_eq!(ranges.free_rows(), 8);
        assert_eq!(ranges.allocate(3), Some(Range { base: 0, len: 3 }));
    }

    proptest! {
        /// Compares with a plain array of rows: no row is allocated twice, and freed rows are
        /// available again.
        #[test]
        fn agrees_with_an_array_of_rows(steps in prop::collection::vec((0u8..4, 0u32..12, any::<prop::sample::Index>()), 0..120)) {
            let mut ranges = Ranges::new(64);
            let mut taken = [false; 64];
            let mut current: Vec<Range> = Vec::new();
            let mut retired: Vec<Range> = Vec::new();
            for (what, len, which) in steps {
                match what {
                    0 | 1 => {
                        if let Some(range) = ranges.allocate(len).filter(|range| range.len > 0) {
                            for row in &mut taken[range.base as usize..(range.base + range.len) as usize] {
                                prop_assert!(!*row);
                                *row = true;
                            }
                            current.push(range);
                        } else if len > 0 {
                            let longest = taken.split(|&row| row).map(<[bool]>::len).max().unwrap_or(0);
                            prop_assert!(longest < len as usize);
                        }
                    }
                    2 if !current.is_empty() => {
                        let range = current.swap_remove(which.index(current.len()));
                        ranges.retire(range);
                        retired.push(range);
                    }
                    _ => {
                        ranges.grace_passed();
                        for range in retired.drain(..) {
                            taken[range.base as usize..(range.base + range.len) as usize].fill(false);
                        }
                    }
                }
                prop_assert_eq!(ranges.free_rows() as usize, taken.iter().filter(|&&row| !row).count());
            }
        }
    }
}
