//! Reads a node's tables and programs by their pins, with or without a daemon.

pub(crate) mod affinity;
pub(crate) mod balance;
pub(crate) mod buffers;
pub(crate) mod capture;
pub(crate) mod conntrack;
pub(crate) mod entries;
pub(crate) mod events;
pub(crate) mod flood;
pub(crate) mod history;
pub(crate) mod hook;
pub(crate) mod ids;
pub(crate) mod isolation;
pub(crate) mod kernel_drops;
mod neighbors;
pub(crate) mod policy;
pub(crate) mod programs;
mod raw;
pub(crate) mod remote;
pub(crate) mod selection;
pub(crate) mod sockets;
pub(crate) mod stats;
pub(crate) mod waiting;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::path::Path;

use skep_abi::{
    BACKENDS, CONFIG, CONNTRACK, Config, ENDPOINTS, MAGLEV, MAPS, METRICS, Mac, MaglevRow, MapKind,
    MapSpec, Metric, NAME_ENDPOINT, NAME_SERVICE, NAMES, NODE_ADDRS, NODE_OWN, POD_NETNS, SVC, Svc,
    Writer,
};
use skep_netmodel::ServiceTranslation;
use skep_tables::{Dump, ServiceRow, decode_frontends, decode_services};

use crate::error::{Context as _, Error};
use crate::inspect::selection::IsSelected;
use crate::maps::Maps;

use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::raw_map::possible_cpus;
use crate::kernel::sys;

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
        let frontends = self.maps[SVC].dump()?;
        let last = |end: fn(&Svc) -> u32| {
            let ends = frontends.iter().map(|(_, frontend)| end(frontend));
            ends.max().unwrap_or(0)
        };

        let rows = MappedRows::open(&self.pins, &BACKENDS, false)?.load(last(list_end));
        let tables = MappedRows::open(&self.pins, &MAGLEV, false)?.load(last(table_end));
        let names = self.names(NAME_SERVICE)?.into_iter().collect();

        let mut service_maps = BTreeMap::new();
        for spec in MAPS.iter().filter(|spec| spec.writer == Writer::Services) {
            service_maps.insert(spec.name, self.maps.raw(spec).dump()?);
        }

        Ok(Dump {
            frontends,
            rows,
            tables,
            names,
            service_maps,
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
        // The tables of weighted round robin are in the same map.
        dump.frontends.retain(|(_, frontend)| {
            frontend.slots != 0 && skep_tables::decode_algorithm(frontend).is_hashed()
        });

        let tables: HashMap<(u32, u32), &[MaglevRow]> = dump
            .frontends
            .iter()
            .map(|(_, frontend)| ((frontend.service, frontend.base), dump.table(frontend)))
            .collect();
        let with_shares = |row: ServiceRow| {
            let table = tables.get(&(row.id, row.base)).copied().unwrap_or_default();
            let slots = table.iter().flat_map(|row| row.0);
            let mut shares = vec![0; row.backends.len()];
            for backend in slots.take(row.maglev_slots as usize) {
                // A corrupt table may name a backend that the list does not have.
                if let Some(share) = shares.get_mut(usize::from(backend)) {
                    *share += 1;
                }
            }
            (row, shares)
        };

        let rows = decode_services(&dump, |_| None);
        Ok(rows.into_iter().map(with_shares).collect())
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
        let namespaces = self.maps[POD_NETNS].dump()?.into_iter();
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

        let mut rows: Vec<EndpointRow> = self.maps[ENDPOINTS]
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
        let own = self.maps[NODE_ADDRS]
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
        Ok(self.maps[CONFIG].get(&0)?.unwrap_or_default())
    }

    /// The counters, in the order of their numbers.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn counters(&self) -> Result<Vec<CounterRow>, Error> {
        let cpus = possible_cpus()?;
        let row = |&metric: &Metric| {
            let per_cpu = self.maps[METRICS].per_cpu(metric as u32, cpus)?;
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
        self.select_names(kind, &|_| true)
    }

    pub(crate) fn select_names(
        &self,
        kind: u32,
        is_selected: IsSelected<'_>,
    ) -> Result<HashMap<u32, String>, Error> {
        let mut names = HashMap::new();
        self.maps[NAMES].visit(|key, name| {
            if key.kind == kind && is_selected(name.as_str()) {
                names.insert(key.id, name.as_str().to_owned());
            }
        })?;
        Ok(names)
    }

    fn map_row(&self, spec: &MapSpec) -> Result<MapRow, Error> {
        let map = self.maps.raw(spec);
        let info: sys::MapInfo =
            sys::info(map.as_fd()).context(|| format!("inspect map {}", spec.name))?;
        // An array always has all its rows, so those in use are counted from other maps.
        let entries = if spec.is_counted {
            Some(map.count()?)
        } else if *spec == *CONNTRACK {
            Some(self.connection_counts()?.open as usize)
        } else if *spec == *BACKENDS {
            Some(self.rows_in_use(|frontend| (frontend.base, list_end(frontend)))?)
        } else if *spec == *MAGLEV {
            Some(self.rows_in_use(|frontend| (frontend.maglev, table_end(frontend)))?)
        } else {
            None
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
            memory_bytes: memory_bytes(map.as_fd()),
        })
    }

    /// Number of rows that services use of an array. `range` is the range of one service.
    fn rows_in_use(&self, range: impl Fn(&Svc) -> (u32, u32)) -> Result<usize, Error> {
        let mut lists: Vec<(u32, u32)> = self.maps[SVC]
            .dump()?
            .iter()
            .map(|(_, frontend)| range(frontend))
            .collect();
        // A service's frontends share their rows.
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
fn memory_bytes(fd: BorrowedFd<'_>) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))
        .unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("memlock:"));
    line.and_then(|value| value.trim().parse().ok())
        .unwrap_or(0)
}
