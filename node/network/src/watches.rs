//! The node's inputs from the API server.

use k8s_openapi::api::core::v1::Node;
use skep_informer::SharedWatch;
use skep_netstream::Replica;

/// The node's inputs before they start. Each component subscribes to those that it needs.
pub struct Watches {
    /// The client of the network stream. Without one, the replica has all pods.
    pub stream: Option<skep_netstream::Client>,
    /// The entries of the network stream.
    pub replica: Replica,
    /// This node's own Node, with all its fields.
    pub node: SharedWatch<Node>,
}
