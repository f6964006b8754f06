//! The desired service tables of one node, updated by single changes.
//!
//! A change is stored here or in `slices`. `defer` decides when its Service is computed, and `size`
//! whether it fits. Then `edit` applies only the changed slices, or `specs` computes everything.

mod defer;
mod edit;
mod linked;
mod outcome;
mod size;
mod slices;
mod specs;
mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::edit::Summary;
pub use self::outcome::{Change, Outcome};
use self::size::{NAMESPACE_SERVICE_ENTRIES_MAX, NODE_SERVICE_ENTRIES_MAX};
pub use self::slices::ServicePods;
use self::tiers::Tiering;
use crate::candidates::Candidates;
use crate::claims::Claims;
use crate::host_port::{self, HostPorts};
use crate::service::{Decoded, decode_service, is_own};
use crate::spec::{FrontendAddress, HealthCheck, ServiceSpec};
use crate::traffic::NodeIdentity;
use crate::{ObjectName, Problem, Quota};

/// Services and EndpointSlices, and the specs derived from them.
#[derive(Debug)]
pub struct Model {
    node: NodeIdentity,
    services: HashMap<ObjectName, Decoded>,
    /// By Service; sorted by key.
    slices: HashMap<ObjectName, Vec<Candidates>>,
    /// The Service of each slice. The label may change.
    slice_service: HashMap<ObjectName, ObjectName>,
    /// By owner; sorted by name, and never empty.
    specs: HashMap<ObjectName, Vec<Arc<ServiceSpec>>>,
    summaries: BTreeMap<ObjectName, Summary>,
    health: BTreeMap<ObjectName, HealthCheck>,
    /// Addresses of endpoints on this node, and the number of slices that have each.
    local: BTreeMap<IpAddr, usize>,
    /// By pod.
    host_ports: BTreeMap<ObjectName, HostPorts>,
    quota: Quota,
    /// Services beyond [`size::SERVICE_ENTRIES_MAX`], which take nothing of the quota.
    oversized: BTreeSet<ObjectName>,
    claims: Claims,
    tiering: Tiering,
    /// Services whose specs are out of date.
    deferred: BTreeSet<ObjectName>,
    /// The cluster IPs and node ports in the specs of deferred Services.
    outdated: HashMap<(FrontendAddress, u16), ObjectName>,
    is_deferring: bool,
}

impl Model {
    /// An empty model for a node.
    pub fn new(node: NodeIdentity) -> Self {
        Self {
            node,
            services: HashMap::new(),
            slices: HashMap::new(),
            slice_service: HashMap::new(),
            specs: HashMap::new(),
            summaries: BTreeMap::new(),
            health: BTreeMap::new(),
            local: BTreeMap::new(),
            host_ports: BTreeMap::new(),
            quota: Quota::new(NAMESPACE_SERVICE_ENTRIES_MAX, NODE_SERVICE_ENTRIES_MAX),
            claims: Claims::default(),
            tiering: Tiering::default(),
            deferred: BTreeSet::new(),
            oversized: BTreeSet::new(),
            outdated: HashMap::new(),
            is_deferring: false,
        }
    }

    /// All service ports of the node, by name.
    pub fn specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        let mut owners = Vec::from_iter(&self.specs);
        owners.sort_unstable_by_key(|(owner, _)| *owner);
        owners.into_iter().flat_map(|(_, specs)| specs)
    }

    /// The addresses of endpoints on this node.
    pub fn local(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.local.keys().copied()
    }

    /// Adds or updates a Service.
    pub fn upsert_service(&mut self, service: &Service) -> Outcome {
        let mut problems = Vec::new();
        let Some(name) = object_name("Service", &service.metadata, &mut problems) else {
            return Outcome {
                problems,
                ..Outcome::default()
            };
        };

        // The node's DNS server listens at this cluster IP itself, so nothing is translated.
        let decoded = if is_own(service, &self.node.dns_addresses) {
            Decoded::default()
        } else {
            decode_service(service, &name, &mut problems)
        };
        self.services.insert(name.clone(), decoded);

        let mut outcome = self.link_tiers(&name, Some(service));
        outcome.extend(self.refresh(&name));
        outcome.problems.extend(problems);
        outcome
    }

    /// Removes a Service.
    pub fn remove_service(&mut self, namespace: &str, name: &str) -> Outcome {
        let name = ObjectName::new(namespace, name);
        self.services.remove(&name);
        let mut outcome = self.link_tiers(&name, None);
        outcome.extend(self.refresh(&name));
        outcome
    }

    /// Removes all Services that are not listed, after a relist.
    pub fn retain_services(&mut self, listed: &[ObjectName]) -> Outcome {
        let mut all = Outcome::default();
        for name in missing(self.services.keys(), listed) {
            all.extend(self.remove_service(&name.namespace, &name.name));
        }
        all
    }

    /// Sets the pods of this node that have host ports. They are shown as
    /// `NAMESPACE/pod/NAME:PORT-PROTOCOL`.
    pub fn replace_host_ports(&mut self, pods: &BTreeMap<ObjectName, HostPorts>) -> Outcome {
        let mut all = Outcome::default();
        let gone: Vec<ObjectName> = self
            .host_ports
            .keys()
            .filter(|pod| !pods.contains_key(*pod))
            .cloned()
            .collect();
        for pod in gone {
            self.host_ports.remove(&pod);
            all.extend(self.refresh_specs(&host_port::owner(&pod)));
        }

        for (pod, ports) in pods {
            if self.host_ports.get(pod) == Some(ports) {
                continue;
            }
            self.host_ports.insert(pod.clone(), ports.clone());
            all.extend(self.refresh_specs(&host_port::owner(pod)));
        }
        all
    }

    /// Sets the node's addresses, which serve host ports.
    pub fn replace_node_addresses(&mut self, addresses: Vec<IpAddr>) -> Outcome {
        if self.node.addresses == addresses {
            return Outcome::default();
        }
        self.node.addresses = addresses;
        // With the map empty, every pod counts as changed.
        let pods = std::mem::take(&mut self.host_ports);
        let mut all = self.replace_host_ports(&pods);
        for service in self.claims.node_dependent_owners() {
            all.extend(self.refresh(&service));
        }
        all
    }
}

/// Names in `current` that are not listed.
fn missing<'a, T: Clone + Ord + std::hash::Hash + 'a>(
    current: impl Iterator<Item = &'a T>,
    listed: &[T],
) -> BTreeSet<T> {
    let listed: HashSet<&T> = listed.iter().collect();
    current
        .filter(|name| !listed.contains(name))
        .cloned()
        .collect()
}

fn object_name(
    kind: &'static str,
    meta: &ObjectMeta,
    problems: &mut Vec<Problem>,
) -> Option<ObjectName> {
    let name = ObjectName::new(
        meta.namespace.clone().unwrap_or_default(),
        meta.name.clone().unwrap_or_default(),
    );
    let field = if name.namespace.is_empty() {
        "metadata.namespace"
    } else if name.name.is_empty() {
        "metadata.name"
    } else {
        return Some(name);
    };
    problems.push(Problem::new(kind, &name, field.to_owned(), ""));
    None
}

#[cfg(test)]
mod tests;
