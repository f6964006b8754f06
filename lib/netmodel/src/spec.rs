//! Desired state of a service port.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;

use crate::{PortName, maglev_size};

/// A port of a Service, with its addresses and backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceSpec {
    /// Its name.
    pub name: PortName,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its addresses and ports, sorted and without duplicates.
    pub frontends: Vec<Frontend>,
    /// Its backends: active ones first, then terminating ones, each sorted by address and port.
    pub backends: Vec<Backend>,
    /// The timeout of client IP session affinity, in seconds; 0 if there is none.
    pub affinity_timeout_s: u32,
    /// Whether all backends are on other nodes and the traffic policy is `Local`. Packets are then
    /// dropped instead of rejected, so that a load balancer tries another node.
    pub remote_only: bool,
    /// Client prefixes that may use the load balancer's addresses, sorted; empty if there is no
    /// limit.
    pub sources: Vec<IpNet>,
    /// Whether every node gives an external flow the same backend, through a Maglev table.
    pub maglev: bool,
    /// Whether TCP connections are reset when their backend is removed.
    pub reset: bool,
    /// Direct server return: whether backends on other nodes reply directly to external clients.
    pub dsr: bool,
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
    /// Slots of its Maglev table; 0 if it has none. Clients inside the cluster do not use it.
    pub fn maglev_slots(&self) -> u32 {
        if !self.maglev || self.frontends.iter().all(|frontend| !frontend.is_by_table()) {
            return 0;
        }
        maglev_size(self.backends.iter().filter(|backend| backend.state == BackendState::Active).count())
    }
}

impl Frontend {
    /// Whether its clients may use the Maglev table. Only external clients do.
    pub fn is_by_table(&self) -> bool {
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
}

/// Whether a backend accepts new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// The backend accepts new connections.
    Active,
    /// Terminating but still serving: used only if no backend is active (KEP-1669).
    Terminating,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        })
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address.ip() {
            Some(ip) => std::net::SocketAddr::new(ip, self.port).fmt(f)?,
            None => write!(f, "node:{}", self.port)?,
        }
        f.write_str(if self.scope == Scope::Internal { " inside" } else { "" })
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::net::SocketAddr::new(self.address, self.port).fmt(f)?;
        match self.state {
            BackendState::Active => Ok(()),
            BackendState::Terminating => f.write_str(" terminating"),
        }
    }
}
