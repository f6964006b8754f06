//! The elements of any map, as text.

use std::collections::BTreeSet;

use skep_abi::{MAPS, METRICS, MapKind};
use skep_tables::{MapEntry, list_entries};

use crate::error::Error;
use crate::inspect::Inspector;

impl Inspector {
    /// The elements of a map, sorted. Of arrays, these are the rows that are in use. `None` if
    /// there is no such map, or the kernel cannot list it.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn entries(&self, map: &str) -> Result<Option<Vec<MapEntry>>, Error> {
        let found = MAPS.iter().find(|spec| spec.has_name(map));
        let Some(spec) = found.filter(|spec| spec.kind.is_listable()) else {
            return Ok(None);
        };

        if *spec != *METRICS {
            return Ok(Some(list_entries(self, spec)?));
        }

        // The text of a counter needs all CPUs' values.
        let mut entries = self.counter_entries()?;
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(Some(entries))
    }

    /// The keys of a hash map that is not per CPU. Other maps have none.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn keys(&self, map: &str) -> Result<BTreeSet<Vec<u8>>, Error> {
        let found = MAPS.iter().find(|spec| spec.name == map);
        let mut keys = BTreeSet::new();
        if let Some(spec) =
            found.filter(|spec| matches!(spec.kind, MapKind::Hash | MapKind::LruHash))
        {
            self.maps
                .raw(spec)
                .visit(|key, _| keys.extend([key.to_vec()]))?;
        }
        Ok(keys)
    }

    fn counter_entries(&self) -> Result<Vec<MapEntry>, Error> {
        let counters = self.counters()?.into_iter().filter(|row| row.packets > 0);
        let entries = counters.map(|row| MapEntry {
            map: METRICS.name,
            key: row.metric.name().to_owned(),
            value: format!("{} packets, {} bytes", row.packets, row.bytes),
        });
        Ok(entries.collect())
    }
}
