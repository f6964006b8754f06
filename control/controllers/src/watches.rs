//! Watches of resources that discovery finds at run time.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use futures::Stream;
use kube::api::DynamicObject;
use kube::core::ApiResource;
use kube::{Client, Resource};
use skep_informer::{ListWatch, Representation, WatchEvent, list_and_watch};
use skep_reconcile::CancellationToken;
use skep_supervisor::supervise;

/// Watches the metadata of all objects of a resource.
pub(crate) fn watch_metadata(
    client: Client,
    resource: &ApiResource,
) -> impl Stream<Item = WatchEvent> + Send + use<> {
    let path = DynamicObject::url_path(resource, None);
    list_and_watch(
        client,
        ListWatch {
            path,
            selector: "",
            representation: Representation::PartialObjectMetadata,
        },
    )
}

/// Running watches by key.
pub(crate) struct Watches<K> {
    running: HashMap<K, CancellationToken>,
    stop: CancellationToken,
}

impl<K: Clone + Eq + Hash> Watches<K> {
    /// Creates an empty set. All watches end when `stop` is cancelled.
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self {
            running: HashMap::new(),
            stop,
        }
    }

    /// Starts a watch for each key that has none, and stops the watches of all other keys. `start`
    /// returns the function that runs a key's watch, and runs it again if it fails.
    pub(crate) fn sync<S, F>(&mut self, keys: impl IntoIterator<Item = K>, start: impl Fn(&K) -> S)
    where
        S: FnMut() -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let keys: HashSet<K> = keys.into_iter().collect();
        self.running.retain(|key, watch| {
            let stays = keys.contains(key);
            if !stays {
                watch.cancel();
            }
            stays
        });
        for key in keys {
            if !self.running.contains_key(&key) {
                let stop = self.stop.child_token();
                let watch = start(&key);
                let stopped = stop.clone();
                let supervised =
                    async move { supervise("resource-monitor", &stopped, watch).await };
                tokio::spawn(stop.clone().run_until_cancelled_owned(supervised));
                self.running.insert(key, stop);
            }
        }
    }
}
