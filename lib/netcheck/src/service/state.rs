//! The state of each Service's backends, for lists that show it beside the findings.

use std::collections::HashMap;

use skep_balancing::sleep::Phase;
use skep_balancing::{Clusters, derived_name};
use skep_netmodel::slice::{AddressType, Conditions, Slice};

use super::sleep;
use crate::object::Service;
use crate::{Cluster, Kind};

/// What a Service leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceState {
    /// `None` if the Service does not scale to zero.
    pub phase: Option<Phase>,
    /// Its backends.
    pub backends: Backends,
}

/// The backends of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backends {
    /// EndpointSlices were not listed.
    Unknown,
    /// The Service is an alias in DNS.
    ExternalName,
    /// The nodes' DNS servers answer at the Service's address.
    NodeDns,
    /// Its endpoints.
    Endpoints(EndpointCounts),
}

/// Endpoints by their conditions. A pod with an address of each IP family counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointCounts {
    /// Those that get new connections.
    pub ready: usize,
    /// Those that are neither ready nor terminating.
    pub not_ready: usize,
    /// Those that are not ready because their pod is being deleted.
    pub terminating: usize,
}

impl Cluster {
    /// The namespace, name and state of each Service.
    pub fn service_states(&self) -> Vec<(&str, &str, ServiceState)> {
        let mut slices = HashMap::<(&str, &str), Vec<&Slice>>::new();
        for slice in &self.slices {
            if let (Some(namespace), Some(service)) = (&slice.metadata.namespace, &slice.service) {
                slices.entry((namespace, service)).or_default().push(slice);
            }
        }

        let states = self.services.iter().map(|service| {
            let namespace = service.metadata.namespace.as_str();
            let name = service.metadata.name.as_str();
            let of = |name: &str| slices.get(&(namespace, name)).cloned().unwrap_or_default();
            let mut slices = of(name);
            if matches!(Clusters::parse(&service.metadata.annotations), Ok(Some(_))) {
                slices.extend(
                    of(&derived_name(name))
                        .into_iter()
                        .filter(|it| it.is_remote),
                );
            }
            // Pods that lack a named target port are in a slice without ports, and get no traffic.
            slices.retain(|slice| service.is_headless() || slice.ports().next().is_some());
            let state = ServiceState {
                phase: sleep::state(service).map(|state| state.phase),
                backends: backends(self, service, &slices),
            };
            (namespace, name, state)
        });
        states.collect()
    }
}

fn backends(cluster: &Cluster, service: &Service, slices: &[&Slice]) -> Backends {
    if service.spec.type_.as_deref() == Some("ExternalName") {
        return Backends::ExternalName;
    }
    if !cluster.knows(Kind::EndpointSlice, &service.metadata.namespace) {
        return Backends::Unknown;
    }

    let families = [AddressType::Ipv4, AddressType::Ipv6, AddressType::Fqdn];
    let counts = families.into_iter().map(|family| count(slices, family));
    let counts = counts.max().unwrap_or_default();
    if service.is_dns() && counts == EndpointCounts::default() {
        return Backends::NodeDns;
    }
    Backends::Endpoints(counts)
}

fn count(slices: &[&Slice], family: AddressType) -> EndpointCounts {
    let of_family = slices.iter().filter(|it| it.address_type() == Some(family));
    let mut counts = EndpointCounts::default();
    for endpoint in of_family.flat_map(|slice| slice.endpoints()) {
        let Conditions {
            ready, terminating, ..
        } = endpoint.conditions;
        match (ready, terminating) {
            (true, _) => counts.ready += 1,
            (false, true) => counts.terminating += 1,
            (false, false) => counts.not_ready += 1,
        }
    }
    counts
}
