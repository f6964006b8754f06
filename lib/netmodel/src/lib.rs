//! Computes the desired tables of a node from Kubernetes objects.
//!
//! [`slice::Slice`] is the decoded EndpointSlice that all of Skep reads.
//!
//! [`Model`] takes Services and slices in any order, and returns the service ports whose
//! desired state has changed ([`Outcome`]). It computes only the affected Service. The result does
//! not depend on the order of the objects. Host ports of pods ([`HostPorts`]) are treated like
//! Services. [`Adjustments`] add a node's ejections and slow starts to the result.
//! [`Tiers`] also depend on the [`Census`] of nodes, and on the slices of [`Backups`].
//!
//! [`PolicyModel`] takes Pods, Namespaces and all kinds of policies, and returns identities,
//! address blocks and rows of rules. [`mod@reference`] evaluates the same objects directly, and
//! [`suggest_policies`] derives policies from connections. [`Nodes`] takes Nodes, and
//! [`plan_routing`] and [`plan_wireguard`] compute routes, prefixes and peers for one of them.
//!
//! An invalid field is reported as a [`Problem`], and the rest of the object is used. Other API
//! servers may validate less than Skep's.
//!
//! No cross product of two lists is built before a [`Quota`] has admitted its size. An object that
//! exceeds the quota is also reported as a [`Problem`], and is served as soon as it fits.

#![forbid(unsafe_code)]

mod adjust;
mod backups;
mod bypass;
mod candidates;
mod census;
mod claims;
mod edit;
pub mod election;
mod encryption;
mod host_port;
mod id_sequence;
mod identity;
mod maglev;
mod mode;
mod model;
mod name;
mod node;
mod observed;
pub mod ownership;
mod policy;
mod problem;
mod quota;
pub mod reference;
mod round_robin;
mod route_mtu;
mod routing;
mod selector;
mod service;
pub mod slice;
mod spec;
mod suggest;
mod tiers;
mod tombstone;
mod traffic;
mod translation;
mod wake;
mod workload;

pub use adjust::{Adjustments, Outages, RECOVERY_STEPS};
pub use backups::Backups;
pub use bypass::{Bypass, InvalidBypass};
pub use census::{Census, NodeId, runs_clients};
pub use edit::Edit;
pub use encryption::{
    Encryption, Keys, PublicKey, WIREGUARD_DEVICES, WIREGUARD_KEYS, WIREGUARD_POD_RANGES,
    WIREGUARD_ROTATE, WireGuardPeer, WireGuardSpec, plan_wireguard, wireguard_ports,
};
pub use host_port::{HostPort, HostPorts, pod_of};
pub use id_sequence::IdSequence;
pub use identity::{ANY_POD, ANYONE, NODE};
pub use maglev::{maglev_size, maglev_table, round_robin_size};
pub use mode::UnknownMode;
pub use model::{Change, Model, Outcome, ServicePods};
pub use name::{ObjectName, PortName};
pub use node::{NodeSpec, Nodes, SNAT_ADDRESSES, cluster_of_node};
pub use observed::{Connection, Observed, Owner, dns_server_pod};
pub use policy::failsafe::Failsafe;
pub use policy::{
    AUDIT, Action, Block, ClusterNetworkPolicy, ClusterPolicySpec, Direction, Enforcement,
    HAS_POLICIES, NODE_POLICY_PREFIX, ON_OTHER_NODE, PeerIds, PodGroup, PolicyDelta, PolicyModel,
    PolicyScope, PolicyState, Ports, Row, RowKey, Rule, Tier,
};
pub use problem::{Cause, Problem};
pub use quota::{Quota, Refusal};
pub use round_robin::{gcd, weighted_round_robin};
pub use route_mtu::{NextHop, RouteMtu, plan_route_mtus};
pub use routing::{
    Hop, RemoteKind, RemoteSpec, RouteSpec, RoutingMode, RoutingSpec, SnatSpec, plan_mixed_routing,
    plan_routing,
};
pub use skep_balancing::RUNS_CLIENTS;
pub use skep_balancing::{
    Algorithm, Options, PortRange, WEIGHT_DEFAULT, WEIGHTS, derived_name, port_ranges, sleep,
};
pub use spec::{
    Backend, BackendState, Ejection, Frontend, FrontendAddress, HealthCheck, Protocol, Scope,
    ServiceSpec,
};
pub use suggest::suggest_policies;
pub use tiers::{BackendTier, Tiers};
pub use tombstone::{is_tombstone, tombstone_name};
pub use traffic::NodeIdentity;
pub use translation::ServiceTranslation;
pub use wake::{CalledPort, future_backend};
pub use workload::workload;

/// The label with a Node's zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// The condition of a Node that says whether Skep is its service proxy, in place of kube-proxy.
pub const PROXY_CONDITION: &str = "SkepNetwork";

/// The condition of a pod that a Service selects. It is false until all nodes have had the pod as a
/// ready endpoint once. Controllers count the pod as available only then.
pub const REACHABLE: &str = "network.skep.io/Reachable";
