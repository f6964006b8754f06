//! The ready nodes and their zones, from which the demand for a Service is estimated.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use sha2::{Digest as _, Sha256};

use crate::ZONE;

/// The hash of a node's name, as in the network stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId([u8; 8]);

/// The ready nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    nodes: BTreeMap<NodeId, Site>,
    /// The number of nodes in each zone.
    zones: BTreeMap<ZoneId, u32>,
}

/// The hash of a zone's name.
type ZoneId = [u8; 8];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Site {
    zone: Option<ZoneId>,
    address: Option<IpAddr>,
}

/// A node or a zone, with its number of ready nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Area {
    id: [u8; 8],
    pub(crate) nodes: u32,
}

/// The areas of a node. It is in none unless it is ready.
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

    pub(crate) fn nodes(&self) -> u32 {
        self.nodes.len() as u32
    }

    pub(crate) fn areas(&self, node: NodeId) -> Areas {
        let Some(site) = self.nodes.get(&node) else {
            return Areas::default();
        };
        let zone = site.zone.and_then(|id| {
            Some(Area {
                id,
                nodes: *self.zones.get(&id)?,
            })
        });
        Areas {
            node: Some(Area {
                id: node.0,
                nodes: 1,
            }),
            zone,
        }
    }

    fn set(&mut self, node: &Node, site: Option<Site>) -> bool {
        let id = NodeId::of(node.metadata.name.as_deref().unwrap_or_default());
        let former = self.nodes.remove(&id);
        self.nodes.extend(site.map(|site| (id, site)));
        // A zone is forgotten with its last node.
        if let Some(zone) = former.and_then(|site| site.zone)
            && let Some(nodes @ 2..) = self.zones.remove(&zone)
        {
            self.zones.insert(zone, nodes - 1);
        }
        if let Some(zone) = site.and_then(|site| site.zone) {
            *self.zones.entry(zone).or_default() += 1;
        }
        former != site
    }
}

fn hash(name: &str) -> [u8; 8] {
    Sha256::digest(name)
        .first_chunk()
        .copied()
        .unwrap_or_default()
}
