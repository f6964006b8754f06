//! Ordered changes of the service tables.

use std::fmt;
use std::sync::Arc;

use skep_abi::{Backend, MaglevRow, PortPrefix, RangeTarget, SourcePrefix, Svc, SvcKey};

use crate::Range;

/// Changes of the service tables. Apply the fields in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Names of new services, by id.
    pub names: Vec<(u32, String)>,
    /// Backends: the first row of each list or part of one, and its rows. No program reads them
    /// before the services are written.
    pub rows: Vec<(u32, Arc<[Backend]>)>,
    /// Maglev tables: the first row of each, and the table.
    pub tables: Vec<(u32, Vec<MaglevRow>)>,
    /// Client prefixes to write.
    pub sources: Vec<SourcePrefix>,
    /// Frontends to write. Each is replaced as a whole.
    pub frontends: Vec<(SvcKey, Svc)>,
    /// Blocks of port ranges to write.
    pub port_ranges: Vec<(PortPrefix, RangeTarget)>,
    /// Blocks of port ranges to delete.
    pub removed_port_ranges: Vec<PortPrefix>,
    /// Frontends to delete.
    pub removed_frontends: Vec<SvcKey>,
    /// Client prefixes to delete.
    pub removed_sources: Vec<SourcePrefix>,
    /// Ids whose names are no longer needed.
    pub removed_names: Vec<u32>,
    /// Removed backends whose connections must end or move.
    pub removed_backends: Vec<Backend>,
    /// Ranges of backends that are free a grace period after the services were written.
    /// [`crate::Tables`] keeps track of them.
    pub retired: Vec<Range>,
}

impl Plan {
    /// Number of entries to write or delete.
    pub fn ops(&self) -> usize {
        let rows: usize = self.rows.iter().map(|(_, rows)| rows.len()).sum();
        let rows = rows
            + self
                .tables
                .iter()
                .map(|(_, rows)| rows.len())
                .sum::<usize>();
        let sources = self.sources.len() + self.removed_sources.len();
        self.names.len()
            + rows
            + sources
            + self.port_ranges.len()
            + self.removed_port_ranges.len()
            + self.frontends.len()
            + self.removed_frontends.len()
            + self.removed_names.len()
    }

    /// Whether the plan changes nothing.
    pub fn is_empty(&self) -> bool {
        self.ops() == 0
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, name) in &self.names {
            writeln!(f, "name {id} {name}")?;
        }
        for (base, rows) in &self.rows {
            for (row, backend) in (*base..).zip(rows.iter()) {
                writeln!(
                    f,
                    "row {row} {} of {}",
                    crate::decode_row(backend),
                    backend.service
                )?;
            }
        }
        for (base, rows) in &self.tables {
            writeln!(f, "table {base}+{}", rows.len())?;
        }
        for source in &self.sources {
            writeln!(f, "source {} of {}", source.key.addr, source.key.service)?;
        }
        for (key, frontend) in &self.frontends {
            if frontend.flags.contains(skep_abi::SvcFlags::ADDRESS) {
                writeln!(f, "address {}", key.addr)?;
                continue;
            }
            write!(
                f,
                "frontend {}:{}/{} service {} rows {}+{}+{}",
                key.addr,
                key.port,
                key.proto,
                frontend.service,
                frontend.base,
                frontend.active,
                frontend.terminating
            )?;
            if frontend.slots != 0 {
                write!(f, " by {} slots from {}", frontend.slots, frontend.maglev)?;
            }
            writeln!(f)?;
        }
        for key in &self.removed_frontends {
            if key.proto == 0 {
                writeln!(f, "delete address {}", key.addr)?;
                continue;
            }
            writeln!(f, "delete {}:{}/{}", key.addr, key.port, key.proto)?;
        }
        for source in &self.removed_sources {
            writeln!(
                f,
                "delete source {} of {}",
                source.key.addr, source.key.service
            )?;
        }
        for id in &self.removed_names {
            writeln!(f, "unname {id}")?;
        }
        for range in &self.retired {
            writeln!(f, "retire {}+{}", range.base, range.len)?;
        }
        Ok(())
    }
}

/// A map is too small. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("map {map} holds {capacity} entries and needs at least {needed}")]
pub struct Full {
    /// Name of the map.
    pub map: &'static str,
    /// The size.
    pub capacity: u32,
    /// The size that is needed.
    pub needed: u32,
}
