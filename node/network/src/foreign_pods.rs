//! The names of another CNI plugin's pods, for `skep net` (ADR 417).
//!
//! A service proxy does not watch all Pods. It knows those of its node, and the backends that
//! EndpointSlices name.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::{Config, Event};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use skep_bpf::{Datapath, Error};
use skep_netmodel::ObjectName;
use skep_netmodel::slice::Slice;
use skep_observe::{Difference, Inspector, Verify};
use tokio::sync::watch;

use crate::stale::PodNamespaces;

/// The pause after a search for the pods' network namespaces, which enters each of them.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses of running pods by `namespace/name`.
type LocalPods = BTreeMap<String, Vec<IpAddr>>;
/// The pods of a slice, by address.
type SlicePods = HashMap<IpAddr, Box<str>>;

/// The pods that a node beside another CNI plugin knows by name.
#[derive(Default)]
pub(crate) struct ForeignPods {
    local: watch::Sender<LocalPods>,
    backends: Mutex<Backends>,
    /// Notified when the kernel has the network namespaces of the local pods.
    pub(crate) written: watch::Sender<()>,
}

#[derive(Default)]
struct Backends {
    by_service: HashMap<ObjectName, HashMap<ObjectName, SlicePods>>,
    /// The Service of each slice, which a label can change.
    services: HashMap<ObjectName, ObjectName>,
    /// The slices that a list in progress has not brought yet.
    unlisted: HashSet<ObjectName>,
}

impl ForeignPods {
    /// Follows the pods of a node, and tells the datapath their network namespaces. Never returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        client: Client,
        node: String,
        datapath: Arc<Datapath>,
        namespaces: PodNamespaces,
    ) {
        tokio::join!(
            self.watch_pods(&client, &node),
            self.write_namespaces(&datapath, &namespaces)
        );
    }

    /// Learns the backends of a slice.
    pub(crate) fn note_slice(&self, event: &Event<Arc<Slice>>) {
        let mut backends = self.backends.lock();
        match event {
            Event::Init => backends.unlisted = backends.services.keys().cloned().collect(),
            Event::InitApply(slice) | Event::Apply(slice) => backends.set(slice),
            Event::Delete(slice) => backends.remove(&slice.name()),
            Event::InitDone => {
                for name in std::mem::take(&mut backends.unlisted) {
                    backends.remove(&name);
                }
            }
        }
    }

    async fn watch_pods(&self, client: &Client, node: &str) {
        let config = Config::default().fields(&format!("spec.nodeName={node}"));
        let mut events = skep_informer::watch::<Pod>(client, config);
        let mut pods = LocalPods::new();
        while let Some(event) = events.next().await {
            match &event {
                Event::Init => pods.clear(),
                Event::InitApply(pod) | Event::Apply(pod) => {
                    pods.insert(full_name(pod), own_addresses(pod));
                }
                Event::Delete(pod) => drop(pods.remove(&full_name(pod))),
                Event::InitDone => {}
            }

            // A list is published only when it is complete.
            if !matches!(event, Event::Init | Event::InitApply(_)) {
                pods.retain(|_, addresses| !addresses.is_empty());
                self.local
                    .send_if_modified(|it| std::mem::replace(it, pods.clone()) != pods);
            }
        }
    }

    async fn write_namespaces(&self, datapath: &Arc<Datapath>, namespaces: &PodNamespaces) {
        let mut local = self.local.subscribe();
        loop {
            let pods = local.borrow_and_update().clone();
            let datapath = Arc::clone(datapath);
            let namespaces = namespaces.clone();
            let write = move || write_cookies(&datapath, &namespaces, &pods);
            let written = tokio::task::spawn_blocking(write).await;

            if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to find the pods' network namespaces; flows may lack their names"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.written.send_replace(());
            tokio::time::sleep(SEARCH_PAUSE).await;
            let _sender_is_ours = local.changed().await;
        }
    }
}

impl Verify for ForeignPods {
    /// Its map only names the ends of flows.
    fn verify(&self, _: &Inspector) -> Result<Vec<Difference>, Error> {
        Ok(Vec::new())
    }

    fn repair(&self) -> Result<(), Error> {
        self.local.send_modify(|_| ());
        Ok(())
    }

    fn pod_at(&self, address: IpAddr) -> Option<String> {
        let local = self.local.borrow();
        let (name, _) = local.iter().find(|(_, all)| all.contains(&address))?;
        Some(name.clone())
    }

    fn backend_pod(&self, service: &str, address: IpAddr) -> Option<String> {
        let (namespace, name) = service.split(':').next()?.split_once('/')?;
        let backends = self.backends.lock();
        let slices = backends.by_service.get(&ObjectName::new(namespace, name))?;
        let pod = slices.values().find_map(|pods| pods.get(&address))?;
        Some(format!("{namespace}/{pod}"))
    }

    fn pod_addresses(&self, namespace: &str, name: &str) -> Vec<IpAddr> {
        let local = self.local.borrow();
        let found = local.get(&format!("{namespace}/{name}"));
        found.cloned().unwrap_or_default()
    }
}

impl Backends {
    fn set(&mut self, slice: &Slice) {
        let name = slice.name();
        self.remove(&name);
        let Some(service) = slice.service_name() else {
            return;
        };

        let endpoints = slice.endpoints().iter();
        let pods = endpoints.filter_map(|it| Some((it.ip()?, it.pod_name.clone()?)));
        let slices = self.by_service.entry(service.clone()).or_default();
        slices.insert(name.clone(), pods.collect());
        self.services.insert(name, service);
    }

    fn remove(&mut self, name: &ObjectName) {
        self.unlisted.remove(name);
        let Some(service) = self.services.remove(name) else {
            return;
        };
        if let Some(slices) = self.by_service.get_mut(&service) {
            slices.remove(name);
            if slices.is_empty() {
                self.by_service.remove(&service);
            }
        }
    }
}

/// Blocks. A pod with `NET_ADMIN` can add the address of another, which then belongs to neither.
fn write_cookies(datapath: &Datapath, namespaces: &PodNamespaces, pods: &LocalPods) -> Result<()> {
    let mut found = namespaces.by_address()?;
    let only_namespace = |address: &IpAddr| {
        let [path] = found.remove(address)?.try_into().ok()?;
        Some((*address, path))
    };
    let (addresses, paths): (Vec<_>, Vec<_>) =
        pods.values().flatten().filter_map(only_namespace).unzip();

    let cookies = addresses.into_iter().zip(skep_bpf::netns_cookies(&paths));
    let cookies = cookies.filter_map(|(address, cookie)| Some((address, cookie?)));
    Ok(datapath.set_foreign_namespaces(&cookies.collect())?)
}

fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

/// None for a pod in the host network, and for one that has ended, whose address may be reused.
fn own_addresses(pod: &Pod) -> Vec<IpAddr> {
    let is_in_host = pod.spec.as_ref().and_then(|it| it.host_network) == Some(true);
    let status = pod.status.as_ref().filter(|status| {
        !is_in_host && !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
    });
    let listed = status.and_then(|it| it.pod_ips.as_ref()).into_iter();
    listed
        .flatten()
        .filter_map(|it| it.ip.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(name: &str, service: &str, pod: &str) -> Arc<Slice> {
        let slice = json!({
            "metadata": {
                "namespace": "shop",
                "name": name,
                "labels": {"kubernetes.io/service-name": service},
            },
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.0.0.1"], "targetRef": {"kind": "Pod", "name": pod}}],
        });
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn a_slice_names_only_the_backends_of_its_service_while_it_exists() {
        let pods = ForeignPods::default();
        let names = || {
            let name = |service| pods.backend_pod(service, [10, 0, 0, 1].into());
            ["shop/web:http", "shop/db"].map(|it| name(it).unwrap_or_default())
        };

        pods.note_slice(&Event::Apply(slice("a", "web", "web-0")));
        assert_eq!(names(), ["shop/web-0", ""]);
        assert_eq!(pods.pod_at([10, 0, 0, 1].into()), None);

        pods.note_slice(&Event::Apply(slice("a", "db", "db-0")));
        assert_eq!(names(), ["", "shop/db-0"]);

        pods.note_slice(&Event::Init);
        pods.note_slice(&Event::InitApply(slice("b", "web", "web-1")));
        assert_eq!(names(), ["shop/web-1", "shop/db-0"]);
        pods.note_slice(&Event::InitDone);
        assert_eq!(names(), ["shop/web-1", ""]);

        pods.note_slice(&Event::Delete(slice("b", "web", "web-1")));
        assert!(pods.backends.lock().by_service.is_empty());
    }
}
