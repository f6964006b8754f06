//! Objects that have a controller, and orphans that could be adopted.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Resource;
use kube::core::NamespaceResourceScope;
use skep_informer::{Index, Informers};
use skep_kubernetes::selector;
use skep_reconcile::WorkQueue;

use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name, namespace, uid};
use crate::owner::{adopt_patch, controller_of, controller_reference, owner_key, release_patch};

/// A resource whose objects are controlled by others, e.g. pods.
pub(crate) struct Owned<K> {
    pub(crate) objects: Objects<K>,
    /// Indexed by [`owner_key`]. Orphans are indexed by namespace, and by each label.
    by_controller: Index<K>,
}

impl<K: Writable> Owned<K> {
    pub(crate) fn new(informers: &Informers) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        let objects = Objects::namespaced(informers);
        let by_controller =
            objects.informer().index("controller", |object: &K| {
                match controller_of(object.meta()) {
                    Some(owner) => vec![owner_key(namespace(object), &owner.uid)],
                    None => {
                        let labels = object.meta().labels.iter().flatten();
                        let by_label = labels.map(|label| orphans(namespace(object), Some(label)));
                        by_label.chain([orphans(namespace(object), None)]).collect()
                    }
                }
            });
        Self {
            objects,
            by_controller,
        }
    }

    /// The objects that the owner with this UID controls.
    pub(crate) fn of(&self, namespace: &str, uid: &str) -> Vec<Arc<K>> {
        self.by_controller.get(&owner_key(namespace, uid))
    }

    /// The objects that `owner` controls, and those without a controller that its selector may
    /// match, sorted by name.
    pub(crate) fn candidates<O: Writable>(
        &self,
        owner: &O,
        selector: &LabelSelector,
    ) -> Vec<Arc<K>> {
        let labels = selector.match_labels.iter().flatten().map(Some);
        let keys = labels
            .chain([None])
            .map(|label| orphans(namespace(owner), label));
        let rarest = keys
            .min_by_key(|key| self.by_controller.len(key))
            .unwrap_or_default();
        let mut candidates = self.of(namespace(owner), uid(owner));
        candidates.extend(self.by_controller.get(&rarest));
        candidates.sort_by(|a, b| name(a.as_ref()).cmp(name(b.as_ref())));
        candidates
    }

    /// Enqueues the controller of an object when the object changes. If it has no controller, all
    /// owners that select it are enqueued.
    pub(crate) fn enqueue_controllers<O: Writable>(
        &self,
        owners: &Objects<O>,
        selector_of: fn(&O) -> Cow<'_, LabelSelector>,
        queue: &WorkQueue<ObjectKey>,
        cause: &'static str,
    ) {
        let enqueue_selecting = owners.enqueuer_of_selecting(queue, cause, move |owner, orphan| {
            let selector = selector_of(owner);
            !selector::is_empty(&selector) && selector::matches(&selector, orphan.labels.as_ref())
        });
        let queue = queue.clone();
        self.objects.informer().on_change(move |change| {
            for object in change.each() {
                match controller_of(object.meta()) {
                    Some(owner) if owner.kind == O::kind(&()) => {
                        queue.add(
                            ObjectKey::new(namespace(object.as_ref()), &owner.name),
                            cause,
                        );
                    }
                    Some(_) => {}
                    None => enqueue_selecting(object.meta()),
                }
            }
        });
    }

    /// Creates an object whose name contains a hash of its content. `is_same` tells whether an
    /// object that already has the name is the wanted one; if not, the error is
    /// [`Error::NameTaken`].
    pub(crate) async fn create_hashed(
        &self,
        object: &K,
        is_same: impl Fn(&K) -> bool + Send,
    ) -> Result<K, Error> {
        match self.objects.create(object).await {
            Err(error) if error.is_already_exists() => {
                let key = ObjectKey::of(object);
                // If it is not in the cache yet, an earlier process created it, and the watch will
                // deliver it.
                let is_known = self.objects.get(&key).is_none_or(|known| is_same(&known));
                Err(if is_known {
                    error
                } else {
                    Error::NameTaken {
                        object: format!("{} {key}", K::kind(&())),
                    }
                })
            }
            result => result,
        }
    }

    /// Adopts and releases objects, by changing their owner references.
    pub(crate) async fn adopt_and_release<O: Writable>(
        &self,
        owner: &O,
        adopt: &[Arc<K>],
        release: &[Arc<K>],
    ) -> Result<(), Error> {
        let reference = controller_reference(owner);
        for object in adopt {
            self.objects
                .merge(object, &adopt_patch(object.meta(), &reference))
                .await?;
        }
        for object in release {
            self.objects
                .merge(object, &release_patch(object.meta(), uid(owner)))
                .await?;
        }
        Ok(())
    }
}

/// The index key for a namespace's orphans: those with a label, or all. A slash follows the
/// namespace, so it never equals an [`owner_key`].
fn orphans(namespace: &str, label: Option<(&String, &String)>) -> String {
    match label {
        Some((label, value)) => format!("{namespace}/{label}={value}"),
        None => format!("{namespace}/"),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[tokio::test]
    async fn an_owner_reference_counts_only_in_its_namespace() {
        let silent =
            |_| std::future::pending::<std::io::Result<http::Response<kube::client::Body>>>();
        let informers = Informers::new(
            kube::Client::new(tower::service_fn(silent), "a"),
            Default::default(),
        );
        let owned = Owned::<Pod>::new(&informers);
        let set: ReplicaSet =
            from_value(json!({"metadata": {"namespace": "a", "uid": "u"}})).unwrap();
        for name in ["a", "b"] {
            let meta = json!({"namespace": name, "name": name, "uid": name, "resourceVersion": "1",
                "ownerReferences": [controller_reference(&set)]});
            owned
                .objects
                .informer()
                .record(from_value(json!({"metadata": meta})).unwrap());
        }
        let found = owned.candidates(&set, &LabelSelector::default());
        assert_eq!(
            found
                .iter()
                .map(|pod| name(pod.as_ref()))
                .collect::<Vec<_>>(),
            ["a"]
        );
    }
}
