//! The messages between the daemon and its proxy, one JSON value per line. Both run the same
//! binary, so these formats can change freely.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_httproute::{Part, Report, TraceRequest};

/// The upper bounds of the buckets in [`RouteStats`].
pub const DURATION_BOUNDS_MS: [u64; 12] =
    [1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

/// The labels `limit` and `reason` of the counters in [`Stats`].
pub const REFUSALS: [(&str, &str); 17] = [
    ("ingress_connections", "evicted"),
    ("ingress_connections", "full"),
    ("ingress_requests", "account"),
    ("ingress_requests", "total"),
    ("ingress_requests", "route"),
    ("ingress_requests", "client"),
    ("ingress_bodies", "size"),
    ("ingress_bodies", "full"),
    ("ingress_bodies", "disk"),
    ("ingress_bodies", "streamed"),
    ("ingress_mirrors", "full"),
    ("ingress_passwords", "full"),
    ("ingress_matching", "full"),
    ("ingress_matching", "steps"),
    ("ingress_lookups", "full"),
    ("ingress_lookups", "internal"),
    ("ingress_access_log", "full"),
];

/// The settings of a proxy, and the first line of its input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Options {
    /// The node's addresses, on which it listens.
    pub addresses: Vec<IpAddr>,
    /// The directory for its root directory, and for the sockets at which a successor takes over.
    pub dir: PathBuf,
    /// The `TracingConfiguration` that names the trace collector.
    pub traces: Option<PathBuf>,
}

/// The usable endpoints of a Service, by the name of its port.
pub type Ports = BTreeMap<String, Vec<SocketAddr>>;

/// A change. It takes effect in order, and has no response.
#[derive(Debug, Serialize, Deserialize)]
pub enum Input {
    /// Sets or removes a part, by the name of its Secret.
    Part(String, Option<Box<Part>>),
    /// Sets the endpoints of a Service, by `namespace/name`.
    Endpoints(String, Ports),
    /// The same for a Service that scales to zero: its cluster IP, and the seconds that a
    /// connection may wait there.
    Frontends(String, Ports, u32),
    /// Adds an address of the cluster, or with `false` removes it.
    Address(ClusterAddress, bool),
}

/// A destination inside the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClusterAddress {
    /// A pod CIDR, or an address of a node or a Service. It has no host bits.
    Range(ipnet::IpNet),
    /// A node port. A node may have more addresses than its Node lists, so it counts at all private
    /// addresses and in each [`ClusterAddress::NodeSubnet`].
    NodePort(u16),
    /// The /24 or /64 around an address of a node.
    NodeSubnet(ipnet::IpNet),
    /// A port of the Ingresses, which are public.
    Ingress(SocketAddr),
}

/// Why the proxy does not serve a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetAside {
    /// Its regular expressions exceed their budget.
    OverBudget,
    /// Compiling it panicked, or ended the process. A former version may still be served.
    Failed,
}

/// Each line after the options.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Change(Input),
    /// The response is an optional [`SetAside`].
    Flush,
    /// Takes the predecessors' sockets for the first `Sync`. The response lists the paths of the
    /// predecessors that failed.
    Take,
    /// The response is [`Synced`].
    Sync(Report),
    /// The response is [`Stats`].
    Stats,
    /// The response is an optional [`Trace`](skep_httproute::Trace).
    Trace(TraceRequest),
}

/// The state of the sockets after all earlier changes have taken effect.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Synced {
    /// The listening sockets.
    pub report: Report,
    /// Whether all listeners have their sockets.
    pub is_complete: bool,
}

/// Counters since the proxy's start.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// The parts with requests since the last response. The empty name is for requests without one.
    pub routes: Vec<(String, RouteStats)>,
    /// In the order of [`REFUSALS`].
    pub refusals: [u64; REFUSALS.len()],
    /// The open client connections.
    pub connections: u64,
}

/// The finished requests of a part.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RouteStats {
    /// The number of requests by status class, from 1xx to 5xx.
    pub statuses: [u64; 5],
    /// The number of requests in each bucket of [`DURATION_BOUNDS_MS`], not cumulative.
    pub durations: [u64; DURATION_BOUNDS_MS.len()],
    /// The sum of their durations.
    pub duration_us: u64,
}
