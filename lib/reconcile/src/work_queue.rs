//! The handle for adding keys to a work queue.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::options::Options;
use crate::reconciler::Key;
use crate::state::State;

/// The work queue of one controller. Clones share it. Adding a key never blocks and never fails.
pub struct WorkQueue<K> {
    shared: Arc<Shared<K>>,
}

struct Shared<K> {
    name: &'static str,
    state: Mutex<State<K>>,
    changed: Notify,
}

impl<K> Clone for WorkQueue<K> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<K: Key> WorkQueue<K> {
    /// An empty queue. `name` is the controller's name in spans and metrics, e.g. `deployment`.
    /// Pass the same options to [`crate::run`].
    pub fn new(name: &'static str, options: &Options) -> Self {
        let state = Mutex::new(State::new(options.queue_len_max));
        Self { shared: Arc::new(Shared { name, state, changed: Notify::new() }) }
    }

    /// Adds a key. `cause` says why, e.g. `Pod`; it is only logged.
    pub fn add(&self, key: K, cause: &'static str) {
        self.change(|state| state.add(key, cause, Instant::now()));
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
        f(&mut self.shared.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }
}
