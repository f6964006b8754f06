//! Computes identities and rows of allowed traffic from NetworkPolicies (networking.k8s.io/v1),
//! Pods and Namespaces.

mod group;
mod model;
mod parse;
mod row;
mod state;

pub use model::PolicyModel;
pub use row::{Direction, Enforcement, Ports, RowKey, Rule};
pub use state::{PeerIds, PolicyDelta, PolicyState};

#[cfg(test)]
mod tests;
