//! Access to one resource: reads use the shared cache, writes go to the API. The result of a write
//! is in the cache before the call returns.

use std::fmt;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{ClusterResourceScope, NamespaceResourceScope};
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde_json::Value;
use skep_informer::{Informer, Informers, Watchable, reference};
use skep_reconcile::WorkQueue;

use crate::error::Error;

/// Concurrent create requests of one reconcile. All controllers share one API server priority
/// level, which one object must not fill.
const CONCURRENT_CREATES_MAX: usize = 64;

/// Implements `Reconciler::keys` and `Reconciler::regarding` for a controller that has one key for
/// each of the [`Objects`] in a field.
macro_rules! with_keys_of {
    ($($field:ident).+) => {
        fn keys(&self) -> Vec<$crate::objects::ObjectKey> {
            self.$($field).+.keys()
        }

        fn regarding(&self, key: &Self::Key) -> Option<k8s_openapi::api::core::v1::ObjectReference> {
            self.$($field).+.regarding(key)
        }
    };
}

pub(crate) use with_keys_of;

/// A namespace and a name; the namespace is empty for cluster-scoped objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectKey {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ObjectKey {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of<K: Resource>(object: &K) -> Self {
        Self::new(namespace(object), name(object))
    }
}

impl skep_reconcile::Key for ObjectKey {
    fn namespace(&self) -> &str {
        &self.namespace
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

pub(crate) fn name<K: Resource>(object: &K) -> &str {
    object.meta().name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace<K: Resource>(object: &K) -> &str {
    object.meta().namespace.as_deref().unwrap_or_default()
}

pub(crate) fn uid<K: Resource>(object: &K) -> &str {
    object.meta().uid.as_deref().unwrap_or_default()
}

/// An object type that is read and written.
pub(crate) trait Writable: Watchable + Resource<DynamicType = ()> + Serialize {}

impl<K: Watchable + Resource<DynamicType = ()> + Serialize> Writable for K {}

/// Reads and writes of one resource.
pub(crate) struct Objects<K> {
    client: Client,
    informer: Informer<K>,
    api: fn(Client, &str) -> Api<K>,
}

impl<K> Clone for Objects<K> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            informer: self.informer.clone(),
            api: self.api,
        }
    }
}

impl<K: Writable> Objects<K> {
    pub(crate) fn namespaced(informers: &Informers) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        Self::selected(informers, "")
    }

    /// The objects that match a field selector. Do not write other objects with it.
    pub(crate) fn selected(informers: &Informers, selector: &'static str) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        Self {
            client: informers.client().clone(),
            informer: informers.selected(selector),
            api: Api::namespaced,
        }
    }

    pub(crate) fn cluster(informers: &Informers) -> Self
    where
        K: Resource<Scope = ClusterResourceScope>,
    {
        Self {
            client: informers.client().clone(),
            informer: informers.get(),
            api: |client, _| Api::all(client),
        }
    }

    pub(crate) fn informer(&self) -> &Informer<K> {
        &self.informer
    }

    /// Enqueues the key of an object when it changes or is deleted.
    pub(crate) fn enqueue_on_change(&self, queue: &WorkQueue<ObjectKey>, cause: &'static str) {
        let queue = queue.clone();
        self.informer.on_change(move |change| {
            if let Some(object) = change.latest() {
                queue.add(ObjectKey::of(object.as_ref()), cause);
            }
        });
    }

    /// Enqueues each object that is created or changed, if `is_wanted` accepts its new state.
    pub(crate) fn enqueue_if(
        &self,
        queue: &WorkQueue<ObjectKey>,
        cause: &'static str,
        is_wanted: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) {
        let queue = queue.clone();
        self.informer.on_change(move |change| {
            if let Some(object) = change.new.as_deref().filter(|object| is_wanted(object)) {
                queue.add(ObjectKey::of(object), cause);
            }
        });
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.informer.get(&key.namespace, &key.name)
    }

    /// The reference to an object, for Events.
    pub(crate) fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.get(key).map(|object| reference(object.as_ref()))
    }

    pub(crate) fn list(&self, namespace: &str) -> Vec<Arc<K>> {
        self.informer.list(namespace)
    }

    /// Returns a function for event handlers that enqueues the objects that select another one of
    /// their namespace. `selects` may read only its labels.
    pub(crate) fn enqueuer_of_selecting<
        F: Fn(&K, &ObjectMeta) -> bool + Copy + Send + Sync + 'static,
    >(
        &self,
        queue: &WorkQueue<ObjectKey>,
        cause: &'static str,
        selects: F,
    ) -> impl Fn(&ObjectMeta) + Send + Sync + use<K, F> {
        let queue = queue.clone();
        let index = self
            .informer
            .index("namespace", |it| vec![namespace(it).to_owned()]);
        move |changed| {
            let count = index.len(changed.namespace.as_deref().unwrap_or_default());
            let index = index.clone();
            queue.add_selecting(changed, count, cause, move |changed| {
                let all = index.get(changed.namespace.as_deref().unwrap_or_default());
                all.iter()
                    .filter(|it| selects(it, changed))
                    .map(|it| ObjectKey::of(it.as_ref()))
                    .collect()
            });
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        self.informer.all()
    }

    /// The keys of all objects.
    pub(crate) fn keys(&self) -> Vec<ObjectKey> {
        self.informer
            .names()
            .into_iter()
            .map(|(namespace, name)| ObjectKey { namespace, name })
            .collect()
    }

    /// Reads an object from the API server, for decisions that a stale cache must not affect.
    pub(crate) async fn read(&self, key: &ObjectKey) -> Result<Option<Arc<K>>, Error> {
        let read = self.api(&key.namespace).get_opt(&key.name).await;
        read.map(|object| object.map(Arc::new))
            .map_err(|source| Error::api("get", format!("{} {key}", K::kind(&())), source))
    }

    fn api(&self, namespace: &str) -> Api<K> {
        (self.api)(self.client.clone(), namespace)
    }

    pub(crate) async fn create(&self, object: &K) -> Result<K, Error> {
        let created = self
            .api(namespace(object))
            .create(&PostParams::default(), object)
            .await;
        self.record_answer("create", object, created)
    }

    /// Creates objects with a slow start: each success starts two more requests, and an error none.
    /// Few requests fail if, for example, a quota is exhausted. Calls `created` for each new
    /// object. A terminating namespace is not an error: the owner is deleted with it.
    pub(crate) async fn create_all(
        &self,
        objects: &[&K],
        created: impl Fn(&K) + Send,
    ) -> Result<(), Error> {
        let mut left = objects.iter().map(|object| self.create(object));
        let mut running: FuturesUnordered<_> = left.next().into_iter().collect();
        let mut outcome = Ok(());
        while let Some(result) = running.next().await {
            match result {
                Ok(object) => {
                    created(&object);
                    let room = if outcome.is_ok() {
                        CONCURRENT_CREATES_MAX - running.len()
                    } else {
                        0
                    };
                    running.extend(left.by_ref().take(room.min(2)));
                }
                Err(error) => outcome = Err(error),
            }
        }
        match outcome {
            Err(error) if error.is_namespace_terminating() => Ok(()),
            outcome => outcome,
        }
    }

    /// Updates the object except its status. Fails with a conflict if the object has changed.
    pub(crate) async fn replace(&self, object: &K) -> Result<K, Error> {
        let replaced = self
            .api(namespace(object))
            .replace(name(object), &PostParams::default(), object)
            .await;
        self.record_answer("update", object, replaced)
    }

    /// Writes the status that `change` sets, unless it is the same or the object is gone. Fails
    /// with a conflict if the object has changed since it was read.
    pub(crate) async fn update_status(
        &self,
        object: &K,
        change: impl FnOnce(&mut K) + Send,
    ) -> Result<(), Error>
    where
        K: PartialEq,
    {
        let mut changed = object.clone();
        change(&mut changed);
        if changed == *object || is_stored_alike(&changed, object) {
            return Ok(());
        }
        let api = self.api(namespace(object));
        let replaced = api
            .replace_status(name(object), &PostParams::default(), &changed)
            .await;
        unless_gone(self.record_answer("update status of", object, replaced)).map(|_| ())
    }

    /// Sends a JSON merge patch. With `resourceVersion` or `uid` in its metadata, it fails with a
    /// conflict if the object has changed or was replaced.
    pub(crate) async fn merge(&self, object: &K, patch: &Value) -> Result<K, Error> {
        let api = self.api(namespace(object));
        let patched = api
            .patch(name(object), &PatchParams::default(), &Patch::Merge(patch))
            .await;
        self.record_answer("patch", object, patched)
    }

    /// Sends a JSON merge patch of the status. Returns whether the object still exists.
    pub(crate) async fn merge_status(&self, object: &K, patch: &Value) -> Result<bool, Error> {
        self.patch_status(object, Patch::Merge(patch)).await
    }

    /// Like [`Objects::merge_status`], for any type of patch.
    pub(crate) async fn patch_status(
        &self,
        object: &K,
        patch: Patch<&Value>,
    ) -> Result<bool, Error> {
        let api = self.api(namespace(object));
        let patched = api
            .patch_status(name(object), &PatchParams::default(), &patch)
            .await;
        unless_gone(self.record_answer("patch status of", object, patched))
            .map(|patched| patched.is_some())
    }

    /// Deletes the object with this UID. Succeeds if the object is already gone.
    pub(crate) async fn delete(&self, object: &K, mut params: DeleteParams) -> Result<(), Error> {
        params.preconditions = Some(Preconditions {
            uid: object.meta().uid.clone(),
            resource_version: None,
        });
        match self.send_delete(object, &params).await {
            // Another object has the same name now.
            Err(error) if error.is_conflict() => {
                self.informer.forget(object);
                Ok(())
            }
            deleted => deleted,
        }
    }

    /// Like [`Objects::delete`], but fails with a conflict if the object has changed.
    pub(crate) async fn delete_unchanged(
        &self,
        object: &K,
        mut params: DeleteParams,
    ) -> Result<(), Error> {
        let uid = object.meta().uid.clone();
        let resource_version = object.meta().resource_version.clone();
        params.preconditions = Some(Preconditions {
            uid,
            resource_version,
        });
        self.send_delete(object, &params).await
    }

    async fn send_delete(&self, object: &K, params: &DeleteParams) -> Result<(), Error> {
        match self
            .api(namespace(object))
            .delete(name(object), params)
            .await
        {
            Ok(answer) => {
                // The API returns the object if it still exists, e.g. because of finalizers, and
                // otherwise a Status.
                match answer
                    .left()
                    .filter(|rest| rest.meta().deletion_timestamp.is_some())
                {
                    Some(rest) => self.informer.record(rest),
                    None => self.informer.forget(object),
                }
                Ok(())
            }
            Err(source) => {
                let error = api_error("delete", object, source);
                if error.is_not_found() {
                    self.informer.forget(object);
                    return Ok(());
                }
                Err(error)
            }
        }
    }

    fn record_answer(
        &self,
        verb: &'static str,
        object: &K,
        answer: kube::Result<K>,
    ) -> Result<K, Error> {
        match answer {
            Ok(written) => {
                self.informer.record(written.clone());
                Ok(written)
            }
            Err(source) => {
                let error = api_error(verb, object, source);
                if error.is_not_found() && verb != "create" {
                    self.informer.forget(object);
                }
                Err(error)
            }
        }
    }
}

/// `None` if the object is gone.
fn unless_gone<K>(written: Result<K, Error>) -> Result<Option<K>, Error> {
    match written {
        Err(error) if error.is_not_found() => Ok(None),
        written => written.map(Some),
    }
}

fn api_error<K: Writable>(verb: &'static str, object: &K, source: kube::Error) -> Error {
    let object = format!("{} {}", K::kind(&()), ObjectKey::of(object));
    Error::api(verb, object, source)
}

/// Whether two objects differ only in zeros that the API server drops, such as a count of 0.
fn is_stored_alike<K: Resource<DynamicType = ()> + Serialize>(a: &K, b: &K) -> bool {
    let stored = |object: &K| {
        let json = serde_json::to_vec(object).ok()?;
        skep_protobuf::marshal(&K::api_version(&()), &K::kind(&()), &json)
    };
    stored(a).is_some_and(|a| Some(a) == stored(b))
}
