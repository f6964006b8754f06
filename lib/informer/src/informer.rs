//! One resource: its watch, its cache, its handlers.

use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use skep_supervisor::catch;
use tokio::sync::watch;
use tracing::error;

use crate::cache::{Cache, Change, EntryChange};
use crate::index::Index;
use crate::list_watch::WatchEvent;

/// An object type that can be watched.
pub trait Watchable: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static {}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static> Watchable for K {}

type Handler<K> = Arc<dyn Fn(&Change<K>) + Send + Sync>;

/// The cache of one resource. Clones share it.
pub struct Informer<K> {
    shared: Arc<Shared<K>>,
}

struct Shared<K> {
    cache: RwLock<Cache<K>>,
    /// `None` once the informer is stopped.
    handlers: Mutex<Option<Arc<Vec<Handler<K>>>>>,
    synced: watch::Sender<bool>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<K: Watchable> Default for Informer<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Watchable> Informer<K> {
    /// An empty cache without a watch.
    pub fn new() -> Self {
        let handlers = Mutex::new(Some(Arc::default()));
        let (synced, _) = watch::channel(false);
        Self {
            shared: Arc::new(Shared {
                cache: RwLock::new(Cache::default()),
                handlers,
                synced,
            }),
        }
    }

    /// The object with this name. The namespace is empty for cluster-scoped objects.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.read(|cache| cache.get(namespace, name))
    }

    /// All objects of a namespace, sorted by name.
    pub fn list(&self, namespace: &str) -> Vec<Arc<K>> {
        self.read(|cache| cache.list(namespace))
    }

    /// All objects, in no order.
    pub fn all(&self) -> Vec<Arc<K>> {
        self.read(Cache::all)
    }

    /// The namespace and name of each object.
    pub fn names(&self) -> Vec<(String, String)> {
        self.read(Cache::names)
    }

    /// An index by the keys that `index_func` returns. The function must be pure. A second call
    /// with the same name returns the same index.
    pub fn index(&self, name: &'static str, index_func: fn(&K) -> Vec<String>) -> Index<K> {
        let number = self.write(|cache| cache.index(name, index_func));
        Index {
            informer: self.clone(),
            number,
        }
    }

    /// Calls `handler` for each change from now on. It must not block. For objects that are already
    /// there, use [`Informer::synced`] and [`Informer::all`].
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static)
    where
        Handler<K>: 'static,
    {
        if let Some(handlers) = &mut *self.shared.handlers.lock() {
            Arc::make_mut(handlers).push(Arc::new(handler));
        }
    }

    /// Waits until the first list is complete.
    pub async fn synced(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self
            .shared
            .synced
            .subscribe()
            .wait_for(|synced| *synced)
            .await;
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }

    /// Stores the response to a write of this process before the watch delivers it.
    pub fn record(&self, mut written: K) {
        written.meta_mut().managed_fields = None;
        let change = self.write(|cache| cache.record(written));
        self.notify(change);
    }

    /// Removes an object that the API reported as not found.
    pub fn forget(&self, gone: &K) {
        let change = self.write(|cache| cache.remove(gone.meta()));
        self.notify(change);
    }

    /// Updates the cache from a watch until the watch ends.
    pub async fn run(&self, watch: impl Stream<Item = WatchEvent> + Send) {
        let mut watch = pin!(watch);
        while let Some(event) = watch.next().await {
            match event {
                WatchEvent::Init => self.write(Cache::begin_list),
                WatchEvent::Apply(object) => {
                    self.notify(self.write(|cache| cache.on_apply(object)));
                }
                WatchEvent::Delete(object) => {
                    self.notify(self.write(|cache| cache.delete(&object)));
                }
                WatchEvent::InitDone(version) => {
                    let changes = self.write(|cache| cache.end_list(version));
                    self.shared.synced.send_replace(true);
                    self.notify(changes);
                }
            }
        }
    }

    /// Drops the handlers. They may own this informer, and would keep its cache allocated.
    pub(crate) fn stop(&self) {
        let handlers = self.shared.handlers.lock().take();
        drop(handlers);
    }

    /// Calls the handlers for each change. Only one change is decoded at a time.
    fn notify(&self, changes: impl IntoIterator<Item = EntryChange<K>>) {
        let handlers = self.shared.handlers.lock().clone().unwrap_or_default();
        for change in changes
            .into_iter()
            .flat_map(|change| self.read(|cache| cache.decode_change(&change)).split())
        {
            for handler in handlers.iter() {
                if let (Err(error), Some(object)) = (catch(|| handler(&change)), change.latest()) {
                    let ObjectMeta {
                        namespace, name, ..
                    } = object.meta();
                    error!(
                        namespace,
                        name,
                        %error,
                        "event handler failed; change skipped for this handler"
                    );
                }
            }
        }
    }

    pub(crate) fn read<T>(&self, f: impl FnOnce(&Cache<K>) -> T) -> T {
        f(&self.shared.cache.read())
    }

    fn write<T>(&self, f: impl FnOnce(&mut Cache<K>) -> T) -> T {
        f(&mut self.shared.cache.write())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::ResourceExt as _;

    use super::*;
    use crate::list_watch::tests::raw;

    fn record(informer: &Informer<ConfigMap>, version: u64) -> std::sync::Weak<ConfigMap> {
        let name = Some("a".into());
        let resource_version = Some(version.to_string());
        let metadata = ObjectMeta {
            name,
            resource_version,
            ..Default::default()
        };
        let object = raw(&ConfigMap {
            metadata,
            ..ConfigMap::default()
        });
        informer.notify(informer.write(|cache| cache.on_apply(object)));
        Arc::downgrade(&informer.get("", "a").unwrap())
    }

    #[test]
    fn replaced_and_deleted_objects_are_freed() {
        let informer = Informer::new();
        let first = record(&informer, 1);
        let second = record(&informer, 2);
        assert_eq!((first.strong_count(), second.strong_count()), (0, 1));
        informer.forget(&second.upgrade().unwrap());
        assert_eq!(second.strong_count(), 0);
    }

    #[test]
    fn a_stopped_informer_is_freed_although_its_handlers_own_it() {
        let informer = Informer::new();
        let object = record(&informer, 1);
        let add_handler =
            |owned: Informer<ConfigMap>| informer.on_change(move |_| drop(owned.all()));
        add_handler(informer.clone());
        informer.stop();
        add_handler(informer.clone());
        drop(informer);
        assert_eq!(object.strong_count(), 0);
    }

    #[test]
    fn a_panic_over_one_object_spares_other_handlers_and_objects() {
        fn checked_name(object: &ConfigMap) -> String {
            assert_ne!(object.name_any(), "planted");
            object.name_any()
        }
        let informer = Informer::<ConfigMap>::new();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let index = informer.index("name", |object| vec![checked_name(object)]);
        informer.on_change(|change| drop(checked_name(change.latest().unwrap())));
        let names = Arc::clone(&seen);
        informer.on_change(move |change| names.lock().push(change.latest().unwrap().name_any()));
        for name in ["planted", "other"] {
            let metadata = ObjectMeta {
                name: Some(name.into()),
                resource_version: Some("1".into()),
                ..Default::default()
            };
            informer.record(ConfigMap {
                metadata,
                ..ConfigMap::default()
            });
        }
        assert_eq!(*seen.lock(), ["planted", "other"]);
        assert_eq!(index.keys(), ["other"]);
        assert_eq!(informer.names().len(), 2);
    }

    #[test]
    fn an_object_with_a_new_uid_is_a_deletion_and_a_creation() {
        let informer = Informer::<ConfigMap>::new();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let changes = Arc::clone(&seen);
        informer.on_change(move |change| {
            let [old, new] = [&change.old, &change.new]
                .map(|it| it.as_ref().and_then(|it| it.uid()).unwrap_or_default());
            changes.lock().push(format!("{old}>{new}"));
        });
        for (version, uid) in [(1, "a"), (2, "a"), (3, "b")] {
            let name = Some("x".into());
            let uid = Some(uid.into());
            let resource_version = Some(version.to_string());
            let metadata = ObjectMeta {
                name,
                uid,
                resource_version,
                ..Default::default()
            };
            informer.write(Cache::begin_list);
            informer.write(|cache| {
                cache.on_apply(raw(&ConfigMap {
                    metadata,
                    ..ConfigMap::default()
                }))
            });
            informer.notify(informer.write(|cache| cache.end_list(version)));
        }
        assert_eq!(*seen.lock(), [">a", "a>a", "a>", ">b"]);
    }
}
