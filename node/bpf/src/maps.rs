//! A node's maps, with typed access.

use std::sync::Arc;

use aya::Pod;
use skep_abi::{
    AFFINITY, ANNOUNCED, Affinity, AffinityKey, Announced, AnnouncedKey, BLOCKS, BackendKey,
    BlockPrefix, CONFIG, CONNECTIONS, CT_INDEX, Config, Counter, CtEntry, CtState, CtStatus,
    DOMAINS, EGRESS, ENDPOINTS, Egress, Endpoint, FlowWatch, IDENTITIES, INTERFACES, IPCACHE,
    Interface, Ip, METRICS, NAMES, NODE_ADDRS, Name, NameKey, Origin, POD_NETNS, POLICY,
    POLICY_HITS, POLICY_STATE, POLICY_VERSION, PORT_RANGES, Peer, PodNetns, PolicyEpoch,
    PolicyPrefix, PolicyRow, PortPrefix, PrefixKey, RESOLVED, ROUND_ROBIN, ROUTE_MTU, RangeTarget,
    Remote, RemoteFlags, Resolved, ResolvedKey, RoutePrefix, RuleKey, SOURCES, SVC, SVC_STATS,
    ServiceStats, SourcePrefix, Svc, SvcKey, Tuple, UDP_ORIGIN, UdpOriginKey, Versioned, WATCHES,
    WRITES,
};

use crate::error::Error;

use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::table::Table;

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
    pub(crate) metrics: Table<u32, Counter>,
    pub(crate) udp_origin: Table<UdpOriginKey, Origin>,
    pub(crate) stats: Table<u32, ServiceStats>,
    pub(crate) policy_hits: Table<RuleKey, u64>,
    pub(crate) watches: Table<u32, FlowWatch>,
    pub(crate) affinity: Table<AffinityKey, Affinity>,
}

impl Maps {
    /// Opens the pinned maps, after a check of their layout.
    pub(crate) fn open(pins: &Pins) -> Result<Self, Error> {
        let writes = Arc::new(MappedRows::open(pins, &WRITES, true)?);
        Ok(Self {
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
        })
    }

    /// The last committed version.
    pub(crate) fn version(&self) -> Result<u64, Error> {
        Ok(self.policy_version.get(&0)?.unwrap_or(0))
    }

    /// The flags of an address.
    pub(crate) fn remote_flags(&self, addr: Ip) -> Result<RemoteFlags, Error> {
        Ok(self
            .ipcache
            .get(&PrefixKey { bits: 128, addr })?
            .map_or(RemoteFlags::empty(), |remote| remote.flags))
    }
}

impl<K: Pod + Default, V: Copy + Default> Table<K, Versioned<V>>
where
    Versioned<V>: Pod,
{
    /// The value that a lookup finds at a version; zeros if there is none.
    pub(crate) fn get_at(&self, key: &K, version: u64) -> Result<V, Error> {
        Ok(self
            .get(key)?
            .map(|value| value.at(version))
            .unwrap_or_default())
    }

    /// All entries at a version.
    pub(crate) fn dump_at(&self, version: u64) -> Result<impl Iterator<Item = (K, V)>, Error> {
        Ok(self
            .dump()?
            .into_iter()
            .map(move |(key, value)| (key, value.at(version))))
    }
}

/// Whether a row with this status has the connection of an entry.
pub(crate) fn is_of(status: CtStatus, entry: &CtEntry) -> bool {
    status.serial == entry.serial && status.state > CtState::DELETED
}
