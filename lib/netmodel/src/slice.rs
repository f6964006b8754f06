//! Decodes EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use skep_balancing::{WEIGHT_DEFAULT, WEIGHTS, parse_weights};

use crate::ObjectName;
use crate::problem::Problem;
use crate::service::{Port, is_for_another_proxy};
use crate::spec::{Backend, BackendState, Protocol};
use crate::traffic::{Locality, NodeIdentity};

/// Label that names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Usable backends of a slice: each endpoint at each port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slice {
    /// Sorted.
    ports: Vec<SlicePort>,
    endpoints: Vec<(BackendState, IpAddr, Locality)>,
    /// The number of endpoints with an IPv6 address.
    v6_len: usize,
    /// Addresses of its endpoints that are on this node.
    local: BTreeSet<IpAddr>,
    /// The zones in hints, with the index of their endpoint.
    zones: Vec<(usize, Vec<String>)>,
    /// The weights in its annotation.
    weights: BTreeMap<IpAddr, u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlicePort {
    name: String,
    protocol: Protocol,
    number: u16,
}

impl Slice {
    /// Addresses of its endpoints that are on this node.
    pub(crate) fn local(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.local.iter().copied()
    }

    /// Addresses of all its endpoints.
    pub(crate) fn addresses(&self) -> impl ExactSizeIterator<Item = IpAddr> + '_ {
        self.endpoints.iter().map(|(_, address, _)| *address)
    }

    /// Compares the hints with the node's zone. Returns whether there are any.
    pub(crate) fn set_zone(&mut self, zone: Option<&String>) -> bool {
        for (at, zones) in &self.zones {
            let is_hinted = zone.is_some_and(|zone| zones.contains(zone));
            if let Some((.., place)) = self.endpoints.get_mut(*at) {
                place.zone = Some(is_hinted);
            }
        }
        !self.zones.is_empty()
    }

    /// Its backends for a port of the Service.
    pub(crate) fn backends<'a>(
        &'a self,
        port: &'a Port,
    ) -> impl Iterator<Item = (Backend, Locality)> + 'a {
        self.numbers(port).flat_map(move |number| {
            let own = self
                .endpoints
                .iter()
                .filter(|(_, address, _)| address.is_ipv6() == port.name.v6);
            own.map(move |&(state, address, place)| {
                let weight = self
                    .weights
                    .get(&address)
                    .copied()
                    .unwrap_or(WEIGHT_DEFAULT);
                (
                    Backend {
                        state,
                        address,
                        port: number,
                        weight,
                        tier: None,
                    },
                    place,
                )
            })
        })
    }

    pub(crate) fn has_weights(&self) -> bool {
        !self.weights.is_empty()
    }

    /// The number of [`Slice::backends`].
    pub(crate) fn backends_len(&self, port: &Port) -> usize {
        self.numbers(port).count() * self.endpoints_len(port)
    }

    fn endpoints_len(&self, port: &Port) -> usize {
        if port.name.v6 {
            self.v6_len
        } else {
            self.endpoints.len() - self.v6_len
        }
    }

    /// The target ports for a port of the Service, which is matched by name.
    fn numbers<'a>(&'a self, port: &'a Port) -> impl Iterator<Item = u16> + 'a {
        let wanted = (&port.name.port, port.protocol);
        let ports = if self.endpoints_len(port) == 0 {
            &[]
        } else {
            self.ports.as_slice()
        };
        let first = ports.partition_point(|own| (&own.name, own.protocol) < wanted);
        ports
            .iter()
            .skip(first)
            .take_while(move |own| (&own.name, own.protocol) == wanted)
            .map(|own| own.number)
    }
}

/// The Service that a slice belongs to.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<&str> {
    let labels = slice.metadata.labels.as_ref()?;
    if is_for_another_proxy(labels) {
        return None;
    }
    labels
        .get(SERVICE_NAME)
        .map(String::as_str)
        .filter(|name| !name.is_empty())
}

/// Decodes a slice for a node.
pub(crate) fn decode_slice(
    slice: &EndpointSlice,
    name: &ObjectName,
    node: &NodeIdentity,
    problems: &mut Vec<Problem>,
) -> Slice {
    if !matches!(slice.address_type.as_str(), "IPv4" | "IPv6") {
        return Slice::default();
    }
    let mut endpoints = Vec::with_capacity(slice.endpoints.as_ref().map_or(0, Vec::len));
    let mut zones = Vec::new();
    for (index, endpoint) in slice.endpoints.iter().flatten().enumerate() {
        let Some(state) = state_of(endpoint) else {
            continue;
        };
        // The addresses of an endpoint are equivalent, and only the first is used.
        let Some(text) = endpoint.addresses.first() else {
            continue;
        };
        match text.parse::<IpAddr>() {
            Ok(address) => {
                let hinted = endpoint
                    .hints
                    .iter()
                    .flat_map(|hints| hints.for_zones.iter().flatten());
                let hinted: Vec<String> = hinted.map(|zone| zone.name.clone()).collect();
                zones.extend((!hinted.is_empty()).then_some((endpoints.len(), hinted)));
                endpoints.push((state, address, Locality::of(endpoint, node)));
            }
            Err(_) => {
                problems.push(Problem::new(
                    "EndpointSlice",
                    name,
                    format!("endpoints[{index}].addresses[0]"),
                    text,
                ));
            }
        }
    }
    let mut ports = Vec::with_capacity(slice.ports.as_ref().map_or(0, Vec::len));
    for (index, port) in slice.ports.iter().flatten().enumerate() {
        let Some(number) = port.port else { continue };
        let protocol = match port.protocol.as_deref() {
            None | Some("TCP") => Protocol::Tcp,
            Some("UDP") => Protocol::Udp,
            Some("SCTP") => Protocol::Sctp,
            Some(_) => continue,
        };
        let Some(number) = u16::try_from(number).ok().filter(|&number| number != 0) else {
            problems.push(Problem::new(
                "EndpointSlice",
                name,
                format!("ports[{index}].port"),
                &number.to_string(),
            ));
            continue;
        };
        ports.push(SlicePort {
            name: port.name.clone().unwrap_or_default(),
            protocol,
            number,
        });
    }
    ports.sort_unstable();
    ports.shrink_to_fit();
    endpoints.shrink_to_fit();
    let v6_len = endpoints
        .iter()
        .filter(|(_, address, _)| address.is_ipv6())
        .count();
    let here = endpoints.iter().filter(|(_, _, place)| place.is_local());
    let local = here.map(|(_, address, _)| *address).collect();
    let weights = slice
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(WEIGHTS))
        .and_then(|text| {
            parse_weights(text)
                .map_err(|invalid| {
                    problems.push(Problem::annotation("EndpointSlice", name, &invalid))
                })
                .ok()
        });
    // Only endpoints count for the quota, so other addresses are not kept.
    let weight =
        |(_, address, _): &(_, IpAddr, _)| Some((*address, *weights.as_ref()?.get(address)?));
    let weights = endpoints.iter().filter_map(weight).collect();
    let mut slice = Slice {
        local,
        ports,
        endpoints,
        v6_len,
        zones,
        weights,
    };
    slice.set_zone(node.zone.as_ref());
    slice
}

/// Missing conditions count as true for ready and serving, and as false for terminating.
fn state_of(endpoint: &Endpoint) -> Option<BackendState> {
    let conditions = endpoint.conditions.as_ref();
    let condition =
        |pick: fn(&k8s_openapi::api::discovery::v1::EndpointConditions) -> Option<bool>,
         default| { conditions.and_then(pick).unwrap_or(default) };
    if condition(|c| c.ready, true) {
        Some(BackendState::Active)
    } else if condition(|c| c.serving, true) && condition(|c| c.terminating, false) {
        Some(BackendState::Terminating)
    } else {
        None
    }
}
