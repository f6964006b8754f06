//! TCPRoutes and UDPRoutes. The endpoints of their backends become weighted endpoints of the
//! Gateway's Service, so the kernel balances them without a proxy.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::discovery::v1::EndpointConditions;
use skep_httproute::Target;

use super::api::Route;
use super::backend::Backends;
use super::caches::Caches;
use super::key::Key;
use super::routes::RouteKind;

/// The endpoints of one backend of a TCPRoute or a UDPRoute, for each address family. Further ones
/// get no traffic.
#[doc(alias = "limit")]
const BACKEND_ENDPOINTS_MAX: usize = 500;
/// The largest weight in an EndpointSlice.
const WEIGHT_MAX: f64 = 1_000.0;

/// The weight and the node of each endpoint.
pub(super) type Endpoints = BTreeMap<SocketAddr, (u16, Option<String>)>;

/// A backend's weight is divided among its endpoints. The share of one without any goes to the
/// others.
pub(super) fn endpoints(caches: &Caches, kind: RouteKind, route: &Route) -> Endpoints {
    let mut backends = Backends::new(caches);
    let mut shares = BTreeMap::<SocketAddr, (f64, Option<String>)>::new();
    let references = route
        .spec
        .rules
        .iter()
        .flat_map(|rule| &rule.backend_refs)
        .filter(|backend| backend.weight > 0);
    for reference in references {
        let Ok(target) = backends.of_route(kind, route.namespace(), reference) else {
            continue;
        };
        for family in ["IPv4", "IPv6"] {
            let usable = usable(caches, &target, family);
            let share = f64::from(reference.weight) / usable.len() as f64;
            for (address, node) in usable {
                shares.entry(address).or_insert((0.0, node)).0 += share;
            }
        }
    }
    let largest = shares.values().map(|(share, _)| *share).fold(0.0, f64::max);
    let weight = |share: f64| (share / largest * WEIGHT_MAX).round().max(1.0) as u16;
    shares
        .into_iter()
        .map(|(address, (share, node))| (address, (weight(share), node)))
        .collect()
}

/// The ready endpoints, or else the terminating ones that still serve, each with its node.
fn usable(caches: &Caches, target: &Target, family: &str) -> Vec<(SocketAddr, Option<String>)> {
    let [mut ready, mut serving] = [BTreeMap::new(), BTreeMap::new()];
    // The Service of a Gateway could feed its own slices.
    let slices = caches.slices_of.get(&target.service);
    for slice in slices
        .iter()
        .filter(|slice| slice.address_type == family && Key::of(&slice.metadata).is_none())
    {
        let named = slice
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_deref().unwrap_or_default() == target.port);
        let Some(port) = named.and_then(|port| u16::try_from(port.port?).ok()) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint
                .addresses
                .first()
                .and_then(|text| text.parse::<IpAddr>().ok())
            else {
                continue;
            };
            let class = match endpoint.conditions.clone().unwrap_or_default() {
                EndpointConditions {
                    ready: None | Some(true),
                    ..
                } => &mut ready,
                EndpointConditions {
                    serving: Some(true),
                    ..
                } => &mut serving,
                _ => continue,
            };
            class.insert(SocketAddr::new(ip, port), endpoint.node_name.clone());
        }
    }
    if ready.is_empty() { serving } else { ready }
        .into_iter()
        .take(BACKEND_ENDPOINTS_MAX)
        .collect()
}
