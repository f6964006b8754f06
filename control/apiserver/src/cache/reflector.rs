//! The reflector: keeps the watch cache in sync with the store.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use skep_encryption::{Store, encrypted_by};
use skep_registry::{Registry, Resource};
use skep_store::{Event, KeyValue, Range, Revision, StoreError, WatchBatch};
use skep_supervisor::catch;
use tokio_util::sync::CancellationToken;

use super::definitions::{self, Installed};
use super::{CLAIMS_PREFIX, Cache, EventHandler, PendingWrites, ResourceCache};
use crate::object::{self, Cached};
use crate::task;

/// Pairs in a page while loading.
const PAGE_LEN: usize = 1_000;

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

/// Loads the cache, then starts the task that follows the store until `stop`.
pub(crate) async fn start(cache: Arc<Cache>, store: Store, stop: CancellationToken) -> Result<(), StoreError> {
    let mut loaded = Some(load(&cache, &store).await?);
    task::spawn("watch-cache", &stop, move || follow(Arc::clone(&cache), store.clone(), loaded.take()));
    Ok(())
}

/// Without `loaded`, as after a panic, it begins by reloading the cache.
async fn follow(cache: Arc<Cache>, store: Store, mut loaded: Option<(Revision, Installed)>) {
    let (cache, store) = (&*cache, &store);
    loop {
        let mut loaded = match loaded.take() {
            Some(loaded) => loaded,
            None => reload(cache, store).await,
        };
        let from = loaded.0 + 1;
        let batches = store.watch(Bytes::from_static(ALL_START), Some(Bytes::from_static(ALL_END)), from);
        tokio::select! {
            why = drain(cache, store, &mut loaded.1, batches) => tracing::warn!(
                error = why.as_ref().map(tracing::field::display),
                "store watch ended; reloading the watch cache"
            ),
            () = unreadable_until_new_keys(cache, store) => tracing::info!("keys changed; reloading the watch cache"),
        }
    }
}

async fn reload(cache: &Cache, store: &Store) -> (Revision, Installed) {
    loop {
        tokio::time::sleep(RELOAD_WAIT).await;
        match load(cache, store).await {
            Ok(loaded) => return loaded,
            Err(error) => tracing::warn!(%error, "failed to load the watch cache; retrying"),
        }
    }
}

/// Returns when the store has new keys while some objects cannot be read.
async fn unreadable_until_new_keys(cache: &Cache, store: &Store) {
    let mut keys = store.key_changes();
    while keys.changed().await.is_ok() {
        if !cache.unreadable.load().is_empty() {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Applies batches until the stream ends or fails.
async fn drain<S>(cache: &Cache, store: &Store, installed: &mut Installed, batches: S) -> Option<StoreError>
where
    S: Stream<Item = Result<WatchBatch, StoreError>>,
{
    // Batches that are ready are applied together, so that waiting readers wake up once.
    let mut chunks = std::pin::pin!(batches.ready_chunks(APPLY_LEN_MAX));
    while let Some(chunk) = chunks.next().await {
        let mut ready = Vec::with_capacity(chunk.len());
        for batch in chunk {
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => return Some(error),
            };
            if definitions::any_definition(&batch.events) {
                cache.apply(&std::mem::take(&mut ready));
                // A client that sees an established definition must find its resource.
                if let Err(error) = installed.apply(cache, store, batch.revision, &batch.events).await {
                    return Some(error);
                }
            }
            ready.push(batch);
        }
        cache.apply(&ready);
    }
    None
}

async fn load(cache: &Cache, store: &Store) -> Result<(Revision, Installed), StoreError> {
    let (installed, registry, revision) = Installed::load(&cache.registry(), store).await?;
    let mut resources: HashMap<usize, Items> = registry.resources().iter().map(|r| (r.slot, Items::new())).collect();
    let (mut claims, mut unreadable) = (HashMap::new(), BTreeMap::new());
    for_each_pair(store, REGISTRY_PREFIX, revision, |kv| {
        if let Some(by) = encrypted_by(&kv.value) {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            tracing::error!(key, by, "failed to decrypt stored object; requests for it will fail");
            unreadable.insert(key, by);
            return;
        }
        match route(&kv.key) {
            Some(Route::Claim) => {
                claims.insert(kv.key.clone(), kv.value.clone());
            }
            Some(Route::Object { group, plural, key }) => {
                for resource in registry.versions(group, plural) {
                    if let Some(object) = cached(resource, key, kv) {
                        resources.entry(resource.slot).or_default().insert(object.key.clone(), object);
                    }
                }
            }
            None => {}
        }
    })
    .await?;
    cache.unreadable.store(Arc::new(unreadable));
    cache.replace(registry, resources, claims, revision);
    Ok((revision, installed))
}

/// Calls `visit` with every pair below a prefix at a revision; 0 means the latest. Returns the
/// revision.
pub(super) async fn for_each_pair(
    store: &Store,
    prefix: &str,
    mut revision: Revision,
    mut visit: impl FnMut(&KeyValue),
) -> Result<Revision, StoreError> {
    let mut start = Bytes::copy_from_slice(prefix.as_bytes());
    let end = object::prefix_end(prefix);
    loop {
        let range = Range { start, end: Some(end.clone()), revision, limit: PAGE_LEN, ..Range::default() };
        let page = store.range(range).await?;
        if revision == 0 {
            revision = page.revision;
        }
        // The next possible key.
        start = page.kvs.last().map(|kv| [&kv.key[..], &[0]].concat().into()).unwrap_or_default();
        page.kvs.iter().for_each(&mut visit);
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
    let (group, plural, key) = (parts.next()?, parts.next()?, parts.next()?);
    Some(Route::Object { group: if group == "core" { "" } else { group }, plural, key })
}

pub(super) fn cached(resource: &Resource, key: &str, kv: &KeyValue) -> Option<Arc<Cached>> {
    let cached = catch(|| Cached::from_stored(resource, key.to_owned(), kv.mod_revision, &kv.value)).ok().flatten();
    if cached.is_none() {
        tracing::error!(resource = &*resource.plural, key, "failed to decode stored object; it is not served");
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

fn decoded<'a>(registry: &Registry, pending: &PendingWrites, event: &'a Event) -> Option<Applied<'a>> {
    let (raw, kv) = match event {
        Event::Put { kv, .. } => (&kv.key, Some(kv)),
        Event::Delete { key, .. } => (key, None),
    };
    Some(match route(raw)? {
        Route::Claim => Applied::Claim,
        Route::Object { group, plural, key } => {
            let versions = registry.versions(group, plural);
            let known = kv.and_then(|kv| pending.remove(&kv.key, &kv.value));
            let object = |r: &Resource, kv: &KeyValue| match &known {
                Some((slot, written)) if *slot == r.slot => Some(written.at(kv.mod_revision)),
                _ => cached(r, key, kv),
            };
            Applied::Object(key, versions.map(|r| (r.slot, kv.and_then(|kv| object(r, kv)))).collect())
        }
    })
}

impl Cache {
    /// Applies transactions in order. Readers see all of them or none.
    fn apply(&self, batches: &[WatchBatch]) {
        let Some(revision) = batches.last().map(|batch| batch.revision) else { return };
        // Decoding is slow and happens before locking.
        let registry = self.registry();
        let events = || batches.iter().flat_map(|batch| &batch.events);
        let decoded: Vec<_> = events().map(|event| decoded(&registry, &self.pending, event)).collect();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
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
                        state.resources.entry(slot).or_default().apply(key, object, at);
                    }
                }
                (None, _) => {}
            }
        }
        state.revision = state.revision.max(revision);
        let revision = state.revision;
        drop(state);
        self.revision.send_replace(revision);
    }

    /// Replaces all objects. Existing watches are closed, and their clients start again.
    fn replace(
        &self,
        registry: Registry,
        items: HashMap<usize, Items>,
        claims: HashMap<Bytes, Bytes>,
        revision: Revision,
    ) {
        self.pending.clear();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        for (slot, handler) in &self.handlers {
            handler.reset();
            for item in items.get(slot).into_iter().flat_map(BTreeMap::values) {
                notify(&**handler, &item.key, Some(item));
            }
        }
        state.resources = items.into_iter().map(|(slot, items)| (slot, ResourceCache::new(items, revision))).collect();
        self.registry.store(Arc::new(registry));
        state.claims = claims;
        state.revision = revision;
        drop(state);
        self.revision.send_replace(revision);
    }
}

impl ResourceCache {
    /// Objects at a revision, without history.
    pub(super) fn new(items: Items, revision: Revision) -> Self {
        Self { items, floor: revision, ..Self::default() }
    }
}
