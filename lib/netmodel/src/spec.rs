//! Desired state of a service port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use serde::Serialize;

use crate::round_robin::cycle;
use crate::slice::ClusterId;
use crate::tiers::{BackendTier, Tiers};
use crate::{Algorithm, Options, PortName, WEIGHT_DEFAULT, maglev_size};

/// A table for the source hash has room for at least this many backends. Its size then does not
/// change while a small Service is scaled, which would move most clients.
const SOURCE_HASH_BACKENDS_MIN: usize = 40;

/// A port of a Service, with its addresses and backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceSpec {
    /// Its name.
    pub name: PortName,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its addresses and ports, sorted and without duplicates.
    pub frontends: Vec<Frontend>,
    /// Its backends: sorted by state, address and port.
    pub backends: Vec<Backend>,
    /// The timeout of client IP session affinity, in seconds; 0 if there is none.
    pub affinity_timeout_s: u32,
    /// Whether all backends are on other nodes and the traffic policy is `Local`. Packets are then
    /// dropped instead of rejected, so that a load balancer tries another node.
    pub remote_only: bool,
    /// The input of `backends`, if the Service has [`Options::has_tiers`].
    #[serde(skip)]
    pub tiers: Option<Arc<Tiers>>,
    /// Client prefixes that may use the load balancer's addresses, sorted; empty if there is no
    /// limit.
    pub sources: Vec<IpNet>,
    /// The Service's annotations.
    pub options: Options,
}

/// Reply to the health check of a load balancer (`healthCheckNodePort`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Port of the health check.
    pub port: u16,
    /// Active backends on this node.
    pub local: usize,
}

/// Protocol of a service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
    /// SCTP
    Sctp,
}

/// An address and port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Frontend {
    /// The address, or all addresses of the node.
    pub address: FrontendAddress,
    /// Port.
    pub port: u16,
    /// The clients that it is for.
    pub scope: Scope,
}

/// The address of a [`Frontend`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum FrontendAddress {
    /// A cluster IP, for clients inside the cluster.
    Ip(IpAddr),
    /// An external IP.
    External(IpAddr),
    /// An address of the load balancer, which client prefixes may limit.
    Balancer(IpAddr),
    /// All addresses of the node: a node port.
    Node,
}

impl ServiceSpec {
    /// The backends that get new connections.
    pub fn active(&self) -> impl Iterator<Item = &Backend> + Clone {
        self.backends
            .iter()
            .take_while(|backend| backend.state == BackendState::Active)
    }

    /// The backends that are active or stand by.
    pub fn healthy(&self) -> &[Backend] {
        self.backends
            .split_at(
                self.backends
                    .partition_point(|backend| backend.state <= BackendState::Standby),
            )
            .0
    }

    /// Whether it balances over a cluster that has a ready backend.
    pub fn has_cluster(&self, cluster: ClusterId) -> bool {
        self.tiers
            .as_ref()
            .is_some_and(|it| it.has_cluster(cluster))
    }

    /// The backend with this address and port, unless it is ejected.
    pub fn backend(&self, end: SocketAddr) -> Option<&Backend> {
        [
            BackendState::Active,
            BackendState::Standby,
            BackendState::Terminating,
        ]
        .into_iter()
        .find_map(|state| {
            let key = (state, end.ip(), end.port());
            self.backends.get(
                self.backends
                    .binary_search_by_key(&key, |it| (it.state, it.address, it.port))
                    .ok()?,
            )
        })
    }

    /// The slots of the table that each frontend uses; 0 for those that use none. The table is a
    /// Maglev table if the algorithm is hashed, and otherwise a cycle of
    /// [`crate::weighted_round_robin`].
    pub fn slots(&self) -> impl Iterator<Item = u32> {
        let algorithm = self.options.algorithm;
        let weights = self.active().map(|backend| backend.weight);
        let count = weights.clone().count();
        let cycle = cycle(weights);
        // Neither an ejection nor an unused backup may change the size.
        let is_backup = self.backends.first().is_some_and(Backend::is_backup);
        let listed = self
            .backends
            .iter()
            .filter(|backend| backend.is_backup() == is_backup);
        let listed = listed
            .filter(|backend| backend.state != BackendState::Terminating)
            .count();
        // A backup and a recovering cluster are active together.
        let size = match table_size(algorithm, listed.max(count)) {
            // There is no choice to make.
            _ if count < 2 => 0,
            size if algorithm.is_hashed() => size,
            // One cycle already gives exact shares.
            size => cycle.min(size.into()) as u32,
        };

        // With equal weights, only hashed choices need a table. Maglev hashes only clients outside
        // the cluster.
        let is_for_all = cycle != count as u64 || algorithm == Algorithm::SourceHash;
        let uses = move |frontend: &Frontend| {
            is_for_all || (algorithm == Algorithm::Maglev && frontend.is_for_outside())
        };
        self.frontends
            .iter()
            .map(move |frontend| if uses(frontend) { size } else { 0 })
    }
}

/// The most slots that the table of a number of backends has.
pub(crate) fn table_size(algorithm: Algorithm, backends: usize) -> u32 {
    let is_padded = algorithm == Algorithm::SourceHash && backends > 1;
    maglev_size(if is_padded {
        backends.max(SOURCE_HASH_BACKENDS_MIN)
    } else {
        backends
    })
}

impl Frontend {
    /// Whether it serves clients outside the cluster.
    pub fn is_for_outside(&self) -> bool {
        !self.address.is_internal() && self.scope == Scope::External
    }
}

impl FrontendAddress {
    /// Whether only clients inside the cluster use it.
    pub fn is_internal(self) -> bool {
        matches!(self, Self::Ip(_))
    }

    /// The address; `None` for a node port.
    pub fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Ip(ip) | Self::External(ip) | Self::Balancer(ip) => Some(ip),
            Self::Node => None,
        }
    }
}

/// Clients of a [`Frontend`]. There are two scopes if a traffic policy is `Local`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Scope {
    /// Clients outside the cluster, or all clients.
    External,
    /// Clients inside the cluster.
    Internal,
}

/// A backend of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Backend {
    /// Whether it accepts new connections.
    pub state: BackendState,
    /// Address.
    pub address: IpAddr,
    /// Port.
    pub port: u16,
    /// Its weight relative to the other backends, at least 1.
    pub weight: u16,
    /// Its tier, if the Service has tiers.
    pub tier: Option<BackendTier>,
    /// The cluster of its slice. With [`Backend::is_backup`], this is its origin.
    #[serde(skip)]
    pub cluster: ClusterId,
}

impl Backend {
    /// An active backend with the default weight.
    pub const fn active(address: IpAddr, port: u16) -> Self {
        Self {
            state: BackendState::Active,
            address,
            port,
            weight: WEIGHT_DEFAULT,
            tier: None,
            cluster: ClusterId::LOCAL,
        }
    }

    /// Whether it belongs to the backup Service.
    pub const fn is_backup(&self) -> bool {
        matches!(self.tier, Some(BackendTier::Backup))
    }

    /// Its address and port.
    pub const fn end(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }
}

/// Whether a backend accepts new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// The backend accepts new connections.
    Active,
    /// Ready, but this node does not need its tier. Its connections stay.
    Standby,
    /// Ready, but this node cannot connect to it. Its connections stay.
    Ejected(Ejection),
    /// Terminating but still serving: used only if no backend is active (KEP-1669).
    Terminating,
}

/// Why a backend is ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Ejection {
    /// The backend refuses connections.
    Refused,
    /// The backend does not answer, but other backends do.
    Unanswered,
    /// Its node does not answer, but other nodes do. Or its linked cluster does not answer.
    Unreachable,
}

impl Ejection {
    /// Its name in logs, metrics and `skep net`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Unanswered => "unanswered",
            Self::Unreachable => "node-unreachable",
        }
    }
}

impl Protocol {
    /// Parses the field `protocol` of a port, whose default is TCP. `None` if it is unknown.
    pub fn decode(field: Option<&str>) -> Option<Self> {
        match field {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }

    /// Its name in the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address.ip() {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f)?,
            None => write!(f, "node:{}", self.port)?,
        }
        f.write_str(if self.scope == Scope::Internal {
            " inside"
        } else {
            ""
        })
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.end().fmt(f)?;
        if self.weight != WEIGHT_DEFAULT {
            write!(f, " weight {}", self.weight)?;
        }
        self.tier
            .map_or(Ok(()), |tier| write!(f, " tier {}", tier.name()))?;
        match self.state {
            BackendState::Active => Ok(()),
            BackendState::Standby => f.write_str(" standby"),
            BackendState::Ejected(reason) => write!(f, " ejected ({})", reason.name()),
            BackendState::Terminating => f.write_str(" terminating"),
        }
    }
}
