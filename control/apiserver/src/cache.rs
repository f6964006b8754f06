//! The watch cache: all served objects as of one revision, and their recent changes.
//!
//! One task ([`reflector`]) follows each store. It applies each transaction under one lock, so a
//! reader sees all its resources as of one revision. Readers share the objects and only clone
//! pointers under the lock.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::RwLock;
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
mod feed;
mod layout;
mod pending;
pub(crate) mod reflector;
mod usage;
mod watchers;

pub(crate) use self::event::Event;
pub use self::feed::{ChangeFeed, FeedSource, ObjectChange};
pub use self::layout::StoreOverride;
pub(crate) use self::layout::{Layout, MAIN, Shard};
use self::pending::PendingWrites;
pub(crate) use self::usage::Payer;
use self::usage::Usage;
pub(crate) use self::watchers::{Candidates, NODE_NAME};
use self::watchers::{Watchers, node_of};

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
    /// The objects that have a [`NODE_NAME`], by its value.
    by_node: HashMap<Box<str>, Vec<Arc<Cached>>>,
    watchers: Watchers,
    usage: Usage,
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

struct State {
    /// By shard.
    revisions: Vec<Revision>,
    /// By slot.
    resources: HashMap<usize, ResourceCache>,
    /// The slots whose bytes are charged: see [`usage::charged_slots`].
    charged: Vec<usize>,
    /// Maps a claim's key to the key of the object that holds it. The claims of addresses are
    /// IPAddress objects instead.
    claims: HashMap<Bytes, Bytes>,
}

impl State {
    fn usages(&self) -> impl Iterator<Item = &Usage> {
        let charged = self.charged.iter();
        charged.filter_map(|slot| Some(&self.resources.get(slot)?.usage))
    }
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
    pub layout: Layout,
    /// By shard.
    revisions: Vec<watch::Sender<Revision>>,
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
    address::of_claim(claim)
        .map_or_else(other, address::key)
        .into()
}

impl Cache {
    pub(crate) fn new(
        registry: Arc<Registry>,
        handlers: Vec<(Served, Arc<dyn EventHandler>)>,
        layout: Layout,
    ) -> Self {
        Self {
            addresses: address::served(&registry).map(|served| served.index()),
            handlers: handlers
                .into_iter()
                .map(|(served, handler)| (served.index(), handler))
                .collect(),
            state: RwLock::new(State {
                charged: usage::charged_slots(&registry),
                revisions: vec![0; layout.len()],
                resources: HashMap::new(),
                claims: HashMap::new(),
            }),
            unreadable: ArcSwap::default(),
            pending: PendingWrites::default(),
            revisions: (0..layout.len()).map(|_| watch::Sender::new(0)).collect(),
            layout,
            registry: ArcSwap::new(registry),
        }
    }

    /// The served resources. Takes no lock.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.registry.load_full()
    }

    /// The shard that holds a resource.
    pub(crate) fn shard(&self, served: &Served) -> Shard {
        self.layout.shard(served.index())
    }

    /// The revision of a shard's last applied transaction.
    pub(crate) fn revision(&self, shard: Shard) -> Revision {
        *self.revisions[shard].borrow()
    }

    /// Notifies of new revisions. All changes up to a revision are in the watchers' queues by then.
    pub(crate) fn revisions(&self, shard: Shard) -> watch::Receiver<Revision> {
        self.revisions[shard].subscribe()
    }

    /// Waits until a shard has a revision.
    pub(crate) async fn wait_for(&self, shard: Shard, revision: Revision) -> Result<(), Behind> {
        if self.revision(shard) >= revision {
            return Ok(());
        }
        let mut applied = self.revisions(shard);
        let reached = applied.wait_for(|now| *now >= revision);
        match tokio::time::timeout(CATCH_UP, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Behind(self.revision(shard))),
        }
    }

    pub(crate) fn get(&self, served: &Served, key: &str) -> Option<Arc<Cached>> {
        self.state
            .read()
            .resources
            .get(&served.index())?
            .items
            .get(key)
            .cloned()
    }

    /// Whether a resource is still served as it was when the handle was made.
    pub(crate) fn serves(&self, served: &Served) -> bool {
        self.state.read().resources.contains_key(&served.index())
    }

    /// Objects whose keys start with a prefix.
    pub(crate) fn list(&self, served: &Served, prefix: &str) -> Snapshot {
        self.list_of(served, &prefix.into())
    }

    /// The objects that a selection has to look at, sorted by key.
    pub(crate) fn list_of(&self, served: &Served, candidates: &Candidates) -> Snapshot {
        let state = self.state.read();
        let items = state
            .resources
            .get(&served.index())
            .map(|kind| kind.candidates(candidates));
        Snapshot {
            revision: state.revisions[self.shard(served)],
            served: items.is_some(),
            items: items.unwrap_or_default(),
        }
    }

    /// The first `limit` objects whose keys start with a prefix, and the number of the others.
    pub(crate) fn first(&self, served: &Served, prefix: &str, limit: usize) -> (Snapshot, usize) {
        let state = self.state.read();
        let kind = state.resources.get(&served.index());
        let mut all = kind
            .into_iter()
            .flat_map(|kind| with_prefix(&kind.items, prefix));
        let items: Vec<_> = all.by_ref().take(limit).cloned().collect();
        let others = kind
            .filter(|_| prefix.is_empty())
            .map_or_else(|| all.count(), |kind| kind.items.len() - items.len());
        (
            Snapshot {
                revision: state.revisions[self.shard(served)],
                served: kind.is_some(),
                items,
            },
            others,
        )
    }

    /// The key that is `n` objects after `start`, among those with a prefix.
    pub(crate) fn nth_key(
        &self,
        served: &Served,
        prefix: &str,
        start: &str,
        n: usize,
    ) -> Option<String> {
        let state = self.state.read();
        let from = (std::ops::Bound::Included(start), std::ops::Bound::Unbounded);
        let keys = state
            .resources
            .get(&served.index())?
            .items
            .range::<str, _>(from)
            .map(|(key, _)| key);
        keys.take_while(|key| key.starts_with(prefix))
            .nth(n)
            .map(ToString::to_string)
    }

    /// The number of objects whose keys start with a prefix, up to `most`.
    pub(crate) fn count(&self, served: &Served, prefix: &str, most: usize) -> usize {
        let state = self.state.read();
        state.resources.get(&served.index()).map_or(0, |kind| {
            with_prefix(&kind.items, prefix).take(most).count()
        })
    }

    /// The size of the objects whose keys start with a prefix, up to `most`.
    pub(crate) fn bytes(&self, served: &Served, prefix: &str, most: usize) -> usize {
        let state = self.state.read();
        let Some(kind) = state.resources.get(&served.index()) else {
            return 0;
        };
        let add = |sum: usize, item: &Arc<Cached>| {
            Some(sum + item.bytes().len()).filter(|sum| *sum < most)
        };
        with_prefix(&kind.items, prefix)
            .try_fold(0, add)
            .unwrap_or(most)
    }

    /// The size of all objects.
    pub(crate) fn total_bytes(&self) -> u64 {
        let state = self.state.read();
        state.usages().map(|usage| usage.total).sum()
    }

    /// The size of the objects that a payer is charged for.
    pub(crate) fn bytes_of(&self, payer: Payer<'_>) -> u64 {
        let key = payer.key();
        let state = self.state.read();
        state.usages().map(|usage| usage.of(&key)).sum()
    }

    /// The stats of each stored resource.
    pub(crate) fn statistics(&self) -> Vec<Statistics> {
        let registry = self.registry();
        let state = self.state.read();
        let statistics = Served::all(&registry)
            .filter(|served| served.is_stored())
            .filter_map(|served| {
                let kind = state.resources.get(&served.index())?;
                let objects = kind.items.len();
                let slow_watches = kind.watchers.slow;
                Some(Statistics {
                    served,
                    objects,
                    lag: kind.watchers.lag(),
                    slow_watches,
                })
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
        let first = unreadable
            .range(prefix.clone()..)
            .next()
            .filter(|(key, _)| key.starts_with(&prefix));
        first.map_or(Ok(()), |(key, by)| {
            Err(ApiError::internal(&format!(
                "cannot decrypt {key}, which was encrypted with {by}"
            )))
        })
    }

    /// The key of the object that holds a claim.
    pub(crate) fn holder(&self, claim: &Claim) -> Option<Bytes> {
        let state = self.state.read();
        let Some(address) = address::of_claim(claim) else {
            return state.claims.get(&claim_key(claim)).cloned();
        };
        state
            .resources
            .get(&self.addresses?)?
            .items
            .get(address)
            .map(|found| address::holder(found))
    }

    /// Starts a watch after the revision `from`, or with all existing objects.
    pub(crate) fn subscribe(
        &self,
        served: &Served,
        candidates: impl Into<Candidates>,
        from: Option<Revision>,
    ) -> Result<Subscription, TooOld> {
        let candidates = candidates.into();
        let mut state = self.state.write();
        let revision = state.revisions[self.shard(served)];
        let Some(kind) = state.resources.get_mut(&served.index()) else {
            // The resource is no longer served: the watch ends at once.
            return Ok(Subscription {
                revision,
                items: Vec::new(),
                missed: Vec::new(),
                events: mpsc::channel(1).1,
            });
        };
        let (items, missed) = match from {
            None => (kind.candidates(&candidates), Vec::new()),
            Some(from) if from < kind.floor => return Err(TooOld(kind.floor)),
            Some(from) => {
                let begin = kind
                    .recent
                    .partition_point(|(_, c)| c.object.revision <= from);
                let missed = kind.recent.range(begin..).map(|(_, change)| change);
                let missed =
                    missed.filter(|change| change.object.key.starts_with(&candidates.prefix));
                (
                    Vec::new(),
                    missed
                        .map(|change| Arc::new(Event::of(Arc::clone(change))))
                        .collect(),
                )
            }
        };
        let events = kind.watchers.add(&candidates);
        Ok(Subscription {
            revision,
            items,
            missed,
            events,
        })
    }
}

fn with_prefix<'a>(
    items: &'a BTreeMap<Box<str>, Arc<Cached>>,
    prefix: &'a str,
) -> impl Iterator<Item = &'a Arc<Cached>> {
    let from = items.range::<str, _>((
        std::ops::Bound::Included(prefix),
        std::ops::Bound::Unbounded,
    ));
    from.take_while(move |(key, _)| key.starts_with(prefix))
        .map(|(_, item)| item)
}

impl ResourceCache {
    /// Objects at a revision, without history.
    fn new(items: BTreeMap<Box<str>, Arc<Cached>>, revision: Revision) -> Self {
        let mut by_node: HashMap<_, Vec<_>> = HashMap::new();
        for (node, object) in items
            .values()
            .filter_map(|object| Some((node_of(object)?, object)))
        {
            by_node
                .entry(node.into())
                .or_default()
                .push(Arc::clone(object));
        }
        let mut usage = Usage::default();
        items.values().for_each(|object| usage.add(object));
        Self {
            items,
            by_node,
            usage,
            floor: revision,
            ..Self::default()
        }
    }

    fn candidates(&self, Candidates { prefix, node }: &Candidates) -> Vec<Arc<Cached>> {
        let Some(node) = node else {
            return with_prefix(&self.items, prefix).cloned().collect();
        };
        let own = self.by_node.get(node.as_str()).into_iter().flatten();
        own.filter(|object| object.key.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Updates `by_node`, whose lists are sorted by key.
    fn index(&mut self, change: &Change) {
        let find = |objects: &[Arc<Cached>]| {
            objects.binary_search_by(|one| one.key.cmp(&change.object.key))
        };
        if let Some(node) = change.before.as_deref().and_then(node_of)
            && let Some(objects) = self.by_node.get_mut(node)
            && let Ok(at) = find(objects)
        {
            objects.remove(at);
            if objects.is_empty() {
                self.by_node.remove(node);
            }
        }
        if let Some(node) = node_of(&change.object).filter(|_| change.kind != EventKind::Deleted) {
            let objects = self.by_node.entry(node.into()).or_default();
            objects.insert(
                find(objects).unwrap_or_else(|at| at),
                Arc::clone(&change.object),
            );
        }
    }

    fn apply(&mut self, key: &str, now: Option<Arc<Cached>>, revision: Revision) {
        let change = match now {
            Some(object) => {
                let before = self.items.insert(key.into(), Arc::clone(&object));
                let kind = if before.is_some() {
                    EventKind::Modified
                } else {
                    EventKind::Added
                };
                Change {
                    kind,
                    object,
                    before,
                }
            }
            None => {
                let Some(before) = self.items.remove(key) else {
                    return;
                };
                let object = Arc::new(before.deleted_at(revision));
                Change {
                    kind: EventKind::Deleted,
                    object,
                    before: Some(before),
                }
            }
        };
        if let Some(before) = &change.before {
            self.usage.remove(before);
        }
        if change.kind != EventKind::Deleted {
            self.usage.add(&change.object);
        }
        let change = Arc::new(change);
        self.index(&change);
        self.watchers
            .send(&Arc::new(Event::of(Arc::clone(&change))));
        let bytes = change.object.bytes().len();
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
    use super::watchers::WATCHER_QUEUE_BYTES_MAX;
    use super::*;

    #[test]
    fn a_change_reaches_only_the_watchers_and_lists_of_its_node() {
        let served = Served::find(&Registry::builtin(), "", "v1", "pods").unwrap();
        let mut cache = ResourceCache::default();
        let of = |node: &str| Candidates {
            prefix: String::new(),
            node: Some(node.to_owned()),
        };
        let watchers = [of("a"), of("b"), "x/".into(), "x/p".into(), "y/".into()]
            .map(|it| cache.watchers.add(&it));
        for (key, node) in [("x/q", "a"), ("x/p", ""), ("x/p", "a"), ("x/pp", "b")] {
            let json = format!(r#"{{"spec":{{"nodeName":"{node}","containers":[]}}}}"#);
            let pod = served.strategy.decode_json(json.as_bytes()).unwrap().object;
            cache.apply(
                key,
                Some(Arc::new(Cached::new(
                    &served,
                    key.to_owned(),
                    1,
                    json.as_bytes(),
                    &*pod,
                ))),
                1,
            );
        }
        cache.apply("x/pp", None, 2);
        assert_eq!(watchers.map(|events| events.len()), [2, 2, 5, 2, 0]);
        let keys = |node| {
            cache
                .candidates(&of(node))
                .iter()
                .map(|pod| pod.key.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (keys("a"), cache.by_node.len()),
            (vec!["x/p".to_owned(), "x/q".to_owned()], 1)
        );
    }

    #[test]
    fn history_and_queues_are_bounded_in_bytes() {
        let served = Served::find(&Registry::builtin(), "", "v1", "configmaps").unwrap();
        let empty = served.strategy.decode_json(b"{}").unwrap().object;
        let object = Arc::new(Cached::new(
            &served,
            "a/b".to_owned(),
            1,
            &vec![b' '; 1 << 20],
            &*empty,
        ));
        let mut cache = ResourceCache::default();
        let [stalled, mut reading] = [(); 2].map(|()| cache.watchers.add(&Candidates::default()));
        for _ in 0..200 {
            cache.apply("a/b", Some(Arc::clone(&object)), 1);
            reading.try_recv().unwrap();
        }
        assert_eq!(
            (stalled.len(), stalled.is_closed()),
            (WATCHER_QUEUE_BYTES_MAX >> 20, true)
        );
        assert_eq!(
            (cache.recent.len(), cache.floor),
            (RECENT_BYTES_MAX >> 20, 1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn old_history_is_dropped_down_to_a_minimum() {
        let served = Served::find(&Registry::builtin(), "", "v1", "configmaps").unwrap();
        let empty = served.strategy.decode_json(b"{}").unwrap().object;
        let mut cache = ResourceCache::default();
        let mut write = |revision| {
            cache.apply(
                "a/b",
                Some(Arc::new(Cached::new(
                    &served,
                    "a/b".to_owned(),
                    revision,
                    b"{}",
                    &*empty,
                ))),
                revision,
            );
            (cache.recent.len(), cache.floor)
        };
        assert_eq!(
            (1..=500).map(&mut write).fold((0, 0), |_, last| last),
            (500, 0)
        );
        tokio::time::advance(RECENT_AGE_MAX * 2).await;
        assert_eq!(write(501), (RECENT_LEN_MIN, 401));
    }
}
