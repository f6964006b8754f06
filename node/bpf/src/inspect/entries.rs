//! The elements of any map, as text.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;

use aya::Pod;
use skep_abi::{
    AFFINITY, ANNOUNCED, BACKENDS, BLOCKS, Backend, CONFIG, CONNECTIONS, CONNTRACK, CT_INDEX,
    CtRow, CtState, DOMAINS, EGRESS, ENDPOINTS, FRAGMENTS, FragmentKey, FragmentPorts, IDENTITIES,
    INTERFACES, IPCACHE, LAST_USED, MAGLEV, MAPS, METRICS, MaglevRow, MapKind, MapSpec, NAMES,
    NODE_ADDRS, POD_NETNS, POLICY, POLICY_STATE, POLICY_VERSION, PORT_RANGES, RESOLVED,
    ROUND_ROBIN, ROUTE_MTU, SOURCES, SVC, TRAFFIC, TrafficBytes, TrafficKey, UDP_ORIGIN,
};
use skep_tables::{MapEntry, Show};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::clock::now_ns;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sys;
use crate::kernel::table::Table;

impl Inspector {
    /// The elements of a map, sorted. Of arrays, these are the rows that are in use. `None` if
    /// there is no such map, or the kernel cannot list it.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn entries(&self, map: &str) -> Result<Option<Vec<MapEntry>>, Error> {
        // Older CLIs ask for these names.
        let renamed = [("LINKS", INTERFACES.name), ("TURNS", ROUND_ROBIN.name)];
        let map = renamed
            .iter()
            .find(|(old, _)| old.eq_ignore_ascii_case(map))
            .map_or(map, |(_, new)| *new);
        let Some(spec) = MAPS.iter().find(|spec| spec.name.eq_ignore_ascii_case(map)) else {
            return Ok(None);
        };
        let maps = &self.maps;
        let mut entries = match *spec {
            SVC => list(spec, &maps.services)?,
            CONNECTIONS => list(spec, &maps.connections)?,
            ROUND_ROBIN => list(spec, &maps.round_robin)?,
            SOURCES => list(spec, &maps.sources)?,
            PORT_RANGES => list(spec, &maps.port_ranges)?,
            UDP_ORIGIN => list(spec, &maps.udp_origin)?,
            AFFINITY => list(spec, &maps.affinity)?,
            ENDPOINTS => list(spec, &maps.endpoints)?,
            POD_NETNS => list(spec, &maps.pod_netns)?,
            IPCACHE => list(spec, &maps.ipcache)?,
            CT_INDEX => list(spec, &maps.ct_index)?,
            NODE_ADDRS => list(spec, &maps.node_addresses)?,
            INTERFACES => list(spec, &maps.interfaces)?,
            ROUTE_MTU => list(spec, &maps.route_mtus)?,
            ANNOUNCED => list(spec, &maps.announced)?,
            EGRESS => list(spec, &maps.egress)?,
            CONFIG => list(spec, &maps.config)?,
            NAMES => list(spec, &maps.names)?,
            IDENTITIES => list(spec, &maps.identities)?,
            BLOCKS => list(spec, &maps.blocks)?,
            POLICY => list(spec, &maps.policy)?,
            POLICY_VERSION => list(spec, &maps.policy_version)?,
            DOMAINS => list(spec, &maps.domains)?,
            RESOLVED => list(spec, &maps.resolved)?,
            POLICY_STATE => list(spec, &maps.policy_state)?,
            CONNTRACK => {
                let rows = (0u32..)
                    .zip(MappedRows::<CtRow>::open(&self.pins, spec, false)?.load(u32::MAX));
                let used = rows.filter(|(_, row)| row.status.state != CtState::FREE);
                return Ok(Some(
                    used.map(|(number, row)| MapEntry::new(spec.name, &number, &row))
                        .collect(),
                ));
            }
            TRAFFIC => list(
                spec,
                &Table::<TrafficKey, TrafficBytes>::new(self.pins.require_map(spec)?, *spec),
            )?,
            FRAGMENTS => list(
                spec,
                &Table::<FragmentKey, FragmentPorts>::new(self.pins.require_map(spec)?, *spec),
            )?,
            BACKENDS => {
                let rows = (0u32..)
                    .zip(MappedRows::<Backend>::open(&self.pins, spec, false)?.load(u32::MAX));
                let used = rows.filter(|(_, row)| row.service != 0);
                return Ok(Some(
                    used.map(|(number, row)| MapEntry::new(spec.name, &number, &row))
                        .collect(),
                ));
            }
            MAGLEV => {
                let rows = (0u32..)
                    .zip(MappedRows::<MaglevRow>::open(&self.pins, spec, false)?.load(u32::MAX));
                let used = rows.filter(|(_, row)| *row != MaglevRow::default());
                return Ok(Some(
                    used.map(|(number, row)| MapEntry::new(spec.name, &number, &row))
                        .collect(),
                ));
            }
            LAST_USED => {
                let rows = MappedRows::<u64>::open(&self.pins, spec, false)?
                    .load(u32::MAX)
                    .into_iter()
                    .enumerate();
                let ago =
                    |time_ns| format!("{} s ago", now_ns().saturating_sub(time_ns) / 1_000_000_000);
                let row = |(id, time_ns)| MapEntry {
                    map: spec.name,
                    key: format!("service {id}"),
                    value: ago(time_ns),
                };
                rows.filter(|(_, time_ns)| *time_ns != 0).map(row).collect()
            }
            METRICS => {
                let value = |packets: u64, bytes: u64| format!("{packets} packets, {bytes} bytes");
                let counters = self.counters()?.into_iter().filter(|row| row.packets > 0);
                let row = |map, key: &str, value| MapEntry {
                    map,
                    key: key.to_owned(),
                    value,
                };
                counters
                    .map(|one| row(spec.name, one.metric.name(), value(one.packets, one.bytes)))
                    .collect()
            }
            // The storage of sockets, ring buffers, captures, and maps that have only hashes.
            _ => return Ok(None),
        };
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(Some(entries))
    }

    /// The keys of a hash map that is not per CPU. Other maps have none.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn keys(&self, map: &str) -> Result<BTreeSet<Vec<u8>>, Error> {
        let spec = MAPS
            .iter()
            .find(|spec| spec.name == map && matches!(spec.kind, MapKind::Hash | MapKind::LruHash));
        let Some(spec) = spec else {
            return Ok(BTreeSet::new());
        };
        let fd = self.pins.require_map(spec)?;
        let dump = sys::info(fd.as_fd()).and_then(|info| sys::dump(fd.as_fd(), &info));
        Ok(dump
            .context(|| format!("list map {map}"))?
            .0
            .chunks(spec.key_size as usize)
            .map(<[u8]>::to_vec)
            .collect())
    }
}

fn list<K, V>(spec: &MapSpec, table: &Table<K, V>) -> Result<Vec<MapEntry>, Error>
where
    K: Pod + Default + Show,
    V: Pod + Default + Show,
{
    Ok(table
        .dump()?
        .iter()
        .map(|(key, value)| MapEntry::new(spec.name, key, value))
        .collect())
}
