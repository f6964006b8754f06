//! The part of a slice that the service tables depend on.
//!
//! A node keeps this for every slice of the cluster, so it is much smaller than a [`Slice`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_balancing::WEIGHT_DEFAULT;

use crate::NodeId;
use crate::service::Port;
use crate::slice::{self, ClusterId, Slice};
use crate::spec::{Backend, BackendState};
use crate::traffic::{Locality, NodeIdentity};

/// The name of a slice, without the namespace, which is the Service's.
pub(crate) type SliceKey = Box<str>;

/// The possible backends of a slice, as this node sees them: each endpoint at each port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidates {
    pub(crate) key: SliceKey,
    pub(crate) cluster: ClusterId,
    /// Sorted.
    ports: Box<[slice::Port]>,
    endpoints: Box<[Endpoint]>,
    /// The addresses of the endpoints that are no backends.
    unready: Box<[IpAddr]>,
    /// The number of endpoints with an IPv6 address.
    v6_len: usize,
    /// The addresses of the endpoints on this node.
    local: BTreeSet<IpAddr>,
    /// The zones in hints, with the index of their endpoint.
    zones: Box<[(usize, Box<[String]>)]>,
    /// The weights that are not the default.
    weights: BTreeMap<IpAddr, u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint {
    state: BackendState,
    address: IpAddr,
    locality: Locality,
}

impl Candidates {
    /// Selects the endpoints that kube-proxy would: those that are ready, or terminating and
    /// serving, each at its first address.
    pub(crate) fn new(key: SliceKey, slice: &Slice, node: &NodeIdentity) -> Self {
        let own_id = NodeId::of(&node.name);
        let cluster = slice
            .linked_cluster()
            .map_or(ClusterId::LOCAL, ClusterId::of);
        let mut endpoints = Vec::with_capacity(slice.endpoints().len());
        let mut unready = Vec::new();
        let mut local = BTreeSet::new();
        let mut zones = Vec::new();
        let mut weights = BTreeMap::new();

        for endpoint in slice.endpoints() {
            let Some(address) = endpoint.ip() else {
                continue;
            };
            let Some(state) = endpoint.conditions.state() else {
                unready.push(address);
                continue;
            };
            // Names of nodes repeat between clusters, so those of another cluster mean nothing.
            let locality = if cluster == ClusterId::LOCAL {
                Locality::of(endpoint, &node.name, own_id)
            } else {
                Locality::default()
            };

            if locality.is_local() {
                local.insert(address);
            }
            if !endpoint.for_zones.is_empty() {
                zones.push((endpoints.len(), endpoint.for_zones.clone()));
            }
            if endpoint.weight != WEIGHT_DEFAULT {
                weights.insert(address, endpoint.weight);
            }
            endpoints.push(Endpoint {
                state,
                address,
                locality,
            });
        }

        let mut ports: Box<[slice::Port]> = slice.ports().cloned().collect();
        ports.sort_unstable();

        let mut candidates = Self {
            key,
            cluster,
            ports,
            v6_len: endpoints.iter().filter(|it| it.address.is_ipv6()).count(),
            endpoints: endpoints.into(),
            unready: unready.into(),
            local,
            zones: zones.into(),
            weights,
        };
        candidates.set_zone(node.zone.as_ref());
        candidates
    }

    /// The addresses of the endpoints on this node.
    pub(crate) fn local(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.local.iter().copied()
    }

    /// The addresses of all endpoints.
    pub(crate) fn addresses(&self) -> impl ExactSizeIterator<Item = IpAddr> + '_ {
        self.endpoints.iter().map(|endpoint| endpoint.address)
    }

    /// The addresses of the endpoints that are no backends.
    pub(crate) fn unready(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.unready.iter().copied()
    }

    /// The numbers of all target ports.
    pub(crate) fn port_numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.ports.iter().map(|port| port.number)
    }

    /// Compares the hints with the node's zone. Returns whether there are any.
    pub(crate) fn set_zone(&mut self, zone: Option<&String>) -> bool {
        for (index, zones) in &self.zones {
            let is_hinted = zone.is_some_and(|zone| zones.contains(zone));
            self.endpoints[*index].locality.zone_hint = Some(is_hinted);
        }
        !self.zones.is_empty()
    }

    /// The backends for a port of the Service.
    pub(crate) fn backends<'a>(
        &'a self,
        port: &'a Port,
    ) -> impl Iterator<Item = (Backend, Locality)> + 'a {
        self.target_ports(port).flat_map(move |number| {
            self.endpoints
                .iter()
                .filter(|endpoint| endpoint.address.is_ipv6() == port.name.v6)
                .map(move |endpoint| (self.backend(endpoint, number), endpoint.locality))
        })
    }

    /// The number of [`Candidates::backends`], without building them.
    pub(crate) fn backends_len(&self, port: &Port) -> usize {
        self.target_ports(port).count() * self.endpoints_len(port)
    }

    pub(crate) fn has_weights(&self) -> bool {
        !self.weights.is_empty()
    }

    fn backend(&self, endpoint: &Endpoint, port: u16) -> Backend {
        let weight = self.weights.get(&endpoint.address);
        Backend {
            state: endpoint.state,
            address: endpoint.address,
            port,
            weight: weight.copied().unwrap_or(WEIGHT_DEFAULT),
            tier: None,
            cluster: self.cluster,
        }
    }

    fn endpoints_len(&self, port: &Port) -> usize {
        if port.name.v6 {
            self.v6_len
        } else {
            self.endpoints.len() - self.v6_len
        }
    }

    /// The target ports for a port of the Service, which is matched by name and protocol.
    fn target_ports<'a>(&'a self, port: &'a Port) -> impl Iterator<Item = u16> + 'a {
        // The quota does not count ports without endpoints, so they must cost no time.
        let ports: &[slice::Port] = if self.endpoints_len(port) == 0 {
            &[]
        } else {
            &self.ports
        };

        let wanted = (&port.name.port, port.protocol);
        let first = ports.partition_point(|own| (&own.name, own.protocol) < wanted);
        ports[first..]
            .iter()
            .take_while(move |own| (&own.name, own.protocol) == wanted)
            .map(|own| own.number)
    }
}
