//! The backends of linked clusters, from the imported EndpointSlices.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube::runtime::watcher::Event;
use rand::seq::IndexedRandom as _;
use skep_netmodel::slice::Slice;
use skep_netmodel::{ObjectName, Protocol};

/// The ports at which a backend is probed. A Service may list one at which nothing listens.
const SAMPLED_PORTS_MAX: usize = 4;

/// A backend to probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    /// Whether it serves TCP at that port.
    pub(super) is_tcp: bool,
}

#[derive(Default)]
pub(super) struct Backends {
    /// The slices of each cluster. No cluster has none.
    clusters: BTreeMap<Arc<str>, BTreeMap<ObjectName, Imported>>,
    /// The cluster of each address, and the number of slices that have it.
    owners: HashMap<IpAddr, (Arc<str>, usize)>,
    /// The slices that a list in progress has not brought yet.
    unlisted: HashSet<ObjectName>,
}

struct Imported {
    addresses: Box<[IpAddr]>,
    ready: Box<[IpAddr]>,
    /// Its TCP ports, or without any, the others.
    ports: Box<[u16]>,
    is_tcp: bool,
}

impl Backends {
    /// Returns whether a cluster has got its first slice.
    pub(super) fn note(&mut self, event: &Event<Arc<Slice>>) -> bool {
        match event {
            Event::Init => {
                let names = self.clusters.values().flat_map(BTreeMap::keys);
                self.unlisted = names.cloned().collect();
            }
            Event::InitApply(slice) | Event::Apply(slice) => return self.set(slice),
            Event::Delete(slice) => self.remove(&slice.name()),
            Event::InitDone => {
                for name in std::mem::take(&mut self.unlisted) {
                    self.remove(&name);
                }
            }
        }
        false
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = &Arc<str>> {
        self.clusters.keys()
    }

    pub(super) fn cluster_at(&self, address: IpAddr) -> Option<&Arc<str>> {
        Some(&self.owners.get(&address)?.0)
    }

    /// The ports of `len` random backends of a cluster, which may repeat. Namespaces have equal
    /// chances, so that one with many dead backends does not speak for the cluster.
    pub(super) fn sample(&self, cluster: &str, len: usize) -> Vec<Target> {
        let slices = self.clusters.get(cluster).into_iter().flatten();
        let ready = Vec::from_iter(slices.filter(|(_, slice)| !slice.ready.is_empty()));
        let namespaces = Vec::from_iter(ready.chunk_by(|a, b| a.0.namespace == b.0.namespace));

        let random = &mut rand::rng();
        let chosen = Vec::from_iter(namespaces.sample(random, len));
        let mut targets = Vec::new();
        for slices in chosen.iter().cycle().take(len) {
            if let Some((_, slice)) = slices.choose(random)
                && let Some(ip) = slice.ready.choose(random)
            {
                let ports = slice.ports.sample(random, SAMPLED_PORTS_MAX);
                targets.extend(ports.map(|port| Target {
                    address: SocketAddr::new(*ip, *port),
                    is_tcp: slice.is_tcp,
                }));
            }
        }
        targets
    }

    fn set(&mut self, slice: &Slice) -> bool {
        let linked = slice.linked_cluster();
        let known = linked.and_then(|it| Some(Arc::clone(self.clusters.get_key_value(it)?.0)));
        if !self.clusters.is_empty() {
            self.remove(&slice.name());
        }
        let Some(cluster) = linked else { return false };
        let is_new = known.is_none();
        let cluster = known.unwrap_or_else(|| cluster.into());

        let is_tcp = slice.ports().any(|it| it.protocol == Protocol::Tcp);
        let ports = slice
            .ports()
            .filter(|it| (it.protocol == Protocol::Tcp) == is_tcp);
        let imported = Imported {
            addresses: slice.endpoints().iter().filter_map(|it| it.ip()).collect(),
            ready: slice.ready().filter_map(|it| it.ip()).collect(),
            ports: ports.map(|it| it.number).collect(),
            is_tcp,
        };

        for address in &imported.addresses {
            let owner = self.owners.entry(*address);
            owner.or_insert_with(|| (Arc::clone(&cluster), 0)).1 += 1;
        }
        let slices = self.clusters.entry(cluster).or_default();
        slices.insert(slice.name(), imported);
        is_new
    }

    fn remove(&mut self, name: &ObjectName) {
        self.unlisted.remove(name);
        let Some(imported) = self.clusters.values_mut().find_map(|it| it.remove(name)) else {
            return;
        };
        self.clusters.retain(|_, slices| !slices.is_empty());

        for address in imported.addresses {
            if let Some((cluster, slices @ 2..)) = self.owners.remove(&address) {
                self.owners.insert(address, (cluster, slices - 1));
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};
    use skep_netmodel::slice::{IMPORTER, MANAGED_BY, REMOTE, SOURCE_CLUSTER};

    use super::*;

    pub(in crate::linked) fn slice(
        namespace: &str,
        name: &str,
        cluster: &str,
        addresses: &[String],
    ) -> Arc<Slice> {
        let labels = json!({SOURCE_CLUSTER: cluster, REMOTE: "true", MANAGED_BY: IMPORTER});
        let slice = json!({
            "metadata": {"namespace": namespace, "name": name, "labels": labels},
            "addressType": "IPv4",
            "ports": [{"port": 53, "protocol": "UDP"}, {"port": 80}, {"port": 81}],
            "endpoints": Value::from_iter(addresses.iter().map(|it| json!({"addresses": [it]}))),
        });
        Arc::new(skep_codec::from_value(slice).unwrap())
    }

    #[test]
    fn a_small_namespace_is_always_sampled_and_a_new_list_removes_the_rest() {
        let mut backends = Backends::default();
        for number in 0..100 {
            let large = slice(
                "large",
                &number.to_string(),
                "old",
                &["10.1.0.1".to_owned()],
            );
            assert_eq!(backends.note(&Event::Apply(large)), number == 0);
        }
        let small = slice("small", "one", "old", &["10.1.0.2".to_owned()]);
        backends.note(&Event::Apply(Arc::clone(&small)));
        let sample = backends.sample("old", 2).into_iter();
        let mut sample = Vec::from_iter(sample.map(|it| it.address.to_string()));
        sample.sort();
        assert_eq!(
            sample,
            ["10.1.0.1:80", "10.1.0.1:81", "10.1.0.2:80", "10.1.0.2:81"]
        );

        for event in [Event::Init, Event::InitApply(small), Event::InitDone] {
            backends.note(&event);
        }
        let owners = [1, 2].map(|host| backends.cluster_at([10, 1, 0, host].into()).is_some());
        assert_eq!(owners, [false, true]);
    }
}
