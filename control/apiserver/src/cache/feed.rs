//! The changes of several resources as one sequence, for components in the server's process.
//!
//! Watches cannot give this: each has a position of its own, so a client never knows that it has
//! all changes of all its resources up to one revision.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use skep_store::Revision;
use tokio::sync::watch;

use super::{Cache, MAIN, ResourceCache, with_prefix};
use crate::object::watch_event::EventKind;
use crate::object::{Cached, Served};
use crate::response::status::ApiError;

/// The objects of a resource that a [`ChangeFeed`] follows. The resource need not exist yet.
#[derive(Clone, Copy, Debug)]
pub struct FeedSource {
    /// The API group; empty for the core group.
    pub group: &'static str,
    /// The API version.
    pub version: &'static str,
    /// The resource, such as `pods`.
    pub resource: &'static str,
    /// The start of `namespace/name`; empty for all objects.
    pub prefix: &'static str,
}

/// A write or a deletion.
#[derive(Debug)]
pub struct ObjectChange {
    /// The index of its [`FeedSource`].
    pub source: usize,
    /// `namespace/name`, or `name`.
    pub key: Box<str>,
    /// The revision of the change in its resource's store. For a deletion it may be a later one.
    pub revision: Revision,
    /// The object in JSON. `None` for a deletion.
    pub now: Option<Bytes>,
    /// The object as the feed last returned it.
    pub before: Option<Bytes>,
}

/// Follows resources in the watch cache. It has no queue: a caller that falls behind gets only the
/// last version of each object.
pub struct ChangeFeed {
    cache: Arc<Cache>,
    /// For the main store, and for the others that hold a source.
    wakes: Vec<watch::Receiver<Revision>>,
    /// Each shard's revision at the last call.
    revisions: Vec<Revision>,
    sources: Vec<Followed>,
}

struct Followed {
    source: FeedSource,
    /// The resource's slot at the last call.
    slot: Option<usize>,
    objects: HashMap<Box<str>, Arc<Cached>>,
}

/// The data read from a resource under the cache's lock.
enum Read {
    Changes(Vec<(EventKind, Arc<Cached>)>),
    All(Vec<Arc<Cached>>),
}

impl ChangeFeed {
    pub(crate) fn new(cache: Arc<Cache>, sources: &[FeedSource]) -> Self {
        let registry = cache.registry();
        let served = sources
            .iter()
            .filter_map(|it| Served::find(&registry, it.group, it.version, it.resource));
        let shards: BTreeSet<_> = served
            .map(|served| cache.shard(&served))
            .chain([MAIN])
            .collect();
        let sources = sources
            .iter()
            .map(|&source| Followed {
                source,
                slot: None,
                objects: HashMap::new(),
            })
            .collect();
        let mut wakes: Vec<_> = shards
            .into_iter()
            .map(|shard| cache.revisions(shard))
            .collect();
        wakes.iter_mut().for_each(watch::Receiver::mark_changed);
        Self {
            revisions: vec![0; cache.layout.len()],
            cache,
            wakes,
            sources,
        }
    }

    /// Waits for a write, and returns the main store's revision with the changes up to it, which
    /// may be none. The first call returns all objects. `None` if that revision has gone back.
    /// Waits while an object cannot be decrypted.
    pub async fn next(&mut self) -> Option<(Revision, Vec<ObjectChange>)> {
        let mut is_reported = false;
        loop {
            futures::future::select_all(self.wakes.iter_mut().map(|wake| Box::pin(wake.changed())))
                .await
                .0
                .ok()?;
            match self.check_readable() {
                Ok(()) => break,
                Err(_) if std::mem::replace(&mut is_reported, true) => {}
                Err(error) => {
                    tracing::error!(
                        %error,
                        "failed to read all objects; nodes get no changes of the network"
                    );
                }
            }
        }
        let (revisions, reads) = {
            let state = self.cache.state.read();
            let registry = self.cache.registry();
            let read = |followed: &mut Followed| {
                let FeedSource {
                    group,
                    version,
                    resource,
                    prefix,
                } = followed.source;
                let slot =
                    Served::find(&registry, group, version, resource).map(|served| served.index());
                let shard = slot.map_or(MAIN, |slot| self.cache.layout.shard(slot));
                let from = (std::mem::replace(&mut followed.slot, slot) == slot)
                    .then_some(self.revisions[shard]);
                let from = from.filter(|from| *from <= state.revisions[shard]);
                let resource = slot.and_then(|slot| state.resources.get(&slot));
                resource.map_or(Read::All(Vec::new()), |resource| {
                    resource.read(prefix, from)
                })
            };
            (
                state.revisions.clone(),
                self.sources.iter_mut().map(read).collect::<Vec<_>>(),
            )
        };
        let revision = revisions[MAIN];
        if revision < std::mem::replace(&mut self.revisions, revisions)[MAIN] {
            return None;
        }
        let mut changes = Vec::new();
        for (index, (followed, read)) in self.sources.iter_mut().zip(reads).enumerate() {
            followed.apply(index, read, revision, &mut changes);
        }
        Some((revision, changes))
    }

    /// An object that cannot be decrypted must not look deleted: without a policy, pods are open.
    fn check_readable(&self) -> Result<(), ApiError> {
        let registry = self.cache.registry();
        self.sources.iter().map(|it| it.source).try_for_each(
            |FeedSource {
                 group,
                 version,
                 resource,
                 prefix,
             }| {
                Served::find(&registry, group, version, resource)
                    .map_or(Ok(()), |it| self.cache.check_readable(&it, prefix))
            },
        )
    }
}

impl ResourceCache {
    /// The changes after `from`, or all objects if the history is too short.
    fn read(&self, prefix: &str, from: Option<Revision>) -> Read {
        let Some(from) = from.filter(|from| *from >= self.floor) else {
            return Read::All(with_prefix(&self.items, prefix).cloned().collect());
        };
        let recent = self.recent.range(
            self.recent
                .partition_point(|(_, change)| change.object.revision <= from)..,
        );
        let recent = recent.filter(|(_, change)| change.object.key.starts_with(prefix));
        Read::Changes(
            recent
                .map(|(_, change)| (change.kind, Arc::clone(&change.object)))
                .collect(),
        )
    }
}

impl Followed {
    fn apply(
        &mut self,
        source: usize,
        read: Read,
        latest: Revision,
        changes: &mut Vec<ObjectChange>,
    ) {
        let mut push = |key: &str, revision, now: Option<&Cached>, before: Option<Arc<Cached>>| {
            let now = now.map(Cached::body);
            let before = before.map(|before| before.body());
            changes.push(ObjectChange {
                source,
                key: key.into(),
                revision,
                now,
                before,
            });
        };
        match read {
            Read::Changes(recent) => {
                for (kind, object) in recent {
                    let now = (kind != EventKind::Deleted).then_some(&object);
                    let before = match now {
                        Some(now) => self.objects.insert(object.key.clone(), Arc::clone(now)),
                        None => self.objects.remove(&object.key),
                    };
                    push(&object.key, object.revision, now.map(AsRef::as_ref), before);
                }
            }
            Read::All(mut all) => {
                let mut former = std::mem::take(&mut self.objects);
                all.sort_by_key(|object| object.revision);
                for object in all {
                    let before = former.remove(&object.key);
                    if before
                        .as_ref()
                        .is_none_or(|before| before.revision != object.revision)
                    {
                        push(&object.key, object.revision, Some(&object), before);
                    }
                    self.objects.insert(object.key.clone(), object);
                }
                former
                    .into_iter()
                    .for_each(|(key, before)| push(&key, latest, None, Some(before)));
            }
        }
    }
}
