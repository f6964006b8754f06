//! Reads a node's tables and programs by their pins, with or without a daemon.

pub(crate) mod activity;
pub(crate) mod affinity;
pub(crate) mod balance;
pub(crate) mod buffers;
pub(crate) mod capture;
pub(crate) mod conntrack;
pub(crate) mod entries;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod hook;
pub(crate) mod kernel_drops;
mod neighbors;
pub(crate) mod policy;
pub(crate) mod programs;
mod raw;
pub(crate) mod remote;
pub(crate) mod sockets;
pub(crate) mod stats;
pub(crate) mod waiting;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use skep_abi::{
    AFFINITY, ANNOUNCED, BACKENDS, BLOCKS, CAPTURE_FILTER, CONNECTIONS, CONNTRACK, Config, DOMAINS,
    EGRESS, ENDPOINTS, IDENTITIES, INTERFACES, IPCACHE, MAGLEV, MAPS, Mac, MaglevRow, MapKind,
    MapSpec, Metric, NAME_ENDPOINT, NAME_SERVICE, NAMES, NODE_ADDRS, NODE_OWN, POD_NETNS, POLICY,
    POLICY_HITS, PORT_RANGES, RESOLVED, ROUND_ROBIN, ROUTE_MTU, SOURCES, SVC, SVC_STATS, Svc,
    TRAFFIC, UDP_ORIGIN,
};
use skep_netmodel::ServiceTranslation;
use skep_tables::{Dump, ServiceRow, decode_frontends, decode_services};

use crate::error::{Context as _, Error};
use crate::maps::Maps;

use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::sys;
use crate::kernel::table::possible_cpus;

/// A node's datapath in the kernel.
#[derive(Debug)]
pub struct Inspector {
    pub(crate) pins: Pins,
    pub(crate) maps: Maps,
}

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointRow {
    /// One of its addresses.
    pub address: IpAddr,
    /// `namespace/name` of its pod.
    pub pod: String,
    /// Endpoint id.
    pub id: u32,
    /// Interface index of the host side of its veth.
    pub ifindex: u32,
    /// MAC address of the host side.
    pub host_mac: Mac,
    /// MAC address of the pod's side.
    pub pod_mac: Mac,
    /// Where its connections to Services are translated.
    pub translation: ServiceTranslation,
}

/// A map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapRow {
    /// The name.
    pub name: &'static str,
    /// The id in the kernel.
    pub id: u32,
    /// The type, as `bpftool` prints it.
    pub kind: &'static str,
    /// Key size in bytes.
    pub key_size: u32,
    /// Value size in bytes.
    pub value_size: u32,
    /// The size in entries; for a ring buffer, in bytes.
    pub max_entries: u32,
    /// Entries in use, if they can be counted.
    pub entries: Option<u32>,
    /// Memory that the kernel accounts for it, in bytes.
    pub memory_bytes: u64,
}

/// A counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterRow {
    /// The counted metric.
    pub metric: Metric,
    /// Packets or calls, over all CPUs.
    pub packets: u64,
    /// Bytes, over all CPUs.
    pub bytes: u64,
}

impl Inspector {
    /// Opens a node's maps by their pins.
    ///
    /// # Errors
    /// A map is not pinned, or has another layout than this version.
    pub fn open(pin_dir: &Path) -> Result<Self, Error> {
        let pins = Pins::new(pin_dir);
        let maps = Maps::open(&pins)?;
        Ok(Self { pins, maps })
    }

    /// The service tables, not decoded.
    pub(crate) fn dump(&self) -> Result<Dump, Error> {
        // Services are read before backends, so that every list is complete.
        let frontends = self.maps.services.dump()?;
        let end = frontends
            .iter()
            .map(|(_, frontend)| list_end(frontend))
            .max()
            .unwrap_or(0);
        let rows = MappedRows::open(&self.pins, &BACKENDS, false)?.load(end);
        let end = frontends
            .iter()
            .map(|(_, frontend)| table_end(frontend))
            .max()
            .unwrap_or(0);
        let tables = MappedRows::open(&self.pins, &MAGLEV, false)?.load(end);
        let names = self.names(NAME_SERVICE)?.into_iter().collect();
        let sources = self
            .maps
            .sources
            .dump()?
            .into_iter()
            .map(|(source, _)| source)
            .collect();
        Ok(Dump {
            frontends,
            rows,
            tables,
            names,
            sources,
            port_ranges: self.maps.port_ranges.dump()?,
        })
    }

    /// Services with their backends, sorted by name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn services(&self) -> Result<Vec<ServiceRow>, Error> {
        let pods: HashMap<IpAddr, String> = self
            .endpoints()?
            .into_iter()
            .map(|row| (row.address, row.pod))
            .collect();
        Ok(decode_services(&self.dump()?, |address| {
            pods.get(&address).cloned()
        }))
    }

    /// Services with a Maglev table, and the number of slots that each of their backends has.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn maglev(&self) -> Result<Vec<(ServiceRow, Vec<u32>)>, Error> {
        let mut dump = self.dump()?;
        dump.frontends.retain(|(_, frontend)| {
            frontend.slots != 0 && skep_tables::decode_algorithm(frontend).is_hashed()
        });
        let rows = decode_services(&dump, |_| None);
        let shares = |row: &ServiceRow| {
            let mut counts = vec![0; row.backends.len()];
            let frontend = dump
                .frontends
                .iter()
                .find(|(_, frontend)| frontend.service == row.id && frontend.base == row.base);
            let table = frontend
                .map(|(_, frontend)| dump.table(frontend))
                .unwrap_or_default();
            for slot in table
                .iter()
                .flat_map(|row| row.0)
                .take(row.maglev_slots as usize)
            {
                if let Some(count) = counts.get_mut(usize::from(slot)) {
                    *count += 1;
                }
            }
            counts
        };
        Ok(rows
            .into_iter()
            .map(|row| (shares(&row), row))
            .map(|(counts, row)| (row, counts))
            .collect())
    }

    /// As [`Inspector::services`], without backends and Maglev tables.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn services_briefly(&self) -> Result<Vec<ServiceRow>, Error> {
        Ok(decode_frontends(&self.dump()?))
    }

    /// Endpoints of this node, a row for each address, sorted by address.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn endpoints(&self) -> Result<Vec<EndpointRow>, Error> {
        let names = self.names(NAME_ENDPOINT)?;
        let namespaces = self.maps.pod_netns.dump()?.into_iter();
        let per_packet: HashSet<u32> = namespaces
            .filter(|(_, pod)| pod.is_per_packet != 0)
            .map(|(_, pod)| pod.endpoint)
            .collect();
        let translation = |id| {
            if per_packet.contains(&id) {
                ServiceTranslation::Packet
            } else {
                ServiceTranslation::Socket
            }
        };
        let mut rows: Vec<EndpointRow> = self
            .maps
            .endpoints
            .dump()?
            .into_iter()
            .map(|(address, endpoint)| EndpointRow {
                address: address.into(),
                pod: names.get(&endpoint.id).cloned().unwrap_or_default(),
                id: endpoint.id,
                ifindex: endpoint.ifindex,
                host_mac: endpoint.host_mac,
                pod_mac: endpoint.pod_mac,
                translation: translation(endpoint.id),
            })
            .collect();
        rows.sort_unstable_by_key(|row| row.address);
        Ok(rows)
    }

    /// Addresses of the node that serve node ports, sorted.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn node_addresses(&self) -> Result<Vec<IpAddr>, Error> {
        let own = self
            .maps
            .node_addresses
            .dump()?
            .into_iter()
            .filter(|(_, kind)| *kind == NODE_OWN);
        let mut addresses: Vec<IpAddr> = own.map(|(address, _)| address.into()).collect();
        addresses.sort_unstable();
        Ok(addresses)
    }

    /// The maps, sorted by name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn maps(&self) -> Result<Vec<MapRow>, Error> {
        let mut rows = MAPS
            .iter()
            .map(|spec| self.map_row(spec))
            .collect::<Result<Vec<_>, _>>()?;
        rows.sort_unstable_by_key(|row| row.name);
        Ok(rows)
    }

    /// The datapath configuration.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn config(&self) -> Result<Config, Error> {
        Ok(self.maps.config.get(&0)?.unwrap_or_default())
    }

    /// The counters, in the order of their numbers.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn counters(&self) -> Result<Vec<CounterRow>, Error> {
        let cpus = possible_cpus()?;
        let row = |&metric: &Metric| {
            let per_cpu = self.maps.metrics.per_cpu(metric as u32, cpus)?;
            let packets = per_cpu.iter().map(|counter| counter.packets).sum();
            let bytes = per_cpu.iter().map(|counter| counter.bytes).sum();
            Ok(CounterRow {
                metric,
                packets,
                bytes,
            })
        };
        Metric::ALL.iter().map(row).collect()
    }

    pub(crate) fn names(&self, kind: u32) -> Result<HashMap<u32, String>, Error> {
        let names = self
            .maps
            .names
            .dump()?
            .into_iter()
            .filter(|(key, _)| key.kind == kind);
        Ok(names
            .map(|(key, name)| (key.id, name.as_str().to_owned()))
            .collect())
    }

    fn map_row(&self, spec: &MapSpec) -> Result<MapRow, Error> {
        let fd = self.pins.require_map(spec)?;
        let info: sys::MapInfo =
            sys::info(fd.as_fd()).context(|| format!("inspect map {}", spec.name))?;
        let maps = &self.maps;
        let entries = match spec.name {
            name if name == SVC.name => Some(maps.services.dump()?.len()),
            name if name == CONNECTIONS.name => Some(maps.connections.dump()?.len()),
            name if name == ROUND_ROBIN.name => Some(maps.round_robin.dump()?.len()),
            name if name == ENDPOINTS.name => Some(maps.endpoints.dump()?.len()),
            name if name == POD_NETNS.name => Some(maps.pod_netns.dump()?.len()),
            name if name == NODE_ADDRS.name => Some(maps.node_addresses.dump()?.len()),
            name if name == INTERFACES.name => Some(maps.interfaces.dump()?.len()),
            name if name == ROUTE_MTU.name => Some(maps.route_mtus.dump()?.len()),
            name if name == ANNOUNCED.name => Some(maps.announced.dump()?.len()),
            name if name == EGRESS.name => Some(maps.egress.dump()?.len()),
            name if name == UDP_ORIGIN.name => Some(maps.udp_origin.dump()?.len()),
            name if name == NAMES.name => Some(maps.names.dump()?.len()),
            name if name == SOURCES.name => Some(maps.sources.dump()?.len()),
            name if name == PORT_RANGES.name => Some(maps.port_ranges.dump()?.len()),
            name if name == IDENTITIES.name => Some(maps.identities.dump()?.len()),
            name if name == BLOCKS.name => Some(maps.blocks.dump()?.len()),
            name if name == POLICY.name => Some(maps.policy.dump()?.len()),
            name if name == DOMAINS.name => Some(maps.domains.dump()?.len()),
            name if name == RESOLVED.name => Some(maps.resolved.dump()?.len()),
            name if name == SVC_STATS.name => Some(maps.stats.dump_per_cpu()?.len()),
            name if name == POLICY_HITS.name => Some(maps.policy_hits.dump_per_cpu()?.len()),
            name if name == CONNTRACK.name => Some(self.connection_counts()?.open as usize),
            name if name == AFFINITY.name => Some(maps.affinity.dump()?.len()),
            name if name == IPCACHE.name => Some(maps.ipcache.dump()?.len()),
            name if name == BACKENDS.name => {
                Some(self.rows_in_use(|frontend| (frontend.base, list_end(frontend)))?)
            }
            name if name == MAGLEV.name => {
                Some(self.rows_in_use(|frontend| (frontend.maglev, table_end(frontend)))?)
            }
            name if spec.kind == MapKind::LruHash
                || name == CAPTURE_FILTER.name
                || name == TRAFFIC.name =>
            {
                Some(self.keys(name)?.len())
            }
            _ => None,
        };
        Ok(MapRow {
            name: spec.name,
            id: info.id,
            kind: spec.kind.name(),
            key_size: info.key_size,
            value_size: info.value_size,
            max_entries: if spec.kind == MapKind::SkStorage {
                0
            } else {
                info.max_entries
            },
            entries: entries.map(|count| count as u32),
            memory_bytes: memory_bytes(&fd),
        })
    }

    /// Number of rows that services use of an array. `range` is the range of one service.
    fn rows_in_use(&self, range: impl Fn(&Svc) -> (u32, u32)) -> Result<usize, Error> {
        let mut lists: Vec<(u32, u32)> = self
            .maps
            .services
            .dump()?
            .iter()
            .map(|(_, frontend)| range(frontend))
            .collect();
        lists.sort_unstable();
        lists.dedup();
        Ok(lists.iter().map(|&(base, end)| (end - base) as usize).sum())
    }
}

/// End of a service's range of backends.
fn list_end(frontend: &Svc) -> u32 {
    frontend
        .base
        .saturating_add(frontend.active)
        .saturating_add(frontend.terminating)
}

/// End of a service's Maglev table.
fn table_end(frontend: &Svc) -> u32 {
    frontend
        .maglev
        .saturating_add(frontend.slots.div_ceil(MaglevRow::SLOTS as u32))
}

/// Memory of a map. Only the descriptor's information in `/proc` has it.
fn memory_bytes(fd: &std::os::fd::OwnedFd) -> u64 {
    use std::os::fd::AsRawFd as _;
    let text = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))
        .unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("memlock:"));
    line.and_then(|value| value.trim().parse().ok())
        .unwrap_or(0)
}
