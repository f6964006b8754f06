//! The endpoints of backends, from EndpointSlices.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_httproute::Target;
use skep_informer::{Index, Informer};
use skep_netstream::Item;

/// The maximum number of endpoints tried per request.
const TRIES_MAX: usize = 3;

/// Cached endpoints and their round-robin position, by Service and port name.
type Known = HashMap<String, HashMap<String, (Vec<SocketAddr>, usize)>>;

pub(crate) struct Endpoints {
    slices: Index<EndpointSlice>,
    known: Arc<Mutex<Known>>,
}

impl Endpoints {
    pub(crate) fn new(informer: &Informer<EndpointSlice>) -> Self {
        let known = Arc::<Mutex<Known>>::default();
        let outdated = Arc::clone(&known);
        informer.on_change(move |change| {
            for service in change.each().flat_map(|slice| service(slice)) {
                outdated.lock().unwrap_or_else(PoisonError::into_inner).remove(&service);
            }
        });
        Self { slices: informer.index("service", service), known }
    }

    /// The next endpoint in round-robin order, followed by fallbacks.
    pub(crate) fn next(&self, target: &Target) -> Vec<SocketAddr> {
        // Held while the slices are read, so that no change comes between the read and the entry.
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let port = known.entry(target.service.clone()).or_default().entry(target.port.clone());
        let (all, turn) = port.or_insert_with(|| (usable(&self.slices.get(&target.service), &target.port), 0));
        *turn = turn.wrapping_add(1);
        (0..all.len().min(TRIES_MAX)).map(|offset| all[turn.wrapping_add(offset) % all.len()]).collect()
    }
}

/// Applies the next update of the network stream to the cache. New requests use it at once.
pub(crate) async fn apply_update(items: &mut BoxStream<'static, Item>, slices: &Informer<EndpointSlice>) {
    let mut unlisted = HashSet::new();
    while let Some(item) = items.next().await {
        match item {
            Item::End(mark) => return mark.done(),
            Item::Slice(Event::Init) => unlisted = slices.names().into_iter().collect(),
            Item::Slice(Event::Apply(slice) | Event::InitApply(slice)) => {
                // After a restore of the store, the cache would keep its newer version.
                if unlisted.remove(&(slice.namespace().unwrap_or_default(), slice.name_any())) {
                    slices.forget(&slice);
                }
                slices.record(Arc::unwrap_or_clone(slice));
            }
            Item::Slice(Event::Delete(slice)) => slices.forget(&slice),
            Item::Slice(Event::InitDone) => {
                unlisted
                    .drain()
                    .filter_map(|(namespace, name)| slices.get(&namespace, &name))
                    .for_each(|it| slices.forget(&it));
            }
            _ => {}
        }
    }
}

fn service(slice: &EndpointSlice) -> Vec<String> {
    let name = slice.labels().get("kubernetes.io/service-name");
    Vec::from_iter(name.map(|name| format!("{}/{name}", slice.namespace().unwrap_or_default())))
}

/// The ready endpoints, or else the terminating ones that still serve. For a dual-stack Service
/// only IPv4 is used, since the IPv6 endpoints are the same pods.
fn usable(slices: &[Arc<EndpointSlice>], port: &str) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for slice in slices {
        let named = slice.ports.iter().flatten().find(|one| one.name.as_deref().unwrap_or_default() == port);
        let Some(number) = named.and_then(|one| u16::try_from(one.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|text| text.parse::<IpAddr>().ok()) else { continue };
            let EndpointConditions { ready, serving, .. } = endpoint.conditions.clone().unwrap_or_default();
            let is_ready = ready != Some(false);
            if slice.address_type != "FQDN" && (is_ready || serving == Some(true)) {
                all.push(((!is_ready, ip.is_ipv6()), SocketAddr::new(ip, number)));
            }
        }
    }
    all.sort_unstable();
    all.dedup();
    let best = all.first().map(|(class, _)| *class);
    all.into_iter().filter(|(class, _)| Some(*class) == best).map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn terminating_endpoints_serve_only_if_none_is_ready() {
        let slice = |ip: &str, ready: bool, serving: bool| -> Arc<EndpointSlice> {
            let endpoints = json!([{"addresses": [ip], "conditions": {"ready": ready, "serving": serving}}]);
            let ports = json!([{"name": "other", "port": 1}, {"name": "http", "port": 80}]);
            from_value(json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports})).unwrap()
        };
        let slices = [slice("10.0.0.1", true, true), slice("10.0.0.2", false, true), slice("10.0.0.3", false, false)];
        let found = |slices, port| format!("{:?}", usable(slices, port));
        assert_eq!(found(&slices[..], "http"), "[10.0.0.1:80]");
        assert_eq!(found(&slices[1..], "http"), "[10.0.0.2:80]");
        assert_eq!([found(&slices[2..], "http"), found(&slices[..], "")], ["[]", "[]"]);
    }
}
