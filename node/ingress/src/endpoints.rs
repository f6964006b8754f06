//! The endpoints of backends, from EndpointSlices.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_informer::{Index, Informer};
use skep_netstream::v1::Kind;
use skep_netstream::{Item, Mark, Replica};
use skep_proxy::Ports;

/// The EndpointSlices of all Services, by `namespace/name`.
pub(crate) struct Endpoints {
    informer: Informer<EndpointSlice>,
    slices: Index<EndpointSlice>,
    changed: Arc<Mutex<BTreeSet<String>>>,
}

impl Endpoints {
    pub(crate) fn new() -> Self {
        let (informer, changed) = (Informer::new(), Arc::<Mutex<BTreeSet<String>>>::default());
        let shared = Arc::clone(&changed);
        informer.on_change(move |change| {
            let services = change.each().flat_map(|slice| service(slice));
            shared.lock().unwrap_or_else(PoisonError::into_inner).extend(services);
        });
        Self { slices: informer.index("service", service), informer, changed }
    }

    /// Applies the updates of the network stream, and yields the end of each.
    pub(crate) fn follow(&self, replica: &Replica) -> impl Stream<Item = Mark> + use<> {
        let start = (replica.reader(&[Kind::Slice]).items(), self.informer.clone());
        futures::stream::unfold(start, |(mut items, slices)| async {
            Some((apply_update(&mut items, &slices).await?, (items, slices)))
        })
        .fuse()
    }

    /// The Services whose slices have changed since the last call.
    pub(crate) fn take_changed(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn ports(&self, service: &str) -> Ports {
        let slices = self.slices.get(service);
        let ports = slices.iter().flat_map(|slice| slice.ports.iter().flatten());
        let names: BTreeSet<&str> = ports.map(|port| port.name.as_deref().unwrap_or_default()).collect();
        names.into_iter().map(|name| (name.to_owned(), usable(&slices, name))).collect()
    }
}

async fn apply_update(items: &mut BoxStream<'static, Item>, slices: &Informer<EndpointSlice>) -> Option<Mark> {
    let mut unlisted = HashSet::new();
    loop {
        match items.next().await? {
            Item::End(mark) => return Some(mark),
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
        let found = |slices, port| format!("{:?}", usable(slices, port));
        assert_eq!(found(&slices[..], "http"), "[10.0.0.1:80]");
        assert_eq!(found(&slices[1..], "http"), "[10.0.0.2:80]");
        assert_eq!([found(&slices[2..], "http"), found(&slices[..], "")], ["[]", "[]"]);
    }
}
