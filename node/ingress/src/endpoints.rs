//! The endpoints of backends, from EndpointSlices.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_informer::{Index, Informer};
use skep_proxy::Ports;

/// The EndpointSlices of all Services, by `namespace/name`.
pub(crate) struct Endpoints {
    informer: Informer<EndpointSlice>,
    slices: Index<EndpointSlice>,
    changed: Arc<Mutex<BTreeSet<String>>>,
    /// The slices that a running list has not had yet.
    unlisted: HashSet<(String, String)>,
}

impl Endpoints {
    pub(crate) fn new() -> Self {
        let (informer, changed) = (Informer::new(), Arc::<Mutex<BTreeSet<String>>>::default());
        let shared = Arc::clone(&changed);
        informer.on_change(move |change| {
            let services = change.each().flat_map(|slice| service(slice));
            shared.lock().unwrap_or_else(PoisonError::into_inner).extend(services);
        });
        Self { slices: informer.index("service", service), informer, changed, unlisted: HashSet::new() }
    }

    pub(crate) fn observe(&mut self, event: Event<Arc<EndpointSlice>>) {
        let Self { informer: slices, unlisted, .. } = self;
        match event {
            Event::Init => *unlisted = slices.names().into_iter().collect(),
            Event::Apply(slice) | Event::InitApply(slice) => {
                // After a restore of the store, the cache would keep its newer version.
                if unlisted.remove(&(slice.namespace().unwrap_or_default(), slice.name_any())) {
                    slices.forget(&slice);
                }
                slices.record(Arc::unwrap_or_clone(slice));
            }
            Event::Delete(slice) => slices.forget(&slice),
            Event::InitDone => {
                let gone = std::mem::take(unlisted).into_iter();
                gone.filter_map(|(namespace, name)| slices.get(&namespace, &name)).for_each(|it| slices.forget(&it));
            }
        }
    }

    /// The Services whose slices have changed since the last call.
    pub(crate) fn take_changed(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn ports(&self, service: &str) -> Ports {
        ports(&self.slices.get(service))
    }
}

fn ports(slices: &[Arc<EndpointSlice>]) -> Ports {
    let mut by_name = BTreeMap::<&str, Vec<_>>::new();
    for slice in slices {
        for port in slice.ports.iter().flatten() {
            let Some(Ok(number)) = port.port.map(u16::try_from) else { continue };
            by_name.entry(port.name.as_deref().unwrap_or_default()).or_default().push((&**slice, number));
        }
    }
    by_name.into_iter().map(|(name, slices)| (name.to_owned(), usable(&slices))).collect()
}

fn service(slice: &EndpointSlice) -> Vec<String> {
    let name = slice.labels().get("kubernetes.io/service-name");
    Vec::from_iter(name.map(|name| format!("{}/{name}", slice.namespace().unwrap_or_default())))
}

/// The ready endpoints, or else the terminating ones that still serve. For a dual-stack Service
/// only IPv4 is used, since the IPv6 endpoints are the same pods.
fn usable(slices: &[(&EndpointSlice, u16)]) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for &(slice, number) in slices {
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
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn terminating_endpoints_serve_only_if_none_is_ready() {
        let slice = |ip: &str, ready: bool, serving: bool| -> Arc<EndpointSlice> {
            let endpoints = json!([{"addresses": [ip], "conditions": {"ready": ready, "serving": serving}}]);
            let ports = json!([{"name": "other", "port": 1}, {"name": "http", "port": 80}]);
            from_value(json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports})).unwrap()
        };
        let slices = [slice("10.0.0.1", true, true), slice("10.0.0.2", false, true), slice("10.0.0.3", false, false)];
        let found = |slices, port: &str| format!("{:?}", ports(slices).remove(port).unwrap_or_default());
        assert_eq!(found(&slices[..], "http"), "[10.0.0.1:80]");
        assert_eq!(found(&slices[1..], "http"), "[10.0.0.2:80]");
        assert_eq!([found(&slices[2..], "http"), found(&slices[..], "")], ["[]", "[]"]);
    }
}
