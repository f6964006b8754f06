//! The watch cache: all served objects as of one revision, and their recent changes.
//!
//! One task ([`reflector`]) follows the store. It applies each transaction under one lock, so a
//! reader sees all resources as of the same revision. Readers share the objects and only clone
//! pointers under the lock.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use skep_registry::{Claim, Registry};
use skep_store::Revision;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::object::watch_event::EventKind;
use crate::object::{self, Cached, Served};
use crate::response::status::ApiError;

pub(crate) mod address;
mod definitions;
mod event;
mod pending;
pub(crate) mod reflector;

pub(crate) use self::event::Event;
use self::pending::PendingWrites;

/// Changes kept for each resource. A watch that starts before the oldest one gets 410.
#[doc(alias = "limit")]
const RECENT_LEN_MAX: usize = 2_048;

/// How long a change is kept, like the store's history. Otherwise the memory of a busy resource
/// would grow for hours.
#[doc(alias = "limit")]
const RECENT_AGE_MAX: Duration = Duration::from_secs(300);

/// Changes that are kept whatever their age, as in kube-apiserver's watch cache.
const RECENT_LEN_MIN: usize = 100;

/// The size of the objects in the changes that are kept for each resource.
#[doc(alias = "limit")]
const RECENT_BYTES_MAX: usize = 128 << 20;

/// The size of the large objects that a watch is sent without catching up. Beyond this, the watch
/// is ended, and its client resumes.
#[doc(alias = "limit")]
const WATCHER_QUEUE_BYTES_MAX: usize = 64 << 20;

/// Smaller objects are bounded by the length of the queue.
const LARGE_OBJECT_BYTES_MIN: usize = 16 << 10;

/// Events that a watch has yet to send. Beyond this, the watch is ended, and its client resumes.
#[doc(alias = "limit")]
const WATCHER_QUEUE_LEN_MAX: usize = 1_024;

/// How long a read waits until the cache has the revision that it needs.
const CATCH_UP: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Change {
    pub kind: EventKind,
    /// The current object. For a deletion: the last state, with the revision of the deletion.
    pub object: Arc<Cached>,
    /// The previous object, if there was one.
    pub before: Option<Arc<Cached>>,
}

/// State that is derived from a resource's objects. Handlers run before readers see a change.
pub(crate) trait EventHandler: Send + Sync {
    /// The cache is being reloaded. A call of `changed` follows for every object.
    fn reset(&self);
    /// An object was written (`Some`) or deleted (`None`).
    fn changed(&self, key: &str, now: Option<&Cached>);
}

/// A resource's objects, recent changes and watchers.
#[derive(Default)]
struct ResourceCache {
    items: BTreeMap<Box<str>, Arc<Cached>>,
    recent: VecDeque<(Instant, Arc<Change>)>,
    recent_bytes: usize,
    /// `recent` has all changes after this revision.
    floor: Revision,
    watchers: Vec<Watcher>,
    /// Watchers that were removed because their queues were full.
    slow_watches: u64,
}

/// Stats of a resource, for metrics.
pub(crate) struct Statistics {
    pub served: Served,
    pub objects: usize,
    /// The longest backlog of any watch, in events.
    pub lag: usize,
    /// Watches that were ended because they were too slow.
    pub slow_watches: u64,
}

struct Watcher {
    /// `namespace/`, a whole key, or empty.
    prefix: String,
    queue: mpsc::Sender<Arc<Event>>,
    /// The size of the large objects since the queue was last found empty.
    large_bytes: usize,
}

struct State {
    revision: Revision,
    /// By slot.
    resources: HashMap<usize, ResourceCache>,
    /// Maps a claim's key to the key of the object that holds it. The claims of addresses are
    /// IPAddress objects instead.
    claims: HashMap<Bytes, Bytes>,
}

pub(crate) struct Cache {
    /// The served resources. The reflector replaces this after it has loaded the objects of new
    /// resources.
    registry: ArcSwap<Registry>,
    /// By slot.
    handlers: HashMap<usize, Arc<dyn EventHandler>>,
    /// The slot of IPAddress objects.
    addresses: Option<usize>,
    state: RwLock<State>,
    /// Stored objects that cannot be decrypted, by store key, with the provider that encrypted
    /// them.
    unreadable: ArcSwap<BTreeMap<String, String>>,
    /// Objects that writes in progress are about to store.
    pub pending: PendingWrites,
    revision: watch::Sender<Revision>,
}

pub(crate) struct Snapshot {
    pub revision: Revision,
    /// Whether the resource is served. If not, an empty list means nothing.
    pub served: bool,
    pub items: Vec<Arc<Cached>>,
}

/// A watch that has started.
pub(crate) struct Subscription {
    /// The cache's revision at the start.
    pub revision: Revision,
    /// The existing objects, if requested.
    pub items: Vec<Arc<Cached>>,
    /// Events between the requested revision and [`Subscription::revision`].
    pub missed: Vec<Arc<Event>>,
    /// Events after it. Closed when the watcher was too slow or the cache was reloaded.
    pub events: mpsc::Receiver<Arc<Event>>,
}

/// The oldest revision at which a watch can start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooOld(pub Revision);

/// The cache's revision, which is older than the requested one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Behind(pub Revision);

pub(crate) const CLAIMS_PREFIX: &str = "/registry/claims/";

pub(crate) fn claim_key(claim: &Claim) -> Bytes {
    let other = || format!("{CLAIMS_PREFIX}{}/{}", claim.pool, claim.value);
    address::of_claim(claim).map_or_else(other, address::key).into()
}

impl Cache {
    pub(crate) fn new(registry: Arc<Registry>, handlers: Vec<(Served, Arc<dyn EventHandler>)>) -> Self {
        Self {
            addresses: address::served(&registry).map(|served| served.index()),
            handlers: handlers.into_iter().map(|(served, handler)| (served.index(), handler)).collect(),
            state: RwLock::new(State { revision: 0, resources: HashMap::new(), claims: HashMap::new() }),
            unreadable: ArcSwap::default(),
            pending: PendingWrites::default(),
            revision: watch::Sender::new(0),
            registry: ArcSwap::new(registry),
        }
    }

    /// The served resources. Takes no lock.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.registry.load_full()
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        // A panic while writing leaves at most one event partly applied. Continuing is better than
        // refusing all requests.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The revision of the last applied transaction.
    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Notifies of new revisions. All changes up to a revision are in the watchers' queues by then.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Waits until the cache has a revision.
    pub(crate) async fn wait_for(&self, revision: Revision) -> Result<(), Behind> {
        let mut applied = self.revision.subscribe();
        let reached = applied.wait_for(|now| *now >= revision);
        match tokio::time::timeout(CATCH_UP, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Behind(self.revision())),
        }
    }

    pub(crate) fn get(&self, served: &Served, key: &str) -> Option<Arc<Cached>> {
        self.read().resources.get(&served.index())?.items.get(key).cloned()
    }

    /// Whether a resource is still served as it was when the handle was made.
    pub(crate) fn serves(&self, served: &Served) -> bool {
        self.read().resources.contains_key(&served.index())
    }

    /// Objects whose keys start with a prefix.
    pub(crate) fn list(&self, served: &Served, prefix: &str) -> Snapshot {
        let state = self.read();
        let items =
            state.resources.get(&served.index()).map(|kind| with_prefix(&kind.items, prefix).cloned().collect());
        Snapshot { revision: state.revision, served: items.is_some(), items: items.unwrap_or_default() }
    }

    /// The number of objects whose keys start with a prefix, up to `most`.
    pub(crate) fn count(&self, served: &Served, prefix: &str, most: usize) -> usize {
        let state = self.read();
        state.resources.get(&served.index()).map_or(0, |kind| with_prefix(&kind.items, prefix).take(most).count())
    }

    /// The size of the objects whose keys start with a prefix, up to `most`.
    pub(crate) fn bytes(&self, served: &Served, prefix: &str, most: usize) -> usize {
        let state = self.read();
        let Some(kind) = state.resources.get(&served.index()) else { return 0 };
        let add = |sum: usize, item: &Arc<Cached>| Some(sum + item.bytes().len()).filter(|sum| *sum < most);
        with_prefix(&kind.items, prefix).try_fold(0, add).unwrap_or(most)
    }

    /// The stats of each stored resource.
    pub(crate) fn statistics(&self) -> Vec<Statistics> {
        let (registry, state) = (self.registry(), self.read());
        let statistics = Served::all(&registry).filter(|served| served.is_stored()).filter_map(|served| {
            let kind = state.resources.get(&served.index())?;
            let waiting = kind.watchers.iter().map(|w| w.queue.max_capacity() - w.queue.capacity()).max();
            let (objects, slow_watches) = (kind.items.len(), kind.slow_watches);
            Some(Statistics { served, objects, lag: waiting.unwrap_or(0), slow_watches })
        });
        statistics.collect()
    }

    /// Fails if any object of a resource with this key prefix cannot be decrypted.
    pub(crate) fn check_readable(&self, served: &Served, prefix: &str) -> Result<(), ApiError> {
        let unreadable = self.unreadable.load();
        if unreadable.is_empty() {
            return Ok(());
        }
        let prefix = format!("{}{prefix}", object::prefix(served));
        let first = unreadable.range(prefix.clone()..).next().filter(|(key, _)| key.starts_with(&prefix));
        first.map_or(Ok(()), |(key, by)| {
            Err(ApiError::internal(&format!("cannot decrypt {key}, which was encrypted with {by}")))
        })
    }

    /// The key of the object that holds a claim.
    pub(crate) fn holder(&self, claim: &Claim) -> Option<Bytes> {
        let state = self.read();
        let Some(address) = address::of_claim(claim) else { return state.claims.get(&claim_key(claim)).cloned() };
        state.resources.get(&self.addresses?)?.items.get(address).map(|found| address::holder(found))
    }

    /// Starts a watch after the revision `from`, or with all existing objects.
    pub(crate) fn subscribe(
        &self,
        served: &Served,
        prefix: &str,
        from: Option<Revision>,
    ) -> Result<Subscription, TooOld> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let revision = state.revision;
        let (queue, events) = mpsc::channel(WATCHER_QUEUE_LEN_MAX);
        let Some(kind) = state.resources.get_mut(&served.index()) else {
            // The resource is no longer served: the watch ends at once.
            return Ok(Subscription { revision, items: Vec::new(), missed: Vec::new(), events });
        };
        let (items, missed) = match from {
            None => (with_prefix(&kind.items, prefix).cloned().collect(), Vec::new()),
            Some(from) if from < kind.floor => return Err(TooOld(kind.floor)),
            Some(from) => {
                let begin = kind.recent.partition_point(|(_, c)| c.object.revision <= from);
                let missed = kind.recent.range(begin..).map(|(_, c)| c).filter(|c| c.object.key.starts_with(prefix));
                (Vec::new(), missed.map(|change| Arc::new(Event::of(Arc::clone(change)))).collect())
            }
        };
        kind.watchers.retain(|w| !w.queue.is_closed());
        kind.watchers.push(Watcher { prefix: prefix.to_owned(), queue, large_bytes: 0 });
        Ok(Subscription { revision, items, missed, events })
    }
}

fn with_prefix<'a>(
    items: &'a BTreeMap<Box<str>, Arc<Cached>>,
    prefix: &'a str,
) -> impl Iterator<Item = &'a Arc<Cached>> {
    let from = items.range::<str, _>((std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded));
    from.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, item)| item)
}

impl ResourceCache {
    fn apply(&mut self, key: &str, now: Option<Arc<Cached>>, revision: Revision) {
        let change = match now {
            Some(object) => {
                let before = self.items.insert(key.into(), Arc::clone(&object));
                let kind = if before.is_some() { EventKind::Modified } else { EventKind::Added };
                Change { kind, object, before }
            }
            None => {
                let Some(before) = self.items.remove(key) else { return };
                let object = Arc::new(before.deleted_at(revision));
                Change { kind: EventKind::Deleted, object, before: Some(before) }
            }
        };
        let change = Arc::new(change);
        let event = Arc::new(Event::of(Arc::clone(&change)));
        let (slow_watches, bytes) = (&mut self.slow_watches, change.object.bytes().len());
        self.watchers.retain_mut(|w| {
            if !key.starts_with(&w.prefix) {
                return true;
            }
            if bytes >= LARGE_OBJECT_BYTES_MIN {
                let is_empty = w.queue.capacity() == w.queue.max_capacity();
                w.large_bytes = if is_empty { bytes } else { w.large_bytes + bytes };
                if w.large_bytes > WATCHER_QUEUE_BYTES_MAX {
                    *slow_watches += 1;
                    return false;
                }
            }
            // Removing a watcher whose queue is full closes its stream. The client resumes at the
            // last revision it has.
            let sent = w.queue.try_send(Arc::clone(&event));
            *slow_watches += u64::from(matches!(sent, Err(mpsc::error::TrySendError::Full(_))));
            sent.is_ok()
        });
        self.recent_bytes += bytes;
        let now = Instant::now();
        let is_old = |(at, _): &(Instant, _)| now.duration_since(*at) > RECENT_AGE_MAX;
        while (self.recent.len() == RECENT_LEN_MAX
            || self.recent_bytes > RECENT_BYTES_MAX
            || (self.recent.len() >= RECENT_LEN_MIN && self.recent.front().is_some_and(is_old)))
            && let Some((_, oldest)) = self.recent.pop_front()
        {
            self.floor = oldest.object.revision;
            self.recent_bytes -= oldest.object.bytes().len();
        }
        self.recent.push_back((now, change));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_and_queues_are_bounded_in_bytes() {
        let served = Served::find(&Registry::builtin(), "", "v1", "configmaps").unwrap();
        let empty = served.strategy.decode_json(b"{}").unwrap().object;
        let object = Arc::new(Cached::new(&served, "a/b".to_owned(), 1, &vec![b' '; 1 << 20], &*empty));
        let mut cache = ResourceCache::default();
        let [stalled, mut reading] = [(); 2].map(|()| {
            let (queue, events) = mpsc::channel(WATCHER_QUEUE_LEN_MAX);
            cache.watchers.push(Watcher { prefix: String::new(), queue, large_bytes: 0 });
            events
        });
        for _ in 0..200 {
            cache.apply("a/b", Some(Arc::clone(&object)), 1);
            reading.try_recv().unwrap();
        }
        assert_eq!((stalled.len(), stalled.is_closed()), (WATCHER_QUEUE_BYTES_MAX >> 20, true));
        assert_eq!((cache.recent.len(), cache.floor), (RECENT_BYTES_MAX >> 20, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn old_history_is_dropped_down_to_a_minimum() {
        let served = Served::find(&Registry::builtin(), "", "v1", "configmaps").unwrap();
        let empty = served.strategy.decode_json(b"{}").unwrap().object;
        let mut cache = ResourceCache::default();
        let mut write = |revision| {
            cache.apply(
                "a/b",
                Some(Arc::new(Cached::new(&served, "a/b".to_owned(), revision, b"{}", &*empty))),
                revision,
            );
            (cache.recent.len(), cache.floor)
        };
        assert_eq!((1..=500).map(&mut write).fold((0, 0), |_, last| last), (500, 0));
        tokio::time::advance(RECENT_AGE_MAX * 2).await;
        assert_eq!(write(501), (RECENT_LEN_MIN, 401));
    }
}
