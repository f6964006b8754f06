//! The Services that select a pod, and the EndpointSlices that list it.

use std::collections::{BTreeSet, HashMap};

use skep_netmodel::ObjectName;
use skep_netmodel::slice::Slice;
use skep_netstream::hash;

use crate::interest::decrement;
use crate::record::Labels;

pub(crate) struct SliceRecord {
    pub(crate) service: String,
    /// The hashes of the UIDs of the pods that are ready and not terminating. Empty unless the
    /// EndpointSlice controller manages the slice, because nobody else follows pods.
    ready: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Services {
    selectors: HashMap<ObjectName, Labels>,
    /// Names of Services by the [`label_key`] of one selector label: the least used when added.
    by_label: HashMap<u64, BTreeSet<String>>,
    slices: HashMap<ObjectName, SliceRecord>,
    /// The number of slices of each Service.
    slice_counts: HashMap<ObjectName, usize>,
    /// The number of endpoints that have a pod as ready, by pod and [`service_key`]. A slice
    /// can name any UID, so it counts only in its own namespace.
    ready_in: HashMap<(u64, u64), usize>,
}

impl SliceRecord {
    pub(crate) fn of(slice: &Slice) -> Self {
        let ready = slice
            .ready()
            .filter(|it| slice.is_managed && !it.conditions.terminating);
        Self {
            service: slice.service.clone().unwrap_or_default(),
            ready: ready
                .filter_map(|it| it.pod_uid.as_deref().map(hash))
                .collect(),
        }
    }
}

impl Services {
    /// An empty selector removes the Service.
    pub(crate) fn set_selector(&mut self, name: &ObjectName, selector: Labels) {
        for (label, value) in self.selectors.remove(name).unwrap_or_default() {
            let key = label_key(&name.namespace, &label, &value);
            if self
                .by_label
                .get_mut(&key)
                .is_some_and(|names| names.remove(&name.name) && names.is_empty())
            {
                self.by_label.remove(&key);
            }
        }
        let keys = selector
            .iter()
            .map(|(label, value)| label_key(&name.namespace, label, value));
        let rarest = keys.min_by_key(|key| self.by_label.get(key).map_or(0, BTreeSet::len));
        if let Some(key) = rarest {
            self.by_label
                .entry(key)
                .or_default()
                .insert(name.name.clone());
            self.selectors.insert(name.clone(), selector);
        }
    }

    /// The [`service_key`] of a slice's Service, if `new` gives the slice its first ready endpoint.
    pub(crate) fn newly_ready(&self, name: &ObjectName, new: &SliceRecord) -> Option<u64> {
        let is_first =
            !new.ready.is_empty() && self.slices.get(name).is_none_or(|old| old.ready.is_empty());
        is_first.then(|| service_key(&name.namespace, &new.service))
    }

    /// Returns the Service that the slice belongs to, or belonged to.
    pub(crate) fn set_slice(
        &mut self,
        name: &ObjectName,
        new: Option<SliceRecord>,
    ) -> Option<ObjectName> {
        let service = |slice: &SliceRecord| ObjectName::new(&name.namespace, &slice.service);
        let old = self.slices.remove(name);
        if let Some(old) = &old {
            let own = service_key(&name.namespace, &old.service);
            for pod in &old.ready {
                decrement(&mut self.ready_in, &(*pod, own));
            }
            let count = self
                .slice_counts
                .remove(&service(old))
                .filter(|count| *count > 1);
            self.slice_counts
                .extend(count.map(|count| (service(old), count - 1)));
        }
        let Some(new) = new else {
            return old.as_ref().map(service);
        };
        let own = service_key(&name.namespace, &new.service);
        let owner = service(&new);
        new.ready
            .iter()
            .for_each(|pod| *self.ready_in.entry((*pod, own)).or_default() += 1);
        *self.slice_counts.entry(owner.clone()).or_default() += 1;
        self.slices.insert(name.clone(), new);
        Some(owner)
    }

    /// The names of the Services that select a pod.
    pub(crate) fn selecting<'a>(
        &'a self,
        namespace: &'a str,
        labels: &'a Labels,
    ) -> impl Iterator<Item = &'a String> {
        let keys = labels
            .iter()
            .map(|(key, value)| label_key(namespace, key, value));
        keys.filter_map(|key| self.by_label.get(&key))
            .flatten()
            .filter(move |name| {
                let selector = self.selectors.get(&ObjectName::new(namespace, *name));
                selector.is_some_and(|selector| {
                    selector
                        .iter()
                        .all(|(key, value)| labels.get(key) == Some(value))
                })
            })
    }

    pub(crate) fn has_selector(&self, namespace: &str, name: &str) -> bool {
        self.selectors
            .contains_key(&ObjectName::new(namespace, name))
    }

    /// Whether a slice of a Service has a pod as ready. `uid` is the hash of its UID.
    pub(crate) fn is_ready_in(&self, uid: u64, namespace: &str, service: &str) -> bool {
        self.ready_in
            .contains_key(&(uid, service_key(namespace, service)))
    }

    /// Whether a Service has a selector, but no EndpointSlice yet.
    pub(crate) fn lacks_slices(&self, name: &ObjectName) -> bool {
        self.selectors.contains_key(name) && !self.slice_counts.contains_key(name)
    }
}

fn label_key(namespace: &str, key: &str, value: &str) -> u64 {
    hash([namespace, key, value].join("\0"))
}

pub(crate) fn service_key(namespace: &str, name: &str) -> u64 {
    hash([namespace, name].join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_share_a_label_are_indexed_by_another() {
        let labels =
            |name: &str| Labels::from([("a".into(), "shared".into()), ("b".into(), name.into())]);
        let mut services = Services::default();
        let names = ["x", "y", "z"];
        for name in names {
            services.set_selector(&ObjectName::new("ns", name), labels(name));
        }
        assert_eq!(services.by_label.len(), names.len());
        for name in names {
            assert_eq!(
                Vec::from_iter(services.selecting("ns", &labels(name)).cloned()),
                [name]
            );
            services.set_selector(&ObjectName::new("ns", name), Labels::new());
        }
        assert!(services.by_label.is_empty());
    }

    #[test]
    fn only_the_first_ready_endpoint_of_a_slice_is_urgent() {
        let mut services = Services::default();
        let name = ObjectName::new("ns", "web-1");
        for (count, is_first) in [(1, true), (2, false), (0, false), (1, true)] {
            let slice = SliceRecord {
                service: "web".into(),
                ready: (0..count).collect(),
            };
            assert_eq!(
                services.newly_ready(&name, &slice),
                is_first.then(|| service_key("ns", "web"))
            );
            services.set_slice(&name, Some(slice));
        }
    }
}
