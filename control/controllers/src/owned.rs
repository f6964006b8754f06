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
use crate::owner::{adopt_patch, controller_of, controller_reference, release_patch};

/// A resource whose objects are controlled by others, e.g. pods.
pub(crate) struct Owned<K> {
    pub(crate) objects: Objects<K>,
    /// Indexed by controller UID. Orphans are indexed by namespace, and by each label.
    by_controller: Index<K>,
}

impl<K: Writable> Owned<K> {
    pub(crate) fn new(informers: &Informers) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        let objects = Objects::namespaced(informers);
        let by_controller = objects.informer().index("controller", |object: &K| match controller_of(object.meta()) {
            Some(owner) => vec![owner.uid.clone()],
            None => {
                let labels = object.meta().labels.iter().flatten();
                let by_label = labels.map(|label| orphans(namespace(object), Some(label)));
                by_label.chain([orphans(namespace(object), None)]).collect()
            }
        });
        Self { objects, by_controller }
    }

    /// The objects that the owner with this UID controls.
    pub(crate) fn of(&self, uid: &str) -> Vec<Arc<K>> {
        self.by_controller.get(uid)
    }

    /// The objects that `owner` controls, and those without a controller that its selector may
    /// match, sorted by name.
    pub(crate) fn candidates<O: Writable>(&self, owner: &O, selector: &LabelSelector) -> Vec<Arc<K>> {
        let labels = selector.match_labels.iter().flatten().map(Some);
        let keys = labels.chain([None]).map(|label| orphans(namespace(owner), label));
        let rarest = keys.min_by_key(|key| self.by_controller.len(key)).unwrap_or_default();
        let mut candidates = self.of(uid(owner));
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
        let (owners, queue) = (owners.clone(), queue.clone());
        self.objects.informer().on_change(move |change| {
            for object in change.each() {
                match controller_of(object.meta()) {
                    Some(owner) if owner.kind == O::kind(&()) => {
                        queue.add(ObjectKey::new(namespace(object.as_ref()), &owner.name), cause);
                    }
                    Some(_) => {}
                    None => {
                        let labels = object.meta().labels.as_ref();
                        let selects = |owner: &&Arc<O>| {
                            let selector = selector_of(owner);
                            !selector::is_empty(&selector) && selector::matches(&selector, labels)
                        };
                        for owner in owners.list(namespace(object.as_ref())).iter().filter(selects) {
                            queue.add(ObjectKey::of(owner.as_ref()), cause);
                        }
                    }
                }
            }
        });
    }

    /// Creates an object whose name contains a hash of its content. `is_same` tells whether an
    /// object that already has the name is the wanted one; if not, the error is
    /// [`Error::NameTaken`].
    pub(crate) async fn create_hashed(&self, object: &K, is_same: impl Fn(&K) -> bool + Send) -> Result<K, Error> {
        match self.objects.create(object).await {
            Err(error) if error.is_already_exists() => {
                let key = ObjectKey::of(object);
                // If it is not in the cache yet, an earlier process created it, and the watch will
                // deliver it.
                let is_known = self.objects.get(&key).is_none_or(|known| is_same(&known));
                Err(if is_known { error } else { Error::NameTaken { object: format!("{} {key}", K::kind(&())) } })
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
            self.objects.merge(object, &adopt_patch(object.meta(), &reference)).await?;
        }
        for object in release {
            self.objects.merge(object, &release_patch(object.meta(), uid(owner))).await?;
        }
        Ok(())
    }
}

/// The index key for a namespace's orphans: those with a label, or all. It contains a slash, so it
/// never equals a UID.
fn orphans(namespace: &str, label: Option<(&String, &String)>) -> String {
    match label {
        Some((label, value)) => format!("{namespace}/{label}={value}"),
        None => format!("{namespace}/"),
    }
}
