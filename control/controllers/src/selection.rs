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

/// The leading labels of a selector by which its Service is indexed.
const INDEXED_LABELS_MAX: usize = 6;
/// Steps of a search in the index, beyond one for each label of the pod. After them, all Services
/// under the remaining prefixes are candidates.
const SEARCH_STEPS_MAX: usize = 256;

/// Pods, indexed by each of their labels.
#[derive(Clone)]
pub(crate) struct PodsByLabel {
    pub(crate) pods: Objects<Pod>,
    by_label: Index<Pod>,
}

impl PodsByLabel {
    pub(crate) fn new(informers: &Informers) -> Self {
        let pods: Objects<Pod> = Objects::namespaced(informers);
        let by_label = pods
            .informer()
            .index("label", |pod| keys(&pod.metadata).collect());
        Self { pods, by_label }
    }

    /// The pods of a namespace that have all these labels, sorted by name.
    pub(crate) fn matching(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<Arc<Pod>> {
        let keys = labels
            .iter()
            .map(|(label, value)| key(namespace, label, value));
        let Some(rarest) = keys.min_by_key(|key| self.by_label.len(key)) else {
            return self.pods.list(namespace);
        };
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
    /// Services by their [`selector_keys`].
    by_selector: Index<Service>,
}

impl Selection {
    pub(crate) fn new(informers: &Informers) -> Self {
        let services: Objects<Service> = Objects::namespaced(informers);
        let by_selector = services.informer().index("selector", |service| {
            managed_selector(service)
                .map(|selector| selector_keys(namespace(service), selector))
                .unwrap_or_default()
        });
        Self {
            services,
            pods_by_label: PodsByLabel::new(informers),
            by_selector,
        }
    }

    /// Enqueues a Service when it changes, and the Services of a pod when the pod's endpoints
    /// change.
    pub(crate) fn enqueue_on_change(&self, queue: &WorkQueue<ObjectKey>) {
        self.services.enqueue_on_change(queue, "Service");
        let index = self.by_selector.clone();
        let queue = queue.clone();
        self.pods_by_label.pods.informer().on_change(move |change| {
            if endpoint_changed(change.old.as_ref(), change.new.as_ref()) {
                for pod in label_sets(change) {
                    let keys = candidate_keys(pod, |key| index.len(key));
                    let count = keys.iter().map(|key| index.len(key)).sum();
                    let index = index.clone();
                    queue.add_selecting(pod, count, "Pod", move |pod| {
                        services_of(&index, &keys, pod)
                    });
                }
            }
        });
    }

    /// The pods that a Service selects, sorted by name.
    pub(crate) fn pods_of(&self, service: &Service) -> Vec<Arc<Pod>> {
        let Some(selector) = managed_selector(service) else {
            return Vec::new();
        };
        self.pods_by_label.matching(namespace(service), selector)
    }
}

/// The pod before and after a change, or only once if its labels are the same.
pub(crate) fn label_sets(change: &Change<Pod>) -> Vec<&ObjectMeta> {
    let mut versions = Vec::from_iter(change.each().map(|pod| &pod.metadata));
    versions.dedup_by(|a, b| a.labels == b.labels);
    versions
}

/// A selector's path in a trie: `ns/a=1,` and `ns/a=1,b=2`. Only prefixes end with a comma.
fn selector_keys(namespace: &str, selector: &BTreeMap<String, String>) -> Vec<String> {
    let mut keys = Vec::new();
    let mut prefix = format!("{namespace}/");
    for (label, value) in selector.iter().take(INDEXED_LABELS_MAX) {
        prefix = format!("{prefix}{label}={value},");
        keys.push(prefix.clone());
    }
    if let Some(last) = keys.last_mut() {
        last.pop();
    }
    keys
}

/// The keys of all Services that may select a pod. `len` counts the Services under a key.
fn candidate_keys(pod: &ObjectMeta, len: impl Fn(&str) -> usize) -> Vec<String> {
    let labels = Vec::from_iter(pod.labels.iter().flatten());
    let mut pending: Vec<(String, usize)> = keys(pod).zip(1..).collect();
    let mut found = Vec::new();
    let mut steps_left = SEARCH_STEPS_MAX;
    while let Some((key, next)) = pending.pop() {
        let prefix = format!("{key},");
        let rest = &labels[next..];
        if len(&prefix) > 1 && rest.len() <= steps_left {
            steps_left -= rest.len();
            pending.extend(
                rest.iter()
                    .map(|(label, value)| format!("{prefix}{label}={value}"))
                    .zip(next + 1..),
            );
        } else {
            found.push(prefix);
        }
        found.push(key);
    }
    found.retain(|key| len(key) > 0);
    found
}

fn services_of(by_selector: &Index<Service>, keys: &[String], pod: &ObjectMeta) -> Vec<ObjectKey> {
    let candidates = keys.iter().flat_map(|key| by_selector.get(key));
    let selects = |service: &Arc<Service>| {
        managed_selector(service).is_some_and(|it| matches_map(it, pod.labels.as_ref()))
    };
    candidates
        .filter(selects)
        .map(|service| ObjectKey::of(service.as_ref()))
        .collect()
}

fn keys(pod: &ObjectMeta) -> impl Iterator<Item = String> {
    pod.labels
        .iter()
        .flatten()
        .map(|(label, value)| key(pod.namespace.as_deref().unwrap_or_default(), label, value))
}

fn key(namespace: &str, label: &str, value: &str) -> String {
    format!("{namespace}/{label}={value}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The positions of the selectors that are candidates for a pod.
    fn candidates(
        selectors: &[BTreeMap<String, String>],
        labels: BTreeMap<String, String>,
    ) -> Vec<usize> {
        let mut index = BTreeMap::<String, Vec<usize>>::new();
        for (position, selector) in selectors.iter().enumerate() {
            for key in selector_keys("ns", selector) {
                index.entry(key).or_default().push(position);
            }
        }
        let pod = ObjectMeta {
            namespace: Some("ns".into()),
            labels: Some(labels),
            ..ObjectMeta::default()
        };
        let keys = candidate_keys(&pod, |key| index.get(key).map_or(0, Vec::len));
        let mut found = Vec::from_iter(keys.iter().flat_map(|key| &index[key]).copied());
        found.sort_unstable();
        found
    }

    #[test]
    fn a_shared_label_does_not_make_a_service_a_candidate() {
        let labels = |n: usize| {
            BTreeMap::from([
                ("a".to_owned(), "shared".to_owned()),
                ("b".to_owned(), n.to_string()),
            ])
        };
        assert_eq!(
            candidates(&Vec::from_iter((0..1_000).map(labels)), labels(7)),
            [7]
        );
    }

    #[test]
    fn every_match_is_found_once_beyond_the_bounds_of_the_search() {
        let labels = |bits: usize| {
            let set = (0..10_usize).filter(|bit| bits & (1_usize << *bit) != 0);
            BTreeMap::from_iter(set.map(|bit| (bit.to_string(), String::new())))
        };
        let selectors = Vec::from_iter((1..1_024).map(labels));
        assert_eq!(
            candidates(&selectors, labels(1_023)),
            Vec::from_iter(0..selectors.len())
        );
    }
}
