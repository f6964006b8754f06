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
mod neighbours;
pub(crate) mod policy;
mod raw;
pub(crate) mod sockets;
pub(crate) mod stats;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_abi::{
    AFFINITY, ANNOUNCED, Affinity, AffinityKey, Announced, AnnouncedKey, BACKENDS, BLOCKS,
    BackendKey, BlockPrefix, CAPTURE_FILTER, CONFIG, CONNECTIONS, CONNTRACK, CT_INDEX, Config,
    Counter, CtEntry, DOMAINS, EGRESS, ENDPOINTS, Egress, Endpoint, FlowWatch, IDENTITIES,
    INTERFACES, IPCACHE, Interface, Ip, MAGLEV, MAPS, METRICS, Mac, MaglevRow, MapKind, MapSpec,
    Metric, NAME_ENDPOINT, NAME_SERVICE, NAMES, NODE_ADDRS, NODE_OWN, Name, NameKey, Origin,
    POD_NETNS, POLICY, POLICY_HITS, POLICY_STATE, POLICY_VERSION, PORT_RANGES, Peer, PodNetns,
    PolicyEpoch, PolicyPrefix, PolicyRow, PortPrefix, PrefixKey, RESOLVED, ROUND_ROBIN, ROUTE_MTU,
    RangeTarget, Remote, Resolved, ResolvedKey, RoutePrefix, RuleKey, SOURCES, SVC, SVC_STATS,
    ServiceStats, SourcePrefix, Svc, SvcKey, TRAFFIC, Tuple, UDP_ORIGIN, UdpOriginKey, Versioned,
    WATCHES, WRITES,
};
use skep_netmodel::ServiceTranslation;
use skep_tables::{Dump, ServiceRow, decode_frontends, decode_services};

use crate::Error;
use crate::datapath::endpoint;
use crate::error::Context as _;
use crate::inspect::hook::program_info;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sys;
use crate::kernel::table::{Table, possible_cpus};
use crate::loader::attach::{
    AT_NETKIT, LINK_CGROUP, LINK_CLSACT, LINK_NETKIT, LINK_TCX, LINK_XDP, TCX_EGRESS, TCX_INGRESS,
    find, link_info,
};
use crate::loader::pin::Pins;

/// The maps that the daemon reads and writes.
#[derive(Debug)]
pub(crate) struct Maps {
    pub(crate) services: Table<SvcKey, Svc>,
    pub(crate) connections: Table<BackendKey, i32>,
    pub(crate) round_robin: Table<u32, u32>,
    pub(crate) sources: Table<SourcePrefix, u32>,
    pub(crate) port_ranges: Table<PortPrefix, RangeTarget>,
    pub(crate) endpoints: Table<Ip, Endpoint>,
    pub(crate) pod_netns: Table<u64, PodNetns>,
    pub(crate) ipcache: Table<PrefixKey, Remote>,
    pub(crate) node_addresses: Table<Ip, u32>,
    pub(crate) interfaces: Table<u32, Interface>,
    pub(crate) route_mtus: Table<RoutePrefix, u32>,
    pub(crate) announced: Table<AnnouncedKey, Announced>,
    pub(crate) egress: Table<Ip, Egress>,
    pub(crate) config: Table<u32, Config>,
    pub(crate) names: Table<NameKey, Name>,
    pub(crate) identities: Table<Ip, Versioned<Peer>>,
    pub(crate) blocks: Table<BlockPrefix, Versioned<u32>>,
    pub(crate) policy: Table<PolicyPrefix, Versioned<PolicyRow>>,
    pub(crate) policy_version: Table<u32, u64>,
    pub(crate) domains: Table<Name, u32>,
    pub(crate) resolved: Table<ResolvedKey, Resolved>,
    pub(crate) policy_state: Table<u32, PolicyEpoch>,
    pub(crate) ct_index: Table<Tuple, CtEntry>,
    metrics: Table<u32, Counter>,
    pub(crate) udp_origin: Table<UdpOriginKey, Origin>,
    pub(crate) stats: Table<u32, ServiceStats>,
    pub(crate) policy_hits: Table<RuleKey, u64>,
    pub(crate) watches: Table<u32, FlowWatch>,
    pub(crate) affinity: Table<AffinityKey, Affinity>,
}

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

/// An attached program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramRow {
    /// The name.
    pub name: String,
    /// The id in the kernel.
    pub id: u32,
    /// `cgroup connect4`, `tcx ingress` and the like.
    pub attach: String,
    /// Interface index, for tcx and XDP programs.
    pub ifindex: Option<u32>,
    /// Cgroup id, for cgroup programs.
    pub cgroup_id: Option<u64>,
    /// Instructions that the verifier processed.
    pub verified_insns: u32,
    /// Bytes of machine code.
    pub jited_bytes: u32,
    /// Number of runs, if the kernel counts them (`kernel.bpf_stats_enabled`).
    pub run_count: u64,
    /// Time of all runs, in nanoseconds.
    pub run_time_ns: u64,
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
        let writes = Arc::new(MappedRows::open(&pins, &WRITES, true)?);
        let maps = Maps {
            services: Table::new(pins.require_map(&SVC)?, SVC).announced(&writes),
            connections: Table::new(pins.require_map(&CONNECTIONS)?, CONNECTIONS),
            round_robin: Table::new(pins.require_map(&ROUND_ROBIN)?, ROUND_ROBIN),
            sources: Table::new(pins.require_map(&SOURCES)?, SOURCES),
            port_ranges: Table::new(pins.require_map(&PORT_RANGES)?, PORT_RANGES),
            endpoints: Table::new(pins.require_map(&ENDPOINTS)?, ENDPOINTS).announced(&writes),
            pod_netns: Table::new(pins.require_map(&POD_NETNS)?, POD_NETNS).announced(&writes),
            ipcache: Table::new(pins.require_map(&IPCACHE)?, IPCACHE),
            node_addresses: Table::new(pins.require_map(&NODE_ADDRS)?, NODE_ADDRS)
                .announced(&writes),
            interfaces: Table::new(pins.require_map(&INTERFACES)?, INTERFACES).announced(&writes),
            route_mtus: Table::new(pins.require_map(&ROUTE_MTU)?, ROUTE_MTU),
            announced: Table::new(pins.require_map(&ANNOUNCED)?, ANNOUNCED).announced(&writes),
            egress: Table::new(pins.require_map(&EGRESS)?, EGRESS).announced(&writes),
            config: Table::new(pins.require_map(&CONFIG)?, CONFIG),
            names: Table::new(pins.require_map(&NAMES)?, NAMES),
            identities: Table::new(pins.require_map(&IDENTITIES)?, IDENTITIES).announced(&writes),
            blocks: Table::new(pins.require_map(&BLOCKS)?, BLOCKS),
            policy: Table::new(pins.require_map(&POLICY)?, POLICY),
            policy_version: Table::new(pins.require_map(&POLICY_VERSION)?, POLICY_VERSION),
            domains: Table::new(pins.require_map(&DOMAINS)?, DOMAINS),
            resolved: Table::new(pins.require_map(&RESOLVED)?, RESOLVED),
            policy_state: Table::new(pins.require_map(&POLICY_STATE)?, POLICY_STATE),
            ct_index: Table::new(pins.require_map(&CT_INDEX)?, CT_INDEX),
            metrics: Table::new(pins.require_map(&METRICS)?, METRICS),
            udp_origin: Table::new(pins.require_map(&UDP_ORIGIN)?, UDP_ORIGIN),
            stats: Table::new(pins.require_map(&SVC_STATS)?, SVC_STATS),
            policy_hits: Table::new(pins.require_map(&POLICY_HITS)?, POLICY_HITS),
            watches: Table::new(pins.require_map(&WATCHES)?, WATCHES),
            affinity: Table::new(pins.require_map(&AFFINITY)?, AFFINITY),
        };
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
        let per_packet = endpoint::per_packet(&self.maps)?;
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

    /// The attached programs, by the names of their pins.
    ///
    /// # Errors
    /// A pin cannot be read.
    pub fn programs(&self) -> Result<Vec<ProgramRow>, Error> {
        let mut rows = Vec::new();
        for name in self.pins.links()? {
            let path = self.pins.link(&name);
            let what = || format!("inspect {}", path.display());
            let Some(link) = link_info(&path).context(what)? else {
                continue;
            };
            rows.extend(
                program_info(link.prog_id)
                    .context(what)?
                    .map(|program| program_row(&name, &link, &program)),
            );
        }
        Ok(rows)
    }

    /// The attached programs, with run counts and run time over an interval. Enabling the kernel's
    /// stats costs about 30 ns per run.
    ///
    /// # Errors
    /// As for [`Inspector::programs`].
    pub fn sample_programs(&self, interval: Duration) -> Result<Vec<ProgramRow>, Error> {
        let _counting = sys::enable_stats().context(|| "enable eBPF run time stats".to_owned())?;
        let before = self.programs()?;
        std::thread::sleep(interval);
        let mut rows = self.programs()?;
        for row in &mut rows {
            if let Some(previous) = before.iter().find(|it| it.id == row.id) {
                row.run_count -= previous.run_count.min(row.run_count);
                row.run_time_ns -= previous.run_time_ns.min(row.run_time_ns);
            }
        }
        Ok(rows)
    }

    /// The datapath configuration.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn config(&self) -> Result<Config, Error> {
        Ok(self.maps.config.get(&0)?.unwrap_or_default())
    }

    /// Runs the program of a pinned link, for example `pod_7`, on an Ethernet frame. The frame
    /// comes from the interface `ifindex` in the calling thread's network namespace. Maps and
    /// counters change as with any packet, but nothing is sent. Returns the verdict of the program,
    /// and `packet` is the result.
    ///
    /// # Errors
    /// There is no such pinned link, or the frame is too short.
    pub fn test_run(&self, link: &str, packet: &mut Vec<u8>, ifindex: u32) -> Result<i32, Error> {
        self.time_run(link, packet, ifindex, 1)
            .map(|(verdict, _)| verdict)
    }

    /// As [`Inspector::test_run`], repeated on the resulting packet. Also returns the time of one
    /// run.
    ///
    /// # Errors
    /// As for [`Inspector::test_run`].
    pub fn time_run(
        &self,
        link: &str,
        packet: &mut Vec<u8>,
        ifindex: u32,
        times: u32,
    ) -> Result<(i32, Duration), Error> {
        let path = self.pins.link(link);
        let what = || format!("run {}", path.display());
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let info = link_info(&path)
            .and_then(|link| link.ok_or_else(missing))
            .context(what)?;
        let program = sys::program_by_id(info.prog_id).context(what)?;
        let mut context = sys::RunContext::default();
        if info.kind == LINK_XDP {
            // `data_end` and `ingress_ifindex`
            (context[1], context[3]) = (packet.len() as u32, ifindex);
        } else {
            context[10] = ifindex;
        }
        sys::test_run(program.as_fd(), packet, &context, times).context(what)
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

fn program_row(pin: &str, link: &sys::LinkInfo, info: &sys::ProgInfo) -> ProgramRow {
    let name = info
        .name
        .split(|&byte| byte == 0)
        .next()
        .unwrap_or_default();
    let (attach, ifindex, cgroup_id) = match link.kind {
        LINK_CGROUP => (
            format!("cgroup {}", pin.trim_start_matches("cgroup_")),
            None,
            Some(link.target),
        ),
        LINK_TCX | LINK_CLSACT => {
            let direction = match (link.target >> 32) as u32 {
                TCX_INGRESS => "ingress",
                TCX_EGRESS => "egress",
                _ => "unknown",
            };
            let hook = if link.kind == LINK_TCX {
                "tcx"
            } else {
                "clsact"
            };
            (
                format!("{hook} {direction}"),
                Some(link.target as u32),
                None,
            )
        }
        LINK_NETKIT => (
            "netkit peer".to_owned(),
            find(&AT_NETKIT, pin).map(|(ifindex, ..)| ifindex),
            None,
        ),
        LINK_XDP => ("xdp".to_owned(), Some(link.target as u32), None),
        kind => (format!("link type {kind}"), None, None),
    };
    ProgramRow {
        name: String::from_utf8_lossy(name).into_owned(),
        id: info.id,
        attach,
        ifindex,
        cgroup_id,
        verified_insns: info.verified_insns,
        jited_bytes: info.jited_len,
        run_count: info.run_count,
        run_time_ns: info.run_time_ns,
    }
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
