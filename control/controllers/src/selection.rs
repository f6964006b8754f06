//! Indexes that find the pods of a Service and the Services of a pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::ObjectMeta;
use skep_informer::{Change, Index, Informers};
use skep_kubernetes::selector::matches_map;
use skep_reconcile::WorkQueue;

use crate::objects::{ObjectKey, Objects, name, namespace};
use crate::service::{endpoint_changed, managed_selector};

/// Pods, indexed by each of their labels.
#[derive(Clone)]
pub(crate) struct PodsByLabel {
    pub(crate) pods: Objects<Pod>,
    by_label: Index<Pod>,
}

impl PodsByLabel {
    pub(crate) fn new(informers: &Informers) -> Self {
        let pods: Objects<Pod> = Objects::namespaced(informers);
        let by_label = pods.informer().index("label", |pod| keys(&pod.metadata).collect());
        Self { pods, by_label }
    }

    /// The pods of a namespace that have all these labels, sorted by name.
    pub(crate) fn matching(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<Arc<Pod>> {
        let keys = labels.iter().map(|(label, value)| key(namespace, label, value));
        let Some(rarest) = keys.min_by_key(|key| self.by_label.len(key)) else { return self.pods.list(namespace) };
        let mut pods = self.by_label.get(&rarest);
        pods.retain(|pod| matches_map(labels, pod.metadata.labels.as_ref()));
        pods.sort_by(|a, b| name(a.as_ref()).cmp(name(b.as_ref())));
        pods
    }
}

/// Services and pods, indexed by labels.
#[derive(Clone)]
pub(crate) struct Selection {
    pub(crate) services: Objects<Service>,
    pods_by_label: PodsByLabel,
    /// Services by the first label of their selector.
    by_selector: Index<Service>,
}

impl Selection {
    pub(crate) fn new(informers: &Informers) -> Self {
        let services: Objects<Service> = Objects::namespaced(informers);
        let by_selector = services.informer().index("selector", |service| {
            let first = managed_selector(service).and_then(BTreeMap::first_key_value);
            first.map(|(label, value)| key(namespace(service), label, value)).into_iter().collect()
        });
        Self { services, pods_by_label: PodsByLabel::new(informers), by_selector }
    }

    /// Enqueues a Service when it changes, and the Services of a pod when the pod's endpoints
    /// change.
    pub(crate) fn enqueue_on_change(&self, queue: &WorkQueue<ObjectKey>) {
        self.services.enqueue_on_change(queue, "Service");
        let (index, queue) = (self.by_selector.clone(), queue.clone());
        self.pods_by_label.pods.informer().on_change(move |change| {
            if endpoint_changed(change.old.as_ref(), change.new.as_ref()) {
                for pod in label_sets(change) {
                    let (count, index) = (keys(pod).map(|key| index.len(&key)).sum(), index.clone());
                    queue.add_selecting(pod, count, "Pod", move |pod| services_of(&index, pod));
                }
            }
        });
    }

    /// The pods that a Service selects, sorted by name.
    pub(crate) fn pods_of(&self, service: &Service) -> Vec<Arc<Pod>> {
        let Some(selector) = managed_selector(service) else { return Vec::new() };
        self.pods_by_label.matching(namespace(service), selector)
    }
}

/// The pod before and after a change, or only once if its labels are the same.
pub(crate) fn label_sets(change: &Change<Pod>) -> Vec<&ObjectMeta> {
    let mut versions = Vec::from_iter(change.each().map(|pod| &pod.metadata));
    versions.dedup_by(|a, b| a.labels == b.labels);
    versions
}

fn services_of(by_selector: &Index<Service>, pod: &ObjectMeta) -> Vec<ObjectKey> {
    let candidates = keys(pod).flat_map(|key| by_selector.get(&key));
    let selects =
        |service: &Arc<Service>| managed_selector(service).is_some_and(|it| matches_map(it, pod.labels.as_ref()));
    candidates.filter(selects).map(|service| ObjectKey::of(service.as_ref())).collect()
}

fn keys(pod: &ObjectMeta) -> impl Iterator<Item = String> {
    pod.labels.iter().flatten().map(|(label, value)| key(pod.namespace.as_deref().unwrap_or_default(), label, value))
}

fn key(namespace: &str, label: &str, value: &str) -> String {
    format!("{namespace}/{label}={value}")
}
