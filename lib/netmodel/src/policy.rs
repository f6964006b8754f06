//! Computes identities and rows of rules from NetworkPolicies (networking.k8s.io/v1),
//! ClusterNetworkPolicies, NodeNetworkPolicies, Pods and Namespaces.

pub(crate) mod cluster;
pub(crate) mod failsafe;
mod group;
mod model;
mod parse;
mod row;
mod scope;
mod state;

pub use cluster::{ClusterNetworkPolicy, ClusterPolicySpec, NODE_POLICY_PREFIX};
pub use model::{HAS_POLICIES, ON_OTHER_NODE, PolicyModel};
pub use parse::AUDIT;
pub use row::{Action, Block, Direction, Enforcement, Ports, Row, RowKey, Rule, Tier};
pub use scope::{PodGroup, PolicyScope};
pub use state::{PeerIds, PolicyDelta, PolicyState};

#[cfg(test)]
mod tests;
