//! The addresses of load balancers for which this node wants packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_netmodel::{HealthCheck, ObjectName};
use tokio::sync::watch;

/// Services of another load balancer class are ignored.
const CLASS: &str = "skep.io/load-balancer";

/// `None` until the kernel has all Services.
pub(crate) type Addresses = Option<BTreeSet<IpAddr>>;

/// Follows the Services of type LoadBalancer.
#[derive(Default)]
pub(crate) struct LoadBalancers {
    services: BTreeMap<ObjectName, LoadBalancer>,
    /// Services of a list in progress.
    listed: BTreeMap<ObjectName, LoadBalancer>,
    /// Services with `externalTrafficPolicy: Local` and a ready endpoint on this node.
    served_here: BTreeSet<ObjectName>,
    is_changed: bool,
    addresses: watch::Sender<Addresses>,
}

struct LoadBalancer {
    addresses: Vec<IpAddr>,
    is_local: bool,
}

fn decode(service: &Service) -> Option<LoadBalancer> {
    let spec = service
        .spec
        .as_ref()
        .filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))?;
    let ingress = service
        .status
        .as_ref()?
        .load_balancer
        .as_ref()?
        .ingress
        .as_ref()?;
    // A load balancer in proxy mode owns its address.
    let own = ingress
        .iter()
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    spec.load_balancer_class
        .as_deref()
        .is_none_or(|class| class == CLASS)
        .then(|| LoadBalancer {
            addresses: own
                .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
                .collect(),
            is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        })
}

impl LoadBalancers {
    pub(crate) fn new(addresses: watch::Sender<Addresses>) -> Self {
        Self {
            addresses,
            ..Self::default()
        }
    }

    pub(crate) fn observe(&mut self, event: &Event<Arc<Service>>) {
        let name = |service: &Service| ObjectName {
            namespace: service.namespace().unwrap_or_default(),
            name: service.name_any(),
        };
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(service) => self
                .listed
                .extend(decode(service).map(|balancer| (name(service), balancer))),
            Event::InitDone => {
                self.services = std::mem::take(&mut self.listed);
                self.is_changed = true;
            }
            Event::Apply(service) | Event::Delete(service) => {
                let new = decode(service).filter(|_| matches!(event, Event::Apply(_)));
                self.is_changed |= self.services.remove(&name(service)).is_some() || new.is_some();
                self.services
                    .extend(new.map(|balancer| (name(service), balancer)));
            }
        }
    }

    pub(crate) fn set_health(&mut self, service: &ObjectName, check: Option<HealthCheck>) {
        self.is_changed |= match check.is_some_and(|check| check.local > 0) {
            true => self.served_here.insert(service.clone()),
            false => self.served_here.remove(service),
        };
    }

    /// Call this only once the kernel has the Services, because traffic arrives at once. A Service
    /// that `is_waiting` to be written gets no new address yet.
    pub(crate) fn publish(&mut self, is_waiting: impl Fn(&ObjectName) -> bool) {
        if !self.is_changed {
            return;
        }

        let before = self.addresses.borrow().clone().unwrap_or_default();
        let served = self
            .services
            .iter()
            .filter(|(name, balancer)| !balancer.is_local || self.served_here.contains(name));
        let all = served.flat_map(|(name, balancer)| {
            balancer
                .addresses
                .iter()
                .map(move |address| (name, *address))
        });
        let (now, later): (Vec<_>, Vec<_>) =
            all.partition(|(name, it)| before.contains(it) || !is_waiting(name));
        // The addresses that wait are published by a later call.
        self.is_changed = !later.is_empty();
        let now = Some(now.into_iter().map(|(_, address)| address).collect());
        self.addresses
            .send_if_modified(|it| std::mem::replace(it, now) != *it);
    }
}
