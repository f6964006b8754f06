//! The reflector: keeps the watch cache in sync with the store.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use skep_encryption::{Store, encrypted_by};
use skep_registry::{Registry, Resource};
use skep_store::{Event, KeyValue, Range, Revision, StoreError, WatchBatch};
use skep_supervisor::catch;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::definitions::{self, Installed};
use super::{CLAIMS_PREFIX, Cache, EventHandler, MAIN, ResourceCache, Shard};
use crate::object::{self, Cached};
use crate::task;

/// Pairs in a page while loading.
const PAGE_LEN: usize = 1_000;

/// The fewest objects for which a thread is started while loading.
const THREAD_LEN_MIN: usize = 125;

/// The maximum number of transactions that are applied together.
const APPLY_LEN_MAX: usize = 64;

/// How long to wait before reloading the cache after the store's watch failed.
const RELOAD_WAIT: Duration = Duration::from_millis(200);

pub(super) type Items = BTreeMap<Box<str>, Arc<Cached>>;

/// All keys. The cache's revision must also follow transactions outside `/registry/`, whoever makes
/// them.
const ALL_START: &[u8] = &[0];
const ALL_END: &[u8] = &[0];

const REGISTRY_PREFIX: &str = "/registry/";

/// A store, and the shard of the cache that follows it.
struct Source {
    cache: Arc<Cache>,
    store: Store,
    shard: Shard,
}

/// The revision of a load, and the custom resources if it is of the main store.
type Loaded = (Revision, Option<Installed>);

/// Loads a shard of the cache, then starts the task that follows its store until `stop`.
pub(crate) async fn start(
    cache: Arc<Cache>,
    (shard, store): (Shard, Store),
    stop: CancellationToken,
) -> Result<(), StoreError> {
    let source = Arc::new(Source {
        cache,
        store,
        shard,
    });
    // Keys may change during a load.
    let keys = source.store.key_changes();
    let mut loaded = Some(load(&source).await?);
    task::spawn("watch-cache", &stop, move || {
        follow(Arc::clone(&source), loaded.take(), keys.clone())
    });
    Ok(())
}

/// Without `loaded`, as after a panic, it begins by reloading the cache.
async fn follow(source: Arc<Source>, mut loaded: Option<Loaded>, mut keys: watch::Receiver<bool>) {
    let Source { cache, store, .. } = &*source;
    loop {
        let mut loaded = match loaded.take() {
            Some(loaded) => loaded,
            None => reload(&source).await,
        };
        let from = loaded.0 + 1;
        let batches = store.watch(
            Bytes::from_static(ALL_START),
            Some(Bytes::from_static(ALL_END)),
            from,
        );
        tokio::select! {
            why = drain(&source, loaded.1.as_mut(), batches) => tracing::warn!(
                error = why.as_ref().map(tracing::field::display),
                "store watch ended; reloading the watch cache"
            ),
            () = unreadable_until_new_keys(cache, &mut keys) => tracing::info!(
                "keys changed; reloading the watch cache"
            ),
        }
    }
}

async fn reload(source: &Source) -> Loaded {
    loop {
        tokio::time::sleep(RELOAD_WAIT).await;
        match load(source).await {
            Ok(loaded) => return loaded,
            Err(error) => tracing::warn!(%error, "failed to load the watch cache; retrying"),
        }
    }
}

/// Returns when the store has new keys while some objects cannot be read.
async fn unreadable_until_new_keys(cache: &Cache, keys: &mut watch::Receiver<bool>) {
    while keys.changed().await.is_ok() {
        if !cache.unreadable.load().is_empty() {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Applies batches until the stream ends or fails.
async fn drain<S>(
    source: &Source,
    mut installed: Option<&mut Installed>,
    batches: S,
) -> Option<StoreError>
where
    S: Stream<Item = Result<WatchBatch, StoreError>>,
{
    let &Source {
        ref cache,
        ref store,
        shard,
    } = source;
    // Batches that are ready are applied together, so that waiting readers wake up once.
    let mut chunks = std::pin::pin!(batches.ready_chunks(APPLY_LEN_MAX));
    while let Some(chunk) = chunks.next().await {
        let mut ready = Vec::with_capacity(chunk.len());
        for batch in chunk {
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => return Some(error),
            };
            if let Some(installed) = installed
                .as_mut()
                .filter(|_| definitions::any_definition(&batch.events))
            {
                cache.apply(shard, &std::mem::take(&mut ready));
                // A client that sees an established definition must find its resource.
                if let Err(error) = installed
                    .apply(cache, store, batch.revision, &batch.events)
                    .await
                {
                    return Some(error);
                }
            }
            ready.push(batch);
        }
        cache.apply(shard, &ready);
    }
    None
}

async fn load(
    &Source {
        ref cache,
        ref store,
        shard,
    }: &Source,
) -> Result<Loaded, StoreError> {
    let (installed, registry, revision) = match shard {
        MAIN => Installed::load(&cache.registry(), store)
            .await
            .map(|(it, new, at)| (Some(it), Arc::new(new), at))?,
        _ => (None, cache.registry(), 0),
    };
    let own = registry
        .resources()
        .iter()
        .filter(|resource| cache.layout.shard(resource.slot) == shard);
    let mut resources: HashMap<usize, Items> =
        own.map(|resource| (resource.slot, Items::new())).collect();
    let mut claims = HashMap::new();
    let mut unreadable = BTreeMap::new();
    let mut foreign = 0_usize;
    let revision = for_each_page(store, REGISTRY_PREFIX, revision, |page| {
        let mut objects = Vec::new();
        for kv in page {
            if cache.shard_of_key(&registry, &kv.key) != shard {
                foreign += 1;
            } else if let Some(by) = encrypted_by(&kv.value) {
                let key = String::from_utf8_lossy(&kv.key).into_owned();
                tracing::error!(
                    key,
                    by,
                    "failed to decrypt stored object; requests for it will fail"
                );
                unreadable.insert(key, by);
            } else {
                match route(&kv.key) {
                    Some(Route::Claim) => drop(claims.insert(kv.key.clone(), kv.value.clone())),
                    Some(Route::Object { group, plural, key }) => {
                        objects.extend(
                            registry
                                .versions(group, plural)
                                .map(|resource| (resource, key, kv)),
                        );
                    }
                    None => {}
                }
            }
        }
        let decode = |&(resource, key, kv): &(&Arc<Resource>, _, _)| {
            Some((resource.slot, cached(resource, key, kv)?))
        };
        for (slot, object) in in_parallel(&objects, decode) {
            resources
                .entry(slot)
                .or_default()
                .insert(object.key.clone(), object);
        }
    })
    .await?;
    if foreign > 0 {
        tracing::warn!(
            objects = foreign,
            "the store has objects of resources that another store serves; ignoring them"
        );
    }
    cache.unreadable.rcu(|all| {
        let others = all
            .iter()
            .filter(|(key, _)| cache.shard_of_key(&registry, key.as_bytes()) != shard);
        others
            .chain(&unreadable)
            .map(|(key, by)| (key.clone(), by.clone()))
            .collect::<BTreeMap<_, _>>()
    });
    cache.replace(
        shard,
        (shard == MAIN).then_some((registry, claims)),
        resources,
        revision,
    );
    Ok((revision, installed))
}

/// `filter_map` on all CPUs. Decoding is most of the time from a server's start until it serves.
fn in_parallel<T: Sync, U: Send>(items: &[T], map: impl Fn(&T) -> Option<U> + Sync) -> Vec<U> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut parts = items.chunks(items.len().div_ceil(threads).max(THREAD_LEN_MIN));
    let run = |part: &[T]| part.iter().filter_map(&map).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let own = parts.next().unwrap_or_default();
        let others: Vec<_> = parts.map(|part| scope.spawn(|| run(part))).collect();
        let mut all = run(own);
        all.extend(
            others
                .into_iter()
                .flat_map(|thread| thread.join().expect("decoding catches its panics")),
        );
        all
    })
}

/// Calls `visit` with all pairs below a prefix at a revision; 0 means the latest. Returns the
/// revision.
pub(super) async fn for_each_page(
    store: &Store,
    prefix: &str,
    mut revision: Revision,
    mut visit: impl FnMut(&[KeyValue]),
) -> Result<Revision, StoreError> {
    let mut start = Bytes::copy_from_slice(prefix.as_bytes());
    let end = object::prefix_end(prefix);
    loop {
        let range = Range {
            start,
            end: Some(end.clone()),
            revision,
            limit: PAGE_LEN,
            ..Range::default()
        };
        let page = store.range(range).await?;
        if revision == 0 {
            revision = page.revision;
        }
        // The next possible key.
        start = page
            .kvs
            .last()
            .map(|kv| [&kv.key[..], &[0]].concat().into())
            .unwrap_or_default();
        visit(&page.kvs);
        if !page.more {
            return Ok(revision);
        }
    }
}

enum Route<'a> {
    Claim,
    /// A resource, and the key below its prefix.
    Object {
        group: &'a str,
        plural: &'a str,
        key: &'a str,
    },
}

fn route(key: &[u8]) -> Option<Route<'_>> {
    let key = std::str::from_utf8(key).ok()?;
    if key.starts_with(CLAIMS_PREFIX) {
        return Some(Route::Claim);
    }
    let mut parts = key.strip_prefix(REGISTRY_PREFIX)?.splitn(3, '/');
    let group = parts.next()?;
    let plural = parts.next()?;
    let key = parts.next()?;
    Some(Route::Object {
        group: if group == "core" { "" } else { group },
        plural,
        key,
    })
}

pub(super) fn cached(resource: &Resource, key: &str, kv: &KeyValue) -> Option<Arc<Cached>> {
    let cached =
        catch(|| Cached::from_stored(resource, key.to_owned(), kv.mod_revision, &kv.value))
            .ok()
            .flatten();
    if cached.is_none() {
        tracing::error!(
            resource = &*resource.plural,
            key,
            "failed to decode stored object; it is not served"
        );
    }
    cached.map(Arc::new)
}

/// The object is served even if its handler panics, so that it can be deleted.
fn notify(handler: &dyn EventHandler, key: &str, now: Option<&Cached>) {
    if let Err(error) = catch(|| handler.changed(key, now)) {
        tracing::error!(key, %error, "failed to apply object change; it has no effect");
    }
}

/// The change that an event makes.
enum Applied<'a> {
    Claim,
    /// An object's key, and the new object in each served version.
    Object(&'a str, Vec<(usize, Option<Arc<Cached>>)>),
}

fn decoded<'a>(
    cache: &Cache,
    shard: Shard,
    registry: &Registry,
    event: &'a Event,
) -> Option<Applied<'a>> {
    let (raw, kv) = match event {
        Event::Put { kv, .. } => (&kv.key, Some(kv)),
        Event::Delete { key, .. } => (key, None),
    };
    if cache.shard_of_key(registry, raw) != shard {
        return None;
    }
    Some(match route(raw)? {
        Route::Claim => Applied::Claim,
        Route::Object { group, plural, key } => {
            let versions = registry.versions(group, plural);
            let known = kv.and_then(|kv| cache.pending.remove(&kv.key, &kv.value));
            let object = |r: &Resource, kv: &KeyValue| match &known {
                Some((slot, written)) if *slot == r.slot => Some(written.at(kv.mod_revision)),
                _ => cached(r, key, kv),
            };
            Applied::Object(
                key,
                versions
                    .map(|r| (r.slot, kv.and_then(|kv| object(r, kv))))
                    .collect(),
            )
        }
    })
}

impl Cache {
    /// The shard to which a key of a store belongs.
    fn shard_of_key(&self, registry: &Registry, key: &[u8]) -> Shard {
        let Some(Route::Object { group, plural, .. }) =
            (self.layout.len() > 1).then(|| route(key)).flatten()
        else {
            return MAIN;
        };
        registry
            .versions(group, plural)
            .next()
            .map_or(MAIN, |resource| self.layout.shard(resource.slot))
    }

    /// Applies transactions in order. Readers see all of them or none.
    fn apply(&self, shard: Shard, batches: &[WatchBatch]) {
        let Some(revision) = batches.last().map(|batch| batch.revision) else {
            return;
        };
        // Decoding is slow and happens before locking.
        let registry = self.registry();
        let events = || batches.iter().flat_map(|batch| &batch.events);
        let decoded: Vec<_> = events()
            .map(|event| decoded(self, shard, &registry, event))
            .collect();
        let mut state = self.state.write();
        for (event, decoded) in events().zip(decoded) {
            match (decoded, event) {
                (Some(Applied::Claim), Event::Put { kv, .. }) => {
                    state.claims.insert(kv.key.clone(), kv.value.clone());
                }
                (Some(Applied::Claim), Event::Delete { key, .. }) => {
                    state.claims.remove(key);
                }
                (Some(Applied::Object(key, versions)), event) => {
                    let at = match event {
                        Event::Put { kv, .. } => kv.mod_revision,
                        Event::Delete { revision, .. } => *revision,
                    };
                    for (slot, object) in versions {
                        if let Some(handler) = self.handlers.get(&slot) {
                            notify(&**handler, key, object.as_deref());
                        }
                        state
                            .resources
                            .entry(slot)
                            .or_default()
                            .apply(key, object, at);
                    }
                }
                (None, _) => {}
            }
        }
        let revision = revision.max(state.revisions[shard]);
        state.revisions[shard] = revision;
        drop(state);
        self.revisions[shard].send_replace(revision);
    }

    /// Replaces all objects of a shard. Its watches are closed, and their clients start again. The
    /// main shard comes with the served resources and the claims.
    fn replace(
        &self,
        shard: Shard,
        main: Option<(Arc<Registry>, HashMap<Bytes, Bytes>)>,
        items: HashMap<usize, Items>,
        revision: Revision,
    ) {
        self.pending.clear();
        let mut state = self.state.write();
        for (slot, handler) in self
            .handlers
            .iter()
            .filter(|(slot, _)| self.layout.shard(**slot) == shard)
        {
            handler.reset();
            for item in items.get(slot).into_iter().flat_map(BTreeMap::values) {
                notify(&**handler, &item.key, Some(item));
            }
        }
        state
            .resources
            .retain(|slot, _| self.layout.shard(*slot) != shard);
        state.resources.extend(
            items
                .into_iter()
                .map(|(slot, items)| (slot, ResourceCache::new(items, revision))),
        );
        if let Some((registry, claims)) = main {
            state.charged = super::usage::charged_slots(&registry);
            self.registry.store(registry);
            state.claims = claims;
        }
        state.revisions[shard] = revision;
        drop(state);
        self.revisions[shard].send_replace(revision);
    }
}
