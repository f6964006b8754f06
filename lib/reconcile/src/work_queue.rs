//! The handle for adding keys to a work queue.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use skep_fair::FairPool;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::options::Options;
use crate::reconciler::Key;
use crate::state::State;

/// The selectors that a controller matches against a changed object in the shared watch. More are
/// matched in the background, where namespaces take turns.
#[doc(alias = "limit")]
const INLINE_SELECTORS_MAX: usize = 4;

/// The work queue of one controller. Clones share it. Adding a key never blocks and never fails.
pub struct WorkQueue<K> {
    shared: Arc<Shared<K>>,
}

struct Shared<K> {
    name: &'static str,
    state: Mutex<State<K>>,
    changed: Notify,
    searches: FairPool,
}

impl<K> Clone for WorkQueue<K> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<K: Key> WorkQueue<K> {
    /// An empty queue. `name` is the controller's name in spans and metrics, e.g. `deployment`.
    /// Pass the same options to [`crate::run`].
    pub fn new(name: &'static str, options: &Options) -> Self {
        let state = Mutex::new(State::new(options.queue_len_max, options.workers));
        Self {
            shared: Arc::new(Shared {
                name,
                state,
                changed: Notify::new(),
                searches: FairPool::new(skep_shares::SELECTOR_SEARCHES),
            }),
        }
    }

    /// Adds a key. `cause` says why, e.g. `Pod`; it is only logged.
    pub fn add(&self, key: K, cause: &'static str) {
        self.change(|state| state.add(key, cause, Instant::now()));
    }

    /// Adds the keys that `search` finds by matching `selectors` selectors against an object's
    /// labels. It may read only the namespace and the labels. Too many searches cause a resync.
    pub fn add_selecting(
        &self,
        object: &ObjectMeta,
        selectors: usize,
        cause: &'static str,
        search: impl FnOnce(&ObjectMeta) -> Vec<K> + Send + 'static,
    ) {
        if selectors <= INLINE_SELECTORS_MAX {
            return search(object)
                .into_iter()
                .for_each(|key| self.add(key, cause));
        }
        let namespace = object.namespace.clone();
        let labels = object.labels.clone();
        let queue = self.clone();
        let object = ObjectMeta {
            namespace,
            labels,
            ..ObjectMeta::default()
        };
        tokio::spawn(async move {
            let namespace = object.namespace.clone().unwrap_or_default();
            let resync = || queue.change(|state| state.mark_stale(&namespace));
            let Ok(_permit) = queue.shared.searches.acquire(&namespace).await else {
                return resync();
            };
            match tokio::task::spawn_blocking(move || search(&object)).await {
                Ok(keys) => keys.into_iter().for_each(|key| queue.add(key, cause)),
                Err(_) => resync(),
            }
        });
    }

    /// Adds every existing key.
    pub fn resync(&self) {
        self.change(State::request_resync);
    }

    pub(crate) fn name(&self) -> &'static str {
        self.shared.name
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State<K>) -> T) -> T {
        let result = self.with(change);
        self.shared.changed.notify_one();
        result
    }

    /// Like [`WorkQueue::change`], but does not wake the dispatcher: the dispatcher itself calls
    /// this.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut State<K>) -> T) -> T {
        f(&mut self.shared.state.lock())
    }

    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_search_blocks_neither_the_watch_nor_other_namespaces() {
        let queue = WorkQueue::new("test", &Options::default());
        let (release, released) = std::sync::mpsc::channel();
        let [a, b] = ["a", "b"].map(|name| ObjectMeta {
            namespace: Some(name.to_owned()),
            ..ObjectMeta::default()
        });
        let blocked = move |_: &ObjectMeta| {
            Vec::from_iter(released.recv_timeout(std::time::Duration::from_secs(60)))
        };
        queue.add_selecting(&a, INLINE_SELECTORS_MAX + 1, "Pod", blocked);
        queue.add_selecting(&b, INLINE_SELECTORS_MAX + 1, "Pod", |_| vec!["b"]);
        let next = async || {
            queue.changed().await;
            queue.with(|state| state.next(Instant::now())).unwrap().0
        };
        assert_eq!(next().await, "b");
        release.send("a").unwrap();
        assert_eq!(next().await, "a");
    }
}
