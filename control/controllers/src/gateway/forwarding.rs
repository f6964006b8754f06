//! TCPRoutes and UDPRoutes. The endpoints of their backends become weighted endpoints of the
//! Gateway's Service, so the kernel balances them without a proxy.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_httproute::Target;
use skep_netmodel::BackendState;
use skep_netmodel::slice::{AddressType, Slice};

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
        // The Service of a Gateway could feed its own slices.
        let slices = caches.slices_of.get(&target.service);
        let slices = slices
            .iter()
            .filter(|slice| Key::of(&slice.metadata).is_none());
        let slices = Vec::from_iter(slices.map(|slice| Slice::decode(slice)));

        for family in [AddressType::Ipv4, AddressType::Ipv6] {
            let usable = usable(&slices, &target, family);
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
fn usable(
    slices: &[Slice],
    target: &Target,
    family: AddressType,
) -> Vec<(SocketAddr, Option<String>)> {
    let mut ready = BTreeMap::new();
    let mut serving = BTreeMap::new();
    for slice in slices.iter().filter(|it| it.address_type() == Some(family)) {
        let Some(port) = slice.port(&target.port) else {
            continue;
        };
        for endpoint in slice.endpoints() {
            let (Some(ip), Some(state)) = (endpoint.ip(), endpoint.conditions.state()) else {
                continue;
            };
            let class = if state == BackendState::Active {
                &mut ready
            } else {
                &mut serving
            };
            let node = endpoint.node_name.as_deref().map(str::to_owned);
            class.insert(SocketAddr::new(ip, port), node);
        }
    }

    if ready.is_empty() { serving } else { ready }
        .into_iter()
        .take(BACKEND_ENDPOINTS_MAX)
        .collect()
}
