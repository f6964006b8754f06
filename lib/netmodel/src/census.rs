//! The ready nodes and their zones, from which the demand for a Service is estimated.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Taint};
use sha2::{Digest as _, Sha256};
use skep_balancing::RUNS_CLIENTS;

use crate::ZONE;

/// Topology hints leave out the nodes with this label too.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The prefix of the taints for a node's conditions, and for cordoning. Its pods keep running.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";

/// The hash of a node's name, as in the network stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId([u8; 8]);

/// The ready nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    nodes: BTreeMap<NodeId, Site>,
    zones: BTreeMap<ZoneId, Count>,
    total: Count,
}

/// A number of ready nodes, and how many of them run clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Count {
    ready: u32,
    with_clients: u32,
}

/// The hash of a zone's name.
type ZoneId = [u8; 8];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Site {
    zone: Option<ZoneId>,
    address: Option<IpAddr>,
    runs_clients: bool,
}

/// A node or a zone, with its number of nodes that have demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Area {
    id: [u8; 8],
    pub(crate) nodes: u32,
}

/// The areas of a node. It is in none unless it is ready, and is none itself unless it has demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Areas {
    pub(crate) node: Option<Area>,
    pub(crate) zone: Option<Area>,
}

impl NodeId {
    /// Of an endpoint that names no node.
    pub const NONE: Self = Self([0; 8]);

    /// From the hash in the network stream.
    pub const fn from_hash(hash: u64) -> Self {
        Self(hash.to_be_bytes())
    }

    /// From a node's name.
    pub fn of(name: &str) -> Self {
        Self(hash(name))
    }
}

impl Census {
    /// Adds or updates a Node. Returns whether the census has changed.
    pub fn upsert(&mut self, node: &Node) -> bool {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let addresses = node
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let site = conditions
            .any(|it| it.type_ == "Ready" && it.status == "True")
            .then(|| Site {
                zone: node
                    .metadata
                    .labels
                    .as_ref()
                    .and_then(|labels| Some(hash(labels.get(ZONE)?))),
                address: addresses
                    .filter(|it| it.type_ == "InternalIP")
                    .find_map(|it| it.address.parse().ok()),
                runs_clients: runs_clients(node),
            });
        self.set(node, site)
    }

    /// Removes a Node. Returns whether the census has changed.
    pub fn remove(&mut self, node: &Node) -> bool {
        self.set(node, None)
    }

    /// A ready node's first internal address.
    pub fn address(&self, node: NodeId) -> Option<IpAddr> {
        self.nodes.get(&node)?.address
    }

    /// The number of nodes that have demand.
    pub(crate) fn nodes(&self) -> u32 {
        self.demand(self.total)
    }

    pub(crate) fn areas(&self, node: NodeId) -> Areas {
        let Some(site) = self.nodes.get(&node) else {
            return Areas::default();
        };
        let area = |id, count| Area {
            id,
            nodes: self.demand(count),
        };
        let zone = site
            .zone
            .and_then(|id| Some(area(id, *self.zones.get(&id)?)));
        let node = Some(area(node.0, site.count())).filter(|area| area.nodes > 0);
        Areas { node, zone }
    }

    fn demand(&self, count: Count) -> u32 {
        // If every node is reserved, the clients run on such nodes.
        if self.total.with_clients == 0 {
            count.ready
        } else {
            count.with_clients
        }
    }

    fn set(&mut self, node: &Node, site: Option<Site>) -> bool {
        let id = NodeId::of(node.metadata.name.as_deref().unwrap_or_default());
        let former = self.nodes.remove(&id);
        if let Some(former) = former {
            self.recount(former, u32::saturating_sub);
        }
        if let Some(site) = site {
            self.nodes.insert(id, site);
            self.recount(site, u32::saturating_add);
        }
        former != site
    }

    /// Adds a node to the counts, or subtracts it.
    fn recount(&mut self, site: Site, operation: fn(u32, u32) -> u32) {
        let change = site.count();
        let changed = |count: Count| Count {
            ready: operation(count.ready, change.ready),
            with_clients: operation(count.with_clients, change.with_clients),
        };
        self.total = changed(self.total);

        let Some(zone) = site.zone else { return };
        let count = changed(self.zones.remove(&zone).unwrap_or_default());
        // A zone is forgotten with its last node.
        if count.ready > 0 {
            self.zones.insert(zone, count);
        }
    }
}

impl Site {
    fn count(self) -> Count {
        Count {
            ready: 1,
            with_clients: self.runs_clients.into(),
        }
    }
}

/// Whether ordinary pods run on a node. They do not if a taint or the control plane reserves it,
/// unless [`RUNS_CLIENTS`] says otherwise.
pub fn runs_clients(node: &Node) -> bool {
    let label = |name| node.metadata.labels.as_ref()?.get(name);
    if let Some(stated) = label(RUNS_CLIENTS).and_then(|text| text.parse().ok()) {
        return stated;
    }

    let repels_pods = |taint: &Taint| {
        matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
            && !taint.key.starts_with(CONDITION_TAINTS)
    };
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    label(CONTROL_PLANE).is_none() && !taints.any(repels_pods)
}

pub(crate) fn hash(name: &str) -> [u8; 8] {
    Sha256::digest(name)
        .first_chunk()
        .copied()
        .unwrap_or_default()
}
