//! Watches that have caught up are idle: they wait in an index by key. One task follows the store
//! and wakes watches whose keys change. A watch that is behind reads the store's history itself, at
//! its client's pace, until it has caught up.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use async_stream::try_stream;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use skep_store::{Event, Replica, Revision, StoreError, WatchBatch};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

/// A server's dispatcher, which exists while any client has a watch stream.
#[derive(Clone, Default)]
pub(in crate::server) struct SharedDispatcher(Arc<Mutex<Weak<Dispatcher>>>);

impl SharedDispatcher {
    pub(super) fn get(&self, store: &Arc<dyn Replica>) -> Arc<Dispatcher> {
        let mut shared = self.0.lock();
        let dispatcher = shared
            .upgrade()
            .unwrap_or_else(|| Arc::new(Dispatcher::start(store)));
        *shared = Arc::downgrade(&dispatcher);
        dispatcher
    }
}

pub(super) struct Dispatcher {
    store: Arc<dyn Replica>,
    idle: Arc<Mutex<Idle>>,
    progress: watch::Receiver<()>,
    next_id: AtomicU64,
    _task: AbortOnDropHandle<()>,
}

/// A watch and its keys.
#[derive(Clone)]
pub(super) struct Interest {
    id: u64,
    /// The start and the end.
    keys: (Bytes, Option<Bytes>),
}

/// The idle watches.
#[derive(Default)]
struct Idle {
    /// No idle watch has missed a change up to this revision.
    reached: Revision,
    /// Single-key watches.
    single: HashMap<Bytes, Sleepers>,
    /// Range watches, by start and end.
    ranges: BTreeMap<(Bytes, Option<Bytes>), Sleepers>,
}

/// Watches of the same keys, by their IDs, each with the first revision that it wants.
type Sleepers = BTreeMap<u64, (Revision, oneshot::Sender<Wake>)>;

enum Wake {
    /// This revision changes the watch's keys.
    Changed(Arc<WatchBatch>),
    /// The dispatcher has lost the store's changes after this revision.
    Lost(Revision),
}

impl Dispatcher {
    fn start(store: &Arc<dyn Replica>) -> Dispatcher {
        let idle = Arc::new(Mutex::new(Idle {
            reached: store.revision(),
            ..Idle::default()
        }));
        let (progressed, progress) = watch::channel(());
        let task = tokio::spawn(follow(Arc::clone(store), Arc::clone(&idle), progressed));
        let store = Arc::clone(store);
        let next_id = AtomicU64::new(0);
        Dispatcher {
            store,
            idle,
            progress,
            next_id,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// A new watch of the keys from `start` up to `end`.
    pub(super) fn interest(&self, start: &Bytes, end: Option<&Bytes>) -> Interest {
        let keys = (
            Bytes::copy_from_slice(start),
            end.map(|end| Bytes::copy_from_slice(end)),
        );
        Interest {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            keys,
        }
    }

    /// Like [`skep_store::Storage::watch`], but silent while it is idle.
    pub(super) fn watch(
        &self,
        interest: Interest,
        from: Revision,
    ) -> impl Stream<Item = Result<WatchBatch, StoreError>> + use<> {
        let store = Arc::clone(&self.store);
        let watcher = Watcher {
            idle: Arc::clone(&self.idle),
            interest,
        };
        try_stream! {
            let (start, end) = &watcher.interest.keys;
            let mut next = from;
            let mut history = None;
            loop {
                let batch = match watcher.rest(next) {
                    Some(wake) => {
                        history = None;
                        match wake.await.map_err(|_| StoreError::Stopped)? {
                            Wake::Changed(batch) => {
                                let events = batch.events.iter().filter(|event| is_within(key(event), start, end.as_ref()));
                                WatchBatch { revision: batch.revision, events: events.cloned().collect() }
                            }
                            Wake::Lost(reached) => WatchBatch { revision: reached.max(next - 1), events: Vec::new() },
                        }
                    }
                    None => {
                        let history = history.get_or_insert_with(|| store.watch(start.clone(), end.clone(), next));
                        history.next().await.ok_or(StoreError::Stopped)??
                    }
                };
                next = batch.revision + 1;
                yield batch;
            }
        }
    }

    /// The revision up to which a watch has missed nothing, if it is idle.
    pub(super) fn idle_until(&self, interest: &Interest) -> Option<Revision> {
        let mut idle = self.idle.lock();
        idle.sleepers(interest)?
            .contains_key(&interest.id)
            .then_some(idle.reached)
    }

    /// Changes when the idle watches advance.
    pub(super) fn progress(&self) -> watch::Receiver<()> {
        self.progress.clone()
    }
}

/// A watch that leaves the index when it is dropped.
struct Watcher {
    idle: Arc<Mutex<Idle>>,
    interest: Interest,
}

impl Watcher {
    /// Makes the watch idle, unless the dispatcher has passed the next revision that it wants.
    fn rest(&self, next: Revision) -> Option<oneshot::Receiver<Wake>> {
        let mut idle = self.idle.lock();
        if next <= idle.reached {
            return None;
        }
        let (wake, woken) = oneshot::channel();
        let sleepers = match &self.interest.keys {
            (key, None) => idle.single.entry(key.clone()).or_default(),
            range => idle.ranges.entry(range.clone()).or_default(),
        };
        sleepers.insert(self.interest.id, (next, wake));
        Some(woken)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut idle = self.idle.lock();
        let Some(sleepers) = idle.sleepers(&self.interest) else {
            return;
        };
        sleepers.remove(&self.interest.id);
        if sleepers.is_empty() {
            match &self.interest.keys {
                (key, None) => idle.single.remove(key),
                range => idle.ranges.remove(range),
            };
        }
    }
}

impl Idle {
    fn sleepers(&mut self, interest: &Interest) -> Option<&mut Sleepers> {
        match &interest.keys {
            (key, None) => self.single.get_mut(key),
            range => self.ranges.get_mut(range),
        }
    }

    /// Takes the watches whose keys change in a revision.
    fn pass(&mut self, batch: &WatchBatch) -> Vec<oneshot::Sender<Wake>> {
        self.reached = batch.revision;
        let mut woken = Vec::new();
        let mut wake = |sleepers: &mut Sleepers| {
            let due = sleepers.extract_if(.., |_, (next, _)| *next <= batch.revision);
            woken.extend(due.map(|(_, (_, wake))| wake));
        };
        for event in &batch.events {
            self.single
                .get_mut(key(event))
                .into_iter()
                .for_each(&mut wake);
            // Distinct ranges are few, typically one per kind of object.
            let ranges = self
                .ranges
                .iter_mut()
                .take_while(|((start, _), _)| start <= key(event));
            ranges
                .filter(|((start, end), _)| is_within(key(event), start, end.as_ref()))
                .for_each(|(_, all)| wake(all));
        }
        woken
    }

    /// Makes all watches read the store themselves, up to a revision.
    fn skip_to(&mut self, revision: Revision) {
        for sleepers in self.single.values_mut().chain(self.ranges.values_mut()) {
            for (_, wake) in std::mem::take(sleepers).into_values() {
                // The watch may have ended.
                let _ = wake.send(Wake::Lost(self.reached));
            }
        }
        self.reached = revision;
    }
}

/// Follows all changes of the store, and wakes watches.
async fn follow(store: Arc<dyn Replica>, idle: Arc<Mutex<Idle>>, progressed: watch::Sender<()>) {
    loop {
        let from = idle.lock().reached + 1;
        let mut batches = store.watch(Bytes::new(), Some(Bytes::from_static(b"\0")), from);
        let error = loop {
            let batch = match batches.next().await {
                Some(Ok(batch)) => Arc::new(batch),
                end => break end.and_then(Result::err),
            };
            let woken = idle.lock().pass(&batch);
            for wake in woken {
                // The watch may have ended.
                let _ = wake.send(Wake::Changed(Arc::clone(&batch)));
            }
            progressed.send_replace(());
        };
        // Each watch gets the error from the store, if it concerns that watch.
        let Some(StoreError::Compacted { compact_revision }) = error else {
            return idle.lock().skip_to(Revision::MAX);
        };
        idle.lock().skip_to(compact_revision);
    }
}

fn key(event: &Event) -> &Bytes {
    match event {
        Event::Put { kv, .. } => &kv.key,
        Event::Delete { key, .. } => key,
    }
}

/// `end` as in [`skep_store::Range`].
fn is_within(key: &Bytes, start: &Bytes, end: Option<&Bytes>) -> bool {
    end.map_or(key == start, |end| {
        key >= start && (key < end || end.as_ref() == b"\0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_wakes_only_its_watches() {
        let idle = Arc::new(Mutex::new(Idle {
            reached: 4,
            ..Idle::default()
        }));
        let cases = [
            ("b", None, 5),
            ("b", None, 6),
            ("c", None, 5),
            ("a", Some("b"), 5),
            ("a", Some("\0"), 5),
        ];
        let watcher = |id, start: &'static str, end: Option<&'static str>| Watcher {
            idle: Arc::clone(&idle),
            interest: Interest {
                id,
                keys: (start.into(), end.map(Into::into)),
            },
        };
        let watchers: Vec<_> = (0..)
            .zip(cases)
            .map(|(id, (start, end, _))| watcher(id, start, end))
            .collect();
        assert!(watchers[0].rest(4).is_none(), "it is behind");
        let mut wakes: Vec<_> = watchers
            .iter()
            .zip(cases)
            .map(|(one, (.., next))| one.rest(next).unwrap())
            .collect();

        let events = vec![Event::Delete {
            key: "b".into(),
            revision: 5,
            prev: None,
        }];
        drop(idle.lock().pass(&WatchBatch {
            revision: 5,
            events,
        }));
        let is_taken = |wake: &mut oneshot::Receiver<_>| {
            matches!(wake.try_recv(), Err(oneshot::error::TryRecvError::Closed))
        };
        assert_eq!(
            wakes.iter_mut().map(is_taken).collect::<Vec<_>>(),
            [true, false, false, false, true]
        );

        idle.lock().skip_to(9);
        assert!(matches!(wakes[2].try_recv(), Ok(Wake::Lost(5))));
        drop(watchers);
        let idle = idle.lock();
        assert!(idle.single.is_empty() && idle.ranges.is_empty());
    }
}
