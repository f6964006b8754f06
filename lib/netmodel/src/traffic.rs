//! Selection of backends by traffic policies and topology hints (KEP-2433, KEP-3015).

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::Endpoint;

use crate::NodeId;
use crate::spec::{Backend, BackendState};

/// The node that the tables are for. Its name never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Name of the Node object.
    pub name: String,
    /// Its zone, by the label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// The node's addresses that serve host ports, including loopback.
    pub addresses: Vec<IpAddr>,
    /// Cluster IPs at which the node itself answers DNS queries.
    pub dns_addresses: Vec<IpAddr>,
}

/// `internalTrafficPolicy` or `externalTrafficPolicy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Policy {
    /// To any backend.
    #[default]
    Cluster,
    /// To backends on this node.
    Local,
}

impl Policy {
    pub(crate) fn of(text: Option<&str>) -> Self {
        if text == Some("Local") { Self::Local } else { Self::Cluster }
    }
}

/// Location of an endpoint, relative to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Locality {
    /// Whether it is on this node.
    local: bool,
    /// Its node.
    pub(crate) id: NodeId,
    /// Whether its hints name this zone; `None` without hints for zones.
    pub(crate) zone: Option<bool>,
    /// Whether its hints name this node; `None` without hints for nodes.
    node: Option<bool>,
}

impl Locality {
    pub(crate) fn is_local(&self) -> bool {
        self.local
    }

    /// Leaves out the zone, which can change.
    pub(crate) fn of(endpoint: &Endpoint, node: &NodeIdentity) -> Self {
        let hints = endpoint.hints.as_ref();
        let nodes = hints.and_then(|hints| hints.for_nodes.as_deref()).filter(|nodes| !nodes.is_empty());
        Self {
            local: endpoint.node_name.as_deref() == Some(&node.name),
            id: endpoint.node_name.as_deref().map_or(NodeId::NONE, NodeId::of),
            zone: None,
            node: nodes.map(|nodes| nodes.iter().any(|one| one.name == node.name)),
        }
    }
}

/// The backends that a traffic policy allows. Hints are used only if every active backend has them
/// and at least one names this zone or node. So incomplete hints never leave a client without
/// backends.
pub(crate) fn select(policy: Policy, candidates: impl Iterator<Item = (Backend, Locality)> + Clone) -> Vec<Backend> {
    let active =
        candidates.clone().filter(|(backend, _)| backend.state == BackendState::Active).map(|(_, place)| place);
    let hint = |pick: fn(&Locality) -> Option<bool>| {
        let mut hints = active.clone().map(|place| pick(&place));
        hints.clone().all(|hint| hint.is_some()) && hints.any(|hint| hint == Some(true))
    };
    let hinted: Option<fn(&Locality) -> Option<bool>> = if policy == Policy::Local {
        None
    } else if hint(|locality| locality.node) {
        Some(|locality| locality.node)
    } else if hint(|locality| locality.zone) {
        Some(|locality| locality.zone)
    } else {
        None
    };
    let keep = |backend: &Backend, locality: &Locality| match (policy, hinted) {
        (Policy::Local, _) => locality.local,
        (Policy::Cluster, Some(pick)) => backend.state != BackendState::Active || pick(locality) == Some(true),
        (Policy::Cluster, None) => true,
    };
    candidates.filter(|(backend, locality)| keep(backend, locality)).map(|(backend, _)| backend).collect()
}
