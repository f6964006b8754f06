//! Egress gateway: which pods leave the cluster through which node (ADR 276).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::runtime::watcher::{Config, Event};
use serde::Deserialize;
use skep_bpf::Gateway;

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

/// The pods of the namespaces with an egress address. Only these are watched.
pub(crate) struct Pods {
    client: kube::Client,
    node: String,
    events: SelectAll<BoxStream<'static, (String, Event<Arc<Pod>>)>>,
    listings: BTreeMap<String, Listing<Arc<Pod>>>,
    by_address: BTreeMap<IpAddr, Owner>,
    /// Since the last plan.
    changed: BTreeSet<IpAddr>,
}

struct Owner {
    namespace: String,
    uid: Option<String>,
    is_local: bool,
}

impl Pods {
    pub(crate) fn new(client: kube::Client, node: String) -> Self {
        let (events, listings, by_address, changed) = Default::default();
        Self { client, node, events, listings, by_address, changed }
    }

    /// Watches exactly these namespaces.
    pub(crate) fn follow(&mut self, namespaces: BTreeSet<&String>) {
        if self.listings.keys().eq(namespaces.iter().copied()) {
            return;
        }
        let watch = |namespace: &&String| {
            let (config, namespace) =
                (Config::default().fields(&format!("metadata.namespace={namespace}")), (*namespace).clone());
            skep_informer::watch(&self.client, config).map(move |event| (namespace.clone(), event)).boxed()
        };
        self.events = namespaces.iter().map(watch).collect();
        self.by_address.retain(|_, owner| namespaces.contains(&owner.namespace));
        self.listings = namespaces.into_iter().map(|namespace| (namespace.clone(), Listing::new())).collect();
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.listings.values().all(Listing::is_complete)
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Some((namespace, event)) = self.events.next().await else { return std::future::pending().await };
        match self.listings.get_mut(&namespace).and_then(|listing| listing.update(event)) {
            Some(Update::Apply(pod)) => self.observe(&pod, true),
            Some(Update::Delete(pod)) => self.observe(&pod, false),
            Some(Update::Replace(all)) => {
                let former = self.by_address.extract_if(.., |_, owner| owner.namespace == namespace);
                self.changed.extend(former.map(|(address, _)| address));
                all.iter().for_each(|pod| self.observe(pod, true));
            }
            None => {}
        }
    }

    fn observe(&mut self, pod: &Pod, exists: bool) {
        let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return };
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        for address in status.pod_ips.iter().flatten().filter_map(|one| one.ip.parse().ok()) {
            if exists && !has_ended && spec.host_network != Some(true) {
                let is_local = spec.node_name.as_ref() == Some(&self.node);
                self.by_address.insert(
                    address,
                    Owner { namespace: pod.namespace().unwrap_or_default(), uid: pod.uid(), is_local },
                );
            } else if self.by_address.get(&address).is_some_and(|owner| owner.uid == pod.uid()) {
                self.by_address.remove(&address);
            }
            self.changed.insert(address);
        }
    }

    /// The entries of all pods, or of those that have changed. A node needs its own pods, and those
    /// whose gateway it is.
    pub(crate) fn plan(&mut self, gateways: &Gateways, is_all: bool) -> BTreeMap<IpAddr, Option<Gateway>> {
        let changed = std::mem::take(&mut self.changed);
        let entry = |address: IpAddr| {
            let gateway = self.by_address.get(&address).and_then(|owner| {
                let gateway = *gateways.get(&(owner.namespace.clone(), address.is_ipv4()))?;
                (owner.is_local || matches!(gateway, Gateway::Here(_))).then_some(gateway)
            });
            (address, gateway)
        };
        if !is_all {
            return changed.into_iter().map(entry).collect();
        }
        let own = gateways
            .values()
            .filter_map(|gateway| if let Gateway::Here(own) = gateway { Some((*own, Some(*gateway))) } else { None });
        self.by_address.keys().copied().map(entry).chain(own).collect()
    }
}
