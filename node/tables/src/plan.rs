//! Ordered changes of the service tables.

use std::fmt;
use std::sync::Arc;

use skep_abi::{Backend, Ip, MaglevRow, MapSpec, PROTO_UDP, Svc, SvcKey};

use crate::Range;
use crate::raw::RawEntry;
use crate::service_map::Order;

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
    /// Frontends to write. Each is replaced as a whole.
    pub frontends: Vec<(SvcKey, Svc)>,
    /// Changes of the maps that are filled from Services. Each has its own [`Order`].
    pub service_maps: Vec<MapChanges>,
    /// Frontends to delete.
    pub removed_frontends: Vec<SvcKey>,
    /// Ids whose names are no longer needed.
    pub removed_names: Vec<u32>,
    /// Removed backends whose connections must end or move.
    pub removed_backends: Vec<Backend>,
    /// The service ids and addresses of the backends that lists may have lost, whatever becomes of
    /// their connections.
    pub unlisted: Vec<(u32, Ip)>,
    /// Listed backends that UDP flows must leave. Their entries stay, for late replies.
    pub draining_backends: Vec<Backend>,
    /// Ranges of backends that are free a grace period after the services were written.
    /// [`crate::Tables`] keeps track of them.
    pub retired: Vec<Range>,
    /// Whether `service_maps` writes an entry of a UDP service.
    pub(crate) writes_udp_entries: bool,
}

/// Changes of one map that is filled from Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapChanges {
    /// The map.
    pub map: &'static MapSpec,
    /// When to write it.
    pub order: Order,
    /// Entries to write.
    pub written: Vec<RawEntry>,
    /// Keys to delete.
    pub removed: Vec<Vec<u8>>,
}

impl Plan {
    /// Number of entries to write or delete.
    pub fn ops(&self) -> usize {
        let rows: usize = self.rows.iter().map(|(_, rows)| rows.len()).sum();
        let tables: usize = self.tables.iter().map(|(_, rows)| rows.len()).sum();
        let frontends = self.frontends.len() + self.removed_frontends.len();
        let names = self.names.len() + self.removed_names.len();
        let others: usize = self
            .service_maps
            .iter()
            .map(|map| map.written.len() + map.removed.len())
            .sum();
        rows + tables + frontends + names + others
    }

    /// The changes of the maps that are written at this point.
    pub fn service_maps_at(&self, order: Order) -> impl Iterator<Item = &MapChanges> {
        self.service_maps
            .iter()
            .filter(move |map| map.order == order)
    }

    /// Whether connected UDP sockets may need another peer afterwards.
    pub fn affects_udp(&self) -> bool {
        let written = self.frontends.iter().map(|(key, _)| key);
        let mut keys = written.chain(&self.removed_frontends);
        self.writes_udp_entries || keys.any(|key| key.proto == PROTO_UDP)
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
        for changes in &self.service_maps {
            let name = changes.map.name;
            let written = changes.written.len();
            writeln!(
                f,
                "{name}: write {written}, delete {}",
                changes.removed.len()
            )?;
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

impl Full {
    /// Checks that a map has room for `needed` entries.
    pub(crate) fn check(map: &'static str, capacity: u32, needed: usize) -> Result<(), Self> {
        let needed = u32::try_from(needed).unwrap_or(u32::MAX);
        if needed <= capacity {
            return Ok(());
        }
        Err(Self {
            map,
            capacity,
            needed,
        })
    }
}
