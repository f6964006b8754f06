//! The watchers of a resource, indexed so that a change visits only those that it may concern.
//! Every node watches its own Node and its own pods.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::Event;
use crate::object::Cached;

/// The field by which objects and watchers are indexed.
pub(crate) const NODE_NAME: &str = "spec.nodeName";

/// The size of the large objects that a watch is sent without catching up. Beyond this, the watch
/// is ended, and its client resumes.
#[doc(alias = "limit")]
pub(super) const WATCHER_QUEUE_BYTES_MAX: usize = 64 << 20;

/// Smaller objects are bounded by the length of the queue.
const LARGE_OBJECT_BYTES_MIN: usize = 16 << 10;

/// Events that a watch has yet to send. Beyond this, the watch is ended, and its client resumes.
#[doc(alias = "limit")]
const WATCHER_QUEUE_LEN_MAX: usize = 1_024;

/// The objects of a resource that a list or a watch has to look at.
#[derive(Clone, Debug, Default)]
pub(crate) struct Candidates {
    /// `namespace/`, a whole key, or empty.
    pub prefix: String,
    /// The value of [`NODE_NAME`], if one is selected.
    pub node: Option<String>,
}

impl From<&str> for Candidates {
    fn from(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            node: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Watchers {
    /// By whole key, by `namespace/`, and under the empty string those of all objects.
    by_prefix: HashMap<String, Vec<Watcher>>,
    by_node: HashMap<String, Vec<Watcher>>,
    /// Additions until ended watchers are removed, which keeps the cost of each constant.
    until_sweep: usize,
    /// Watchers that were removed because their queues were full.
    pub(super) slow: u64,
}

struct Watcher {
    queue: mpsc::Sender<Arc<Event>>,
    /// The size of the large objects since the queue was last found empty.
    large_bytes: usize,
}

impl Watchers {
    /// Adds a watcher. It gets at least the events of `candidates`.
    pub(super) fn add(&mut self, candidates: &Candidates) -> mpsc::Receiver<Arc<Event>> {
        if self.until_sweep == 0 {
            for index in [&mut self.by_prefix, &mut self.by_node] {
                index.retain(|_, watchers| {
                    watchers.retain(|watcher| !watcher.queue.is_closed());
                    !watchers.is_empty()
                });
            }
            self.until_sweep = self.all().count() / 4 + 1;
        }
        self.until_sweep -= 1;
        let watchers = match &candidates.node {
            // The index of nodes ignores namespaces, whose events must not fill each other's
            // queues.
            Some(node) if candidates.prefix.is_empty() => self.by_node.entry(node.clone()),
            _ => self.by_prefix.entry(candidates.prefix.clone()),
        };
        let (queue, events) = mpsc::channel(WATCHER_QUEUE_LEN_MAX);
        watchers.or_default().push(Watcher {
            queue,
            large_bytes: 0,
        });
        events
    }

    /// The longest backlog of any watcher, in events.
    pub(super) fn lag(&self) -> usize {
        self.all()
            .map(|watcher| watcher.queue.max_capacity() - watcher.queue.capacity())
            .max()
            .unwrap_or(0)
    }

    pub(super) fn send(&mut self, event: &Arc<Event>) {
        let object = &*event.change.object;
        let before = event.change.before.as_deref();
        let mut send = |index: &mut HashMap<String, Vec<Watcher>>, name: &str| {
            let Some(watchers) = index.get_mut(name) else {
                return;
            };
            watchers.retain_mut(|watcher| watcher.send(event, &mut self.slow));
        };
        let namespace = object.key.find('/').map(|slash| &object.key[..=slash]);
        ["", &object.key]
            .into_iter()
            .chain(namespace)
            .for_each(|prefix| send(&mut self.by_prefix, prefix));
        let node = node_of(object);
        let former = before.and_then(node_of);
        node.into_iter()
            .chain(former.filter(|_| former != node))
            .for_each(|node| send(&mut self.by_node, node));
    }

    fn all(&self) -> impl Iterator<Item = &Watcher> {
        self.by_prefix
            .values()
            .chain(self.by_node.values())
            .flatten()
    }
}

pub(super) fn node_of(object: &Cached) -> Option<&str> {
    object.field(NODE_NAME)
}

impl Watcher {
    /// Returns whether the watcher stays. Removing it closes its stream, and the client resumes at
    /// the last revision that it has.
    fn send(&mut self, event: &Arc<Event>, slow: &mut u64) -> bool {
        let bytes = event.change.object.bytes().len();
        if bytes >= LARGE_OBJECT_BYTES_MIN {
            let is_empty = self.queue.capacity() == self.queue.max_capacity();
            self.large_bytes = if is_empty {
                bytes
            } else {
                self.large_bytes + bytes
            };
            if self.large_bytes > WATCHER_QUEUE_BYTES_MAX {
                *slow += 1;
                return false;
            }
        }
        let sent = self.queue.try_send(Arc::clone(event));
        *slow += u64::from(matches!(sent, Err(mpsc::error::TrySendError::Full(_))));
        sent.is_ok()
    }
}
