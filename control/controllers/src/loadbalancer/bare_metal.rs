//! The bare-metal provider: addresses come from LoadBalancerIPPools. The nodes serve them as soon
//! as they are in a Service's status.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use kube::ResourceExt as _;
use skep_informer::{Index, Informers};
use skep_reconcile::WorkQueue;
use skep_telemetry::{Component, Sample, labels, write_metric};

use super::choose::{Choice, Holder, addresses, choose};
use super::pool::LoadBalancerIPPool;
use super::{enqueue_all, is_balanced};
use crate::cloud::client::v1::Capabilities;
use crate::cloud::{Balancer, Provider};
use crate::context::Context;
use crate::error::Error;
use crate::node::{by_internal_address, internal_addresses};
use crate::objects::{ObjectKey, Objects};

/// The index key of Services that have no address yet.
const WAITING: &str = "";

pub(super) struct BareMetal {
    services: Objects<Service>,
    by_address: Index<Service>,
    nodes: Objects<Node>,
    nodes_by_address: Index<Node>,
    pools: Objects<LoadBalancerIPPool>,
}

impl BareMetal {
    /// `None` if the controllers stop before the pools are listed.
    pub(super) async fn start(context: &Context) -> Option<Self> {
        // Only this controller waits if the pools' CRD was deleted.
        let own = Informers::new(context.client.clone(), context.stop.clone());
        let services = Objects::<Service>::namespaced(&context.informers);
        let pools = Objects::cluster(&own);
        let by_address = services.informer().index("load-balancer-address", index);
        let nodes = Objects::<Node>::cluster(&context.informers);
        let nodes_by_address = by_internal_address(&context.informers);
        own.synced().await.then_some(Self {
            services,
            by_address,
            nodes,
            nodes_by_address,
            pools,
        })
    }

    /// Exports the pressure of the pools until the result is dropped.
    pub(super) fn export_metrics(&self) -> impl Send + use<> {
        let caches = Arc::new((
            self.pools.clone(),
            self.by_address.clone(),
            self.nodes_by_address.clone(),
        ));
        let weak = Arc::downgrade(&caches);
        Component::ControllerManager
            .registry()
            .add_source(move |text| {
                let Some(caches) = weak.upgrade() else { return };
                let (pools, services, nodes) = &*caches;
                let used: Vec<_> = services
                    .keys()
                    .iter()
                    .chain(&nodes.keys())
                    .filter_map(|ip| ip.parse().ok())
                    .collect();
                let sample = |pool: Arc<LoadBalancerIPPool>| {
                    Sample::new(labels([("pool", &*pool.name_any())]), pool.pressure(&used))
                };
                let help = "Fraction of a LoadBalancerIPPool in use";
                write_metric(
                    text,
                    "skep_load_balancer_pool_pressure",
                    "gauge",
                    help,
                    pools.all().into_iter().map(sample),
                );
            });
        caches
    }
}

fn index(service: &Service) -> Vec<String> {
    let current = addresses(service);
    match current.is_empty() {
        true if is_balanced(service) => vec![WAITING.to_owned()],
        _ => current.iter().map(ToString::to_string).collect(),
    }
}

impl Provider for BareMetal {
    const IS_REMOTE: bool = false;

    /// Nodes know their addresses and route to each other. An external cloud-controller-manager may
    /// manage them.
    async fn capabilities(&self) -> Result<Capabilities, Error> {
        Ok(Capabilities {
            load_balancers: true,
            instances: false,
            routes: false,
        })
    }

    fn watch_load_balancers(&self, queue: &WorkQueue<ObjectKey>) {
        let keys = queue.clone();
        let waiting = self.by_address.clone();
        self.services.informer().on_change(move |change| {
            // Another Service may be waiting for the freed address.
            let old = change.old.as_deref().map(addresses);
            let new = change.new.as_deref().map(addresses);
            if old != new && old.is_some_and(|old| !old.is_empty()) {
                waiting
                    .get(WAITING)
                    .iter()
                    .for_each(|service| keys.add(ObjectKey::of(service.as_ref()), "Service"));
            }
        });
        let keys = queue.clone();
        let by_address = self.by_address.clone();
        self.nodes.informer().on_change(move |change| {
            if change.old.as_deref().map(internal_addresses)
                != change.new.as_deref().map(internal_addresses)
            {
                let services = by_address.get(WAITING).into_iter();
                services.for_each(|service| keys.add(ObjectKey::of(service.as_ref()), "Node"));
            }
        });
        let keys = queue.clone();
        let services = self.services.clone();
        self.pools
            .informer()
            .on_change(move |_| enqueue_all(&services, &keys, "LoadBalancerIPPool"));
    }

    fn offers_load_balancers(&self) -> bool {
        !self.pools.keys().is_empty()
    }

    async fn ensure_load_balancer(&self, service: &Service) -> Result<Balancer, Error> {
        let holders = |address: &IpAddr| {
            let address = address.to_string();
            let node = (self.nodes_by_address.len(&address) > 0).then_some(Holder::Node);
            node.into_iter()
                .chain(
                    self.by_address
                        .get(&address)
                        .into_iter()
                        .map(Holder::Service),
                )
                .collect()
        };
        let Choice { given, missing } = choose(service, &self.pools.all(), &holders);
        let ingress = |ip: &IpAddr| LoadBalancerIngress {
            ip: Some(ip.to_string()),
            ip_mode: Some("VIP".to_owned()),
            ..LoadBalancerIngress::default()
        };
        Ok(Balancer {
            ingress: given.iter().map(ingress).collect(),
            missing,
        })
    }

    /// An address is free when no Service's status has it.
    async fn delete_load_balancer(&self, _: &Service) -> Result<(), Error> {
        Ok(())
    }
}
