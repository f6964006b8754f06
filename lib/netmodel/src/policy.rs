//! Computes identities and rows of allowed traffic from NetworkPolicies (networking.k8s.io/v1),
//! Pods and Namespaces.

mod group;
mod model;
mod parse;
mod row;
mod scope;
mod state;

pub use model::{HAS_POLICIES, PolicyModel};
pub use row::{Direction, Enforcement, Ports, RowKey, Rule};
pub use scope::{PodGroup, PolicyScope};
pub use state::{PeerIds, PolicyDelta, PolicyState};

#[cfg(test)]
mod tests;
