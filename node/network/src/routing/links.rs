//! What the ClusterLinks add to a node's routing (ADR 425).

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_multicluster::{ClusterLink, LinkPath, LinkedNode};
use skep_netmodel::{NodeSpec, PublicKey};

use crate::inputs::{Listing, Update};

/// All ClusterLinks, from a watch.
pub(super) struct Links {
    listing: Listing<Arc<ClusterLink>>,
    by_name: BTreeMap<String, Link>,
}

/// The fields that routing depends on.
#[derive(PartialEq)]
struct Link {
    path: LinkPath,
    ranges: Vec<IpNet>,
    nodes: Vec<NodeSpec>,
}

impl Links {
    pub(super) fn new() -> Self {
        Self {
            listing: Listing::new(),
            by_name: BTreeMap::new(),
        }
    }

    /// Handles an event. Returns whether it requires a write.
    pub(super) fn handle(&mut self, event: Event<Arc<ClusterLink>>) -> bool {
        match self.listing.update(event) {
            None => false,
            Some(Update::Apply(link)) => {
                let name = link.name_any();
                let former = self.by_name.insert(name.clone(), Link::of(&link));
                former.as_ref() != self.by_name.get(&name)
            }
            Some(Update::Delete(link)) => self.by_name.remove(&link.name_any()).is_some(),
            Some(Update::Replace(all)) => {
                let next = all.iter().map(|it| (it.name_any(), Link::of(it))).collect();
                std::mem::replace(&mut self.by_name, next) != self.by_name
            }
        }
    }

    pub(super) fn is_listed(&self) -> bool {
        self.listing.is_complete()
    }

    /// The pod ranges of the clusters with a path.
    pub(super) fn ranges(&self, path: LinkPath) -> impl Iterator<Item = IpNet> {
        let links = self.by_name.values().filter(move |it| it.path == path);
        links.flat_map(|it| it.ranges.iter().copied())
    }

    /// The nodes that the tunnel reaches.
    pub(super) fn nodes(&self) -> Vec<NodeSpec> {
        let links = self.by_name.values();
        let links = links.filter(|it| it.path == LinkPath::Tunnel);
        links.flat_map(|it| it.nodes.iter().cloned()).collect()
    }
}

impl Link {
    fn of(link: &ClusterLink) -> Self {
        let node = |node: &LinkedNode| NodeSpec {
            name: format!("{}/{}", link.name_any(), node.name),
            addresses: node.addresses.iter().flat_map(|it| it.parse()).collect(),
            pod_cidrs: node.pod_cidrs.iter().flat_map(|it| it.parse()).collect(),
            keys: [0, 1].map(|slot| PublicKey::parse(node.keys.get(slot)?)),
            ..NodeSpec::default()
        };
        Self {
            path: link.spec.path,
            ranges: link.spec.ranges(),
            nodes: link.status.nodes.iter().map(node).collect(),
        }
    }
}
