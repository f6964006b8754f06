//! Egress gateway: which pods leave the cluster through which node (ADR 276).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use serde::Deserialize;
use skep_bpf::Gateway;
use skep_informer::Events;
use skep_netstream::Replica;

use crate::inputs::{Listing, Update};
use crate::resources::Kind;

/// The source addresses of some namespaces.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct EgressAddress {
    /// One, or one of each family.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) namespaces: Vec<String>,
}

impl Kind for EgressAddress {
    const KIND: &str = "EgressAddress";
    const PLURAL: &str = "egressaddresses";
}

/// By namespace, and by whether it is for IPv4.
pub(crate) type Gateways = BTreeMap<(String, bool), Gateway>;

/// The pods of the namespaces with an egress address. The network stream has them for all nodes.
pub(crate) struct Pods {
    replica: Replica,
    node: String,
    namespaces: BTreeSet<String>,
    /// `None` without namespaces.
    events: Option<Events<Pod>>,
    listing: Listing<Arc<Pod>>,
    by_address: BTreeMap<IpAddr, Owner>,
    /// The addresses by UID. The event of a deletion has none.
    by_pod: HashMap<Option<String>, Vec<IpAddr>>,
    /// Since the last plan.
    changed: BTreeSet<IpAddr>,
}

struct Owner {
    namespace: String,
    uid: Option<String>,
    is_local: bool,
}

impl Pods {
    pub(crate) fn new(replica: Replica, node: String) -> Self {
        Self {
            replica,
            node,
            namespaces: BTreeSet::new(),
            events: None,
            listing: Listing::new(),
            by_address: BTreeMap::new(),
            by_pod: HashMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Follows exactly these namespaces.
    pub(crate) fn follow(&mut self, namespaces: BTreeSet<&String>) {
        if self.namespaces.iter().eq(namespaces.iter().copied()) {
            return;
        }
        self.by_address
            .retain(|_, owner| namespaces.contains(&owner.namespace));
        self.namespaces = namespaces.into_iter().cloned().collect();
        // A new subscription starts with a list, which has the pods of the added namespaces.
        self.events = (!self.namespaces.is_empty()).then(|| self.replica.events());
        self.listing = Listing::new();
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.events.is_none() || self.listing.is_complete()
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Some(events) = &mut self.events else {
            return std::future::pending().await;
        };
        match events
            .next()
            .await
            .and_then(|event| self.listing.update(event))
        {
            Some(Update::Apply(pod) | Update::Delete(pod)) => self.observe(&pod),
            Some(Update::Replace(all)) => {
                self.changed
                    .extend(std::mem::take(&mut self.by_address).into_keys());
                self.by_pod.clear();
                all.iter().for_each(|pod| self.observe(pod));
            }
            None => {}
        }
    }

    fn observe(&mut self, pod: &Pod) {
        let namespace = pod.namespace().unwrap_or_default();
        let uid = pod.uid();
        for address in self.by_pod.remove(&uid).unwrap_or_default() {
            // A newer pod may already have the address.
            if self
                .by_address
                .get(&address)
                .is_some_and(|owner| owner.uid == uid)
            {
                self.by_address.remove(&address);
                self.changed.insert(address);
            }
        }

        if !self.namespaces.contains(&namespace) {
            return;
        }
        let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else {
            return;
        };
        let addresses: Vec<IpAddr> = status
            .pod_ips
            .iter()
            .flatten()
            .filter_map(|one| one.ip.parse().ok())
            .collect();
        let is_local = spec.node_name.as_ref() == Some(&self.node);
        for &address in &addresses {
            self.by_address.insert(
                address,
                Owner {
                    namespace: namespace.clone(),
                    uid: uid.clone(),
                    is_local,
                },
            );
            self.changed.insert(address);
        }
        self.by_pod.insert(uid, addresses);
    }

    /// The entries of all pods, or of those that have changed. A node needs its own pods, and those
    /// whose gateway it is.
    pub(crate) fn plan(
        &mut self,
        gateways: &Gateways,
        is_full: bool,
    ) -> BTreeMap<IpAddr, Option<Gateway>> {
        let changed = std::mem::take(&mut self.changed);
        let entry = |address: IpAddr| {
            let gateway = self.by_address.get(&address).and_then(|owner| {
                let gateway = *gateways.get(&(owner.namespace.clone(), address.is_ipv4()))?;
                (owner.is_local || matches!(gateway, Gateway::Here(_))).then_some(gateway)
            });
            (address, gateway)
        };
        if !is_full {
            return changed.into_iter().map(entry).collect();
        }

        // The egress addresses that this node holds have entries too.
        let own = gateways.values().filter_map(|gateway| match gateway {
            Gateway::Here(own) => Some((*own, Some(*gateway))),
            _ => None,
        });
        self.by_address
            .keys()
            .copied()
            .map(entry)
            .chain(own)
            .collect()
    }
}
