//! The cache's files, their users and their limits.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::key::{Key, Kind, references};
use super::summary::{self, CacheSummary};
use crate::pod::{PodKey, is_new};

/// The Secrets and ConfigMaps of one namespace in a node's cache. Each counts 32 KiB more, and all
/// namespaces together have eight times as much. Further ones are read from the API for each start,
/// and `skep status` names their pods.
#[doc(alias = "limit")]
pub(super) const NAMESPACE_CACHE_BYTES_MAX: usize = 64 << 20;
const NODE_BYTES_MAX: usize = 8 * NAMESPACE_CACHE_BYTES_MAX;
/// The charge for an entry and its watch.
pub(super) const ENTRY_BYTES: usize = 32 << 10;
/// The other half is for the pods.
pub(super) const TMPFS_BYTES: i64 = 2 * NODE_BYTES_MAX as i64;
/// The name of a pod's file is this and its UID.
const POD_PREFIX: &str = "pod-";

/// The watches to start, each with the token that ends it.
type NewWatches = Vec<(Key, CancellationToken)>;

pub(super) struct Store {
    dir: PathBuf,
    stop: CancellationToken,
    /// When the API server last responded.
    pub(super) contacted_at: Timestamp,
    /// By UID.
    pods: HashMap<String, Tracked>,
    entries: BTreeMap<Key, Entry>,
    usage: Usage,
}

#[derive(Default)]
struct Tracked {
    pod: Arc<Pod>,
    is_static: bool,
    is_prepared: bool,
    /// The pod's entries, and whether it has yet to read each for the first time.
    keys: BTreeMap<Key, bool>,
    /// Some references have no entry, for lack of space.
    is_incomplete: bool,
}

struct Entry {
    users: usize,
    /// The size of the file, or 0 if there is none.
    bytes: usize,
    /// The number of versions received.
    generation: u64,
    /// Since when changes may have been missed.
    stale_since: Option<Timestamp>,
    /// The object waits for a watch, so changes arrive late.
    is_polled: bool,
    _watch: DropGuard,
}

/// The result of [`Store::look_up`].
#[derive(Default)]
pub(super) struct Found {
    /// The object, or `null` if it does not exist. `None` if that is unknown.
    pub(super) json: Option<Vec<u8>>,
    pub(super) generation: u64,
    pub(super) is_current: bool,
    /// The pod is new, and has not read the object before.
    pub(super) is_first: bool,
}

/// Bytes in use.
#[derive(Default)]
struct Usage {
    total: usize,
    by_namespace: HashMap<String, usize>,
}

impl Usage {
    /// Returns whether the bytes fit.
    fn take(&mut self, namespace: &str, bytes: usize) -> bool {
        let used = self.by_namespace.get(namespace).unwrap_or(&0) + bytes;
        let fits = used <= NAMESPACE_CACHE_BYTES_MAX && self.total + bytes <= NODE_BYTES_MAX;
        if fits {
            self.by_namespace.insert(namespace.to_owned(), used);
            self.total += bytes;
        }
        fits
    }

    fn release(&mut self, namespace: &str, bytes: usize) {
        self.total -= bytes;
        let current = self.by_namespace.remove_entry(namespace);
        self.by_namespace.extend(
            current
                .map(|(name, used)| (name, used - bytes))
                .filter(|(_, used)| *used > 0),
        );
    }
}

impl Store {
    /// Adopts the pods in `dir` with their objects, and removes all other files.
    pub(super) fn open(
        dir: PathBuf,
        contacted_at: Timestamp,
        stop: CancellationToken,
    ) -> io::Result<(Self, NewWatches)> {
        fs::create_dir_all(&dir)?;
        let names = fs::read_dir(&dir)?
            .flatten()
            .filter_map(|file| file.file_name().into_string().ok());
        let mut unused: BTreeSet<String> = names.filter(|name| name != summary::FILE).collect();
        let (pods, entries, usage) = Default::default();
        let mut store = Self {
            dir,
            stop,
            contacted_at,
            pods,
            entries,
            usage,
        };
        let mut watches = Vec::new();
        unused.retain(|name| {
            let Some((uid, pod)) = read_pod(&store.dir, name) else {
                return true;
            };
            store.pods.insert(
                uid.to_owned(),
                Tracked {
                    is_prepared: true,
                    ..Tracked::default()
                },
            );
            watches.extend(store.track(&Arc::new(pod), false));
            false
        });
        store
            .pods
            .values_mut()
            .flat_map(|tracked| tracked.keys.values_mut())
            .for_each(|is_first| *is_first = false);
        for (key, entry) in &mut store.entries {
            let bytes =
                fs::metadata(store.dir.join(key.file_name())).map_or(0, |file| file.len() as usize);
            if store.usage.take(&key.namespace, bytes) {
                entry.bytes = bytes;
                unused.remove(&key.file_name());
            }
        }
        unused.iter().for_each(|name| remove(&store.dir.join(name)));
        Ok((store, watches))
    }

    /// A pod's references can only grow, with its ephemeral containers.
    pub(super) fn track(&mut self, pod: &Arc<Pod>, is_static: bool) -> NewWatches {
        let uid = pod.uid().unwrap_or_default();
        let mut watches = Vec::new();
        let tracked = self.pods.entry(uid.clone()).or_default();
        (tracked.pod, tracked.is_static, tracked.is_incomplete) =
            (Arc::clone(pod), is_static, false);
        for key in references(pod) {
            if tracked.keys.contains_key(&key) {
                continue;
            }
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.users += 1;
            } else if self.usage.take(&key.namespace, ENTRY_BYTES) {
                let stop = self.stop.child_token();
                let stale_since = Some(self.contacted_at);
                watches
                    .extend((key.kind != Kind::ServiceLinks).then(|| (key.clone(), stop.clone())));
                let entry = Entry {
                    users: 1,
                    bytes: 0,
                    generation: 0,
                    stale_since,
                    is_polled: false,
                    _watch: stop.drop_guard(),
                };
                self.entries.insert(key.clone(), entry);
            } else {
                tracked.is_incomplete = true;
                continue;
            }
            tracked.keys.insert(key, is_new(pod));
        }
        self.save_pod(&uid);
        watches
    }

    pub(super) fn forget(&mut self, uid: &str) {
        let Some(tracked) = self.pods.remove(uid) else {
            return;
        };
        self.save_pod(uid);
        for key in tracked.keys.keys() {
            let Some(entry) = self.entries.get_mut(key) else {
                continue;
            };
            entry.users -= 1;
            if entry.users == 0 {
                self.usage
                    .release(&key.namespace, ENTRY_BYTES + entry.bytes);
                self.entries.remove(key);
                remove(&self.dir.join(key.file_name()));
            }
        }
    }

    pub(super) fn set_prepared(&mut self, uid: &str, is_prepared: bool) {
        if let Some(tracked) = self
            .pods
            .get_mut(uid)
            .filter(|tracked| tracked.is_prepared != is_prepared)
        {
            tracked.is_prepared = is_prepared;
            self.save_pod(uid);
        }
    }

    pub(super) fn is_prepared(&self, uid: &str) -> bool {
        self.pods
            .get(uid)
            .is_some_and(|tracked| tracked.is_prepared)
    }

    pub(super) fn pods(&self) -> Vec<Arc<Pod>> {
        self.pods
            .values()
            .filter(|tracked| !tracked.is_static)
            .map(|tracked| Arc::clone(&tracked.pod))
            .collect()
    }

    pub(super) fn keys(&self, kind: Kind) -> Vec<Key> {
        self.entries
            .keys()
            .filter(|key| key.kind == kind)
            .cloned()
            .collect()
    }

    /// Finds an object, if the pod refers to it.
    pub(super) fn look_up(&mut self, uid: &str, key: &Key) -> Found {
        let is_first = self
            .pods
            .get_mut(uid)
            .and_then(|tracked| tracked.keys.get_mut(key))
            .map(std::mem::take);
        let Some((is_first, entry)) = is_first.zip(self.entries.get(key)) else {
            return Found::default();
        };
        let is_current = entry.stale_since.is_none() && !entry.is_polled;
        Found {
            json: self.read(key),
            generation: entry.generation,
            is_current,
            is_first,
        }
    }

    pub(super) fn read(&self, key: &Key) -> Option<Vec<u8>> {
        fs::read(self.dir.join(key.file_name())).ok()
    }

    /// Stores the current version of an object.
    pub(super) fn put(&mut self, key: &Key, json: &[u8]) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        entry.stale_since = None;
        let generation = entry.generation;
        self.put_unless_changed(key, json, generation);
    }

    /// Stores an object, unless another version has arrived since `generation`. If it does not fit,
    /// the outdated version is dropped too.
    pub(super) fn put_unless_changed(&mut self, key: &Key, json: &[u8], generation: u64) {
        let Some(entry) = self
            .entries
            .get_mut(key)
            .filter(|entry| entry.generation == generation)
        else {
            return;
        };
        entry.generation += 1;
        self.usage
            .release(&key.namespace, std::mem::take(&mut entry.bytes));
        let file = self.dir.join(key.file_name());
        if !self.usage.take(&key.namespace, json.len()) {
            remove(&file);
        } else if write(&file, json) {
            entry.bytes = json.len();
        } else {
            self.usage.release(&key.namespace, json.len());
        }
    }

    pub(super) fn set_polled(&mut self, key: &Key, is_polled: bool) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.is_polled = is_polled;
        }
    }

    /// Records that an object's watch has failed.
    pub(super) fn set_stale(&mut self, key: &Key) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.stale_since.get_or_insert(self.contacted_at);
        }
    }

    pub(super) fn save_summary(&self, is_online: bool) {
        let current = || self.entries.iter().filter(|(_, entry)| entry.bytes > 0);
        let count = |kind| current().filter(|(key, _)| key.kind == kind).count();
        let is_refused = |key| {
            self.entries
                .get(key)
                .is_some_and(|entry| entry.generation > 0 && entry.bytes == 0)
        };
        let incomplete = self
            .pods
            .values()
            .filter(|it| it.is_incomplete || it.keys.keys().any(is_refused));
        let incomplete: BTreeSet<String> = incomplete
            .map(|it| PodKey::of(&it.pod).to_string())
            .collect();
        let summary = CacheSummary {
            is_online,
            confirmed_at: current()
                .filter_map(|(_, entry)| entry.stale_since)
                .fold(self.contacted_at, Ord::min),
            pods: self
                .pods
                .values()
                .filter(|tracked| tracked.is_prepared)
                .count(),
            secrets: count(Kind::Secret),
            config_maps: count(Kind::ConfigMap),
            runtime_classes: count(Kind::RuntimeClass),
            incomplete_pods: incomplete.into_iter().collect(),
        };
        write(
            &self.dir.join(summary::FILE),
            &serde_json::to_vec(&summary).unwrap_or_default(),
        );
    }

    /// Writes or removes a pod's file. Static pods have their manifests instead.
    fn save_pod(&mut self, uid: &str) {
        let file = self.dir.join(format!("{POD_PREFIX}{uid}"));
        match self
            .pods
            .get_mut(uid)
            .filter(|tracked| tracked.is_prepared && !tracked.is_static)
        {
            Some(tracked) => {
                tracked.is_incomplete |=
                    !serde_json::to_vec(&*tracked.pod).is_ok_and(|json| write(&file, &json));
            }
            None => remove(&file),
        }
    }
}

/// The UID and the pod in a file. `None` for other files, including partly written ones.
fn read_pod<'a>(dir: &Path, name: &'a str) -> Option<(&'a str, Pod)> {
    let uid = name.strip_prefix(POD_PREFIX)?;
    let pod: Pod = skep_codec::from_slice(&fs::read(dir.join(name)).ok()?).ok()?;
    (pod.metadata.uid.as_deref() == Some(uid)).then_some((uid, pod))
}

/// Replaces a file, or else removes it. Returns whether it was replaced.
fn write(file: &Path, json: &[u8]) -> bool {
    let Err(error) = skep_durable::write(file, json, 0o600) else {
        return true;
    };
    tracing::warn!(
        file = %file.display(),
        %error,
        "failed to write to the cache; pods may need the API to restart"
    );
    remove(file);
    false
}

fn remove(file: &Path) {
    let _missing = fs::remove_file(file);
}
