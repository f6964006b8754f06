//! Finds the series of a hot path in one lookup.

use std::collections::BTreeMap;

use parking_lot::RwLock;

/// Handles of series by their label values. A lookup in a [`Family`](crate::Family) allocates each
/// value, and hashes each name and value. Only for families whose series are never removed.
pub struct SeriesCache<T>(RwLock<BTreeMap<String, T>>);

impl<T> Default for SeriesCache<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> SeriesCache<T> {
    /// An empty cache.
    #[must_use]
    pub const fn new() -> Self {
        Self(RwLock::new(BTreeMap::new()))
    }

    /// Calls `record` with the series of these values, which `find` returns the first time.
    pub fn record(&self, values: &[&str], find: impl FnOnce() -> T, record: impl FnOnce(&T)) {
        let key = values.join("\0");
        if let Some(series) = self.0.read().get(&key) {
            return record(series);
        }
        record(self.0.write().entry(key).or_insert_with(find));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_list_of_values_is_found_once() {
        let cache = SeriesCache::new();
        let mut recorded = Vec::new();
        for (index, values) in [["a", ""], ["", "a"], ["a", ""]].iter().enumerate() {
            cache.record(values, || index, |series| recorded.push(*series));
        }
        assert_eq!(recorded, [0, 1, 0]);
    }
}
