//! The informer cache: objects by namespace and name, and the rules for replacing them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::entry::{Entry, RecentlyDecoded};
use crate::index::{Entries, IndexFunc};
use crate::informer::Watchable;
use crate::list_watch::RawObject;

/// A change of one object. At least one field is set. If both are, their UIDs are equal.
pub struct Change<K> {
    /// The object before the change.
    pub old: Option<Arc<K>>,
    /// The object after the change.
    pub new: Option<Arc<K>>,
}

impl<K> Change<K> {
    /// The object before and after the change.
    pub fn each(&self) -> impl Iterator<Item = &Arc<K>> {
        self.old.iter().chain(self.new.iter())
    }

    /// The object after the change, or its last state if it was deleted.
    pub fn latest(&self) -> Option<&Arc<K>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}

impl<K: Watchable> Change<K> {
    /// Turns the replacement of an object by another with its name into a deletion and a creation.
    /// A new list, or a write that overtakes the watch, hides the deletion between them.
    pub(crate) fn split(mut self) -> impl Iterator<Item = Self> {
        let old = self.old.take_if(|old| {
            self.new
                .as_ref()
                .is_some_and(|new| new.meta().uid != old.meta().uid)
        });
        old.map(|old| Self {
            old: Some(old),
            new: None,
        })
        .into_iter()
        .chain([self])
    }
}

/// A change whose objects are not decoded yet.
pub(crate) struct EntryChange<K> {
    old: Option<Arc<Entry<K>>>,
    new: Option<Arc<Entry<K>>>,
}

type Objects<K> = HashMap<String, BTreeMap<Box<str>, Arc<Entry<K>>>>;

pub(crate) struct Cache<K> {
    objects: Objects<K>,
    /// The highest version that the watch has delivered. Nothing older will follow.
    watched_version: u64,
    /// The list that is being received, and the writes of this process since it began. The list may
    /// or may not contain them.
    listing: Option<Listing<K>>,
    indexes: Vec<Entries<K>>,
    recent: RecentlyDecoded<K>,
}

struct Listing<K> {
    objects: Objects<K>,
    written: Vec<(ObjectMeta, Arc<Entry<K>>)>,
}

impl<K> Default for Cache<K> {
    fn default() -> Self {
        Self {
            objects: HashMap::new(),
            watched_version: 0,
            listing: None,
            indexes: Vec::new(),
            recent: RecentlyDecoded::default(),
        }
    }
}

impl<K: Watchable> Cache<K> {
    fn find(&self, namespace: &str, name: &str) -> Option<&Arc<Entry<K>>> {
        self.objects.get(namespace)?.get(name)
    }

    fn decoded<'a>(&self, entries: impl IntoIterator<Item = &'a Arc<Entry<K>>>) -> Vec<Arc<K>> {
        entries
            .into_iter()
            .filter_map(|entry| entry.object(&self.recent))
            .collect()
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.find(namespace, name)?.object(&self.recent)
    }

    pub(crate) fn list(&self, namespace: &str) -> Vec<Arc<K>> {
        self.decoded(
            self.objects
                .get(namespace)
                .into_iter()
                .flat_map(BTreeMap::values),
        )
    }

    pub(crate) fn all(&self) -> Vec<Arc<K>> {
        self.decoded(self.objects.values().flat_map(BTreeMap::values))
    }

    /// Namespace and name of every object.
    pub(crate) fn names(&self) -> Vec<(String, String)> {
        let named = |(namespace, objects): (&String, &BTreeMap<Box<str>, _>)| {
            objects
                .keys()
                .map(|name| (namespace.clone(), name.to_string()))
                .collect::<Vec<_>>()
        };
        self.objects.iter().flat_map(named).collect()
    }

    /// Returns the number of the index with this name, and creates it if necessary.
    pub(crate) fn index(&mut self, name: &'static str, index_func: IndexFunc<K>) -> usize {
        if let Some(number) = self.indexes.iter().position(|entries| entries.name == name) {
            return number;
        }
        let mut entries = Entries::new(name, index_func);
        for entry in self.objects.values().flat_map(BTreeMap::values) {
            if let Some(object) = entry.object(&self.recent) {
                entries.insert(entry, &object);
            }
        }
        self.indexes.push(entries);
        self.indexes.len() - 1
    }

    pub(crate) fn indexed(&self, number: usize, key: &str) -> Vec<Arc<K>> {
        self.decoded(self.indexes[number].get(key))
    }

    pub(crate) fn entries(&self, number: usize) -> &Entries<K> {
        &self.indexes[number]
    }

    /// Decodes a change. This is the last use of the old version, so it does not stay decoded.
    pub(crate) fn decode_change(&self, change: &EntryChange<K>) -> Change<K> {
        let object = |entry: &Option<Arc<Entry<K>>>| entry.as_ref()?.object(&self.recent);
        let decoded = Change {
            old: object(&change.old),
            new: object(&change.new),
        };
        change.old.iter().for_each(|old| self.recent.remove(old));
        decoded
    }

    /// Stores an object that the watch delivered.
    pub(crate) fn update(&mut self, object: RawObject) -> Option<EntryChange<K>> {
        let RawObject {
            namespace,
            name,
            version,
            json,
        } = object;
        self.watched_version = self.watched_version.max(version);
        if let Some(known) = self.find(&namespace, &name)
            && version != 0
            && version == known.version
        {
            known.confirm(json, &self.recent);
            return None;
        }
        self.insert(
            &namespace,
            &name,
            Arc::new(Entry::from_watch(version, json)),
        )
    }

    /// Stores the response to a write of this process. An object that is older than what the watch
    /// has delivered is ignored: it may have been deleted since.
    pub(crate) fn record(&mut self, object: K) -> Option<EntryChange<K>> {
        let meta = object.meta().clone();
        let version = version(&meta);
        if version <= self.watched_version {
            return None;
        }
        let entry = Arc::new(Entry::from_write(version, object));
        let (namespace, name) = key(&meta);
        let change = self.insert(namespace, name, Arc::clone(&entry));
        if let Some(listing) = &mut self.listing {
            listing.written.push((meta, entry));
        }
        change
    }

    fn insert(
        &mut self,
        namespace: &str,
        name: &str,
        new: Arc<Entry<K>>,
    ) -> Option<EntryChange<K>> {
        if self
            .find(namespace, name)
            .is_some_and(|known| new.version != 0 && known.version >= new.version)
        {
            return None;
        }
        let old = self
            .objects
            .entry(namespace.to_owned())
            .or_default()
            .insert(name.into(), Arc::clone(&new));
        let change = EntryChange {
            old,
            new: Some(new),
        };
        self.index_change(&change);
        Some(change)
    }

    fn index_change(&mut self, change: &EntryChange<K>) {
        if self.indexes.is_empty() {
            return;
        }
        if let Some(old) = &change.old
            && let Some(object) = old.object(&self.recent)
        {
            self.indexes
                .iter_mut()
                .for_each(|entries| entries.remove(old, &object));
        }
        if let Some(new) = &change.new
            && let Some(object) = new.object(&self.recent)
        {
            self.indexes
                .iter_mut()
                .for_each(|entries| entries.insert(new, &object));
        }
    }

    /// Removes an object that the watch reports as deleted. A newer object is another one with the
    /// same name, and stays.
    pub(crate) fn delete(&mut self, object: &RawObject) -> Option<EntryChange<K>> {
        if let Some(listing) = &mut self.listing {
            listing
                .objects
                .get_mut(&object.namespace)?
                .remove(&*object.name);
            return None;
        }
        self.watched_version = self.watched_version.max(object.version);
        let known = self.find(&object.namespace, &object.name)?;
        if object.version != 0 && known.version > object.version {
            return None;
        }
        self.remove_entry(&object.namespace, &object.name)
    }

    /// Removes the object if its UID is still the same.
    pub(crate) fn remove(&mut self, meta: &ObjectMeta) -> Option<EntryChange<K>> {
        let (namespace, name) = key(meta);
        if self.get(namespace, name)?.meta().uid != meta.uid {
            return None;
        }
        self.remove_entry(namespace, name)
    }

    fn remove_entry(&mut self, namespace: &str, name: &str) -> Option<EntryChange<K>> {
        let objects = self.objects.get_mut(namespace)?;
        let old = objects.remove(name);
        if objects.is_empty() {
            self.objects.remove(namespace);
        }
        let change = EntryChange { old, new: None };
        self.index_change(&change);
        Some(change)
    }

    pub(crate) fn begin_list(&mut self) {
        self.listing = Some(Listing {
            objects: HashMap::new(),
            written: Vec::new(),
        });
    }

    /// Handles an object from the watch: a part of the current list, or a change.
    pub(crate) fn on_apply(&mut self, object: RawObject) -> Option<EntryChange<K>> {
        let Some(listing) = &mut self.listing else {
            return self.update(object);
        };
        let RawObject {
            namespace,
            name,
            version,
            json,
        } = object;
        let entry = Arc::new(Entry::from_watch(version, json));
        listing
            .objects
            .entry(namespace)
            .or_default()
            .insert(name.into(), entry);
        None
    }

    /// Replaces the cache with the complete list and returns the differences. `watched_version` is
    /// the version of the list.
    pub(crate) fn end_list(&mut self, watched_version: u64) -> Vec<EntryChange<K>> {
        let Some(listing) = self.listing.take() else {
            return Vec::new();
        };
        let before = std::mem::replace(&mut self.objects, listing.objects);
        self.watched_version = watched_version;
        for (meta, written) in listing
            .written
            .into_iter()
            .filter(|(_, written)| written.version > watched_version)
        {
            let (namespace, name) = key(&meta);
            self.objects
                .entry(namespace.to_owned())
                .or_default()
                .insert(name.into(), written);
        }
        let mut changes = Vec::new();
        for (namespace, objects) in &mut self.objects {
            for (name, new) in objects {
                match before
                    .get(namespace)
                    .and_then(|objects| objects.get(name))
                    .cloned()
                {
                    // Unchanged: keep the existing entry, because indexes know its address.
                    Some(old) if old.version == new.version && new.version != 0 => *new = old,
                    old => changes.push(EntryChange {
                        old,
                        new: Some(Arc::clone(new)),
                    }),
                }
            }
        }
        for (namespace, objects) in before {
            for (name, old) in objects {
                if self.find(&namespace, &name).is_none() {
                    changes.push(EntryChange {
                        old: Some(old),
                        new: None,
                    });
                }
            }
        }
        changes.iter().for_each(|change| self.index_change(change));
        changes
    }
}

fn key(meta: &ObjectMeta) -> (&str, &str) {
    (
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default(),
    )
}

/// The resource version as a number; 0 if it is not a number. An object with version 0 replaces any
/// other.
fn version(meta: &ObjectMeta) -> u64 {
    meta.resource_version
        .as_deref()
        .and_then(|version| version.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Resource as _;

    use super::*;
    use crate::list_watch::tests::raw;

    fn object(name: &str, version: u64) -> ConfigMap {
        let metadata = ObjectMeta {
            namespace: Some("default".to_owned()),
            name: Some(name.to_owned()),
            uid: Some(format!("uid-{name}")),
            resource_version: Some(version.to_string()),
            ..ObjectMeta::default()
        };
        ConfigMap {
            metadata,
            ..ConfigMap::default()
        }
    }

    fn names(cache: &Cache<ConfigMap>) -> Vec<String> {
        let mut names: Vec<_> = cache
            .list("default")
            .iter()
            .filter_map(|object| object.metadata.name.clone())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn an_own_write_is_visible_at_once_and_notified_once() {
        let mut cache = Cache::default();
        assert!(cache.record(object("a", 5)).is_some());
        assert_eq!(names(&cache), ["a"]);
        assert!(cache.on_apply(raw(&object("a", 5))).is_none());
        assert!(cache.on_apply(raw(&object("a", 4))).is_none());
        assert!(cache.on_apply(raw(&object("a", 6))).is_some());
    }

    #[test]
    fn a_late_response_does_not_resurrect_a_deleted_object() {
        let mut cache = Cache::default();
        cache.on_apply(raw(&object("a", 5)));
        cache.delete(&raw(&object("a", 7)));
        assert!(cache.record(object("a", 5)).is_none());
        assert!(names(&cache).is_empty());
    }

    #[test]
    fn a_removal_of_an_earlier_namesake_is_ignored() {
        let mut cache = Cache::default();
        cache.on_apply(raw(&object("a", 9)));
        let mut earlier = object("a", 8);
        earlier.metadata.uid = Some("another".to_owned());
        assert!(cache.delete(&raw(&earlier)).is_none());
        assert_eq!(names(&cache), ["a"]);
    }

    #[test]
    fn a_new_list_replaces_all_but_own_writes_that_came_meanwhile() {
        let mut cache = Cache::default();
        for (name, version) in [("kept", 1), ("changed", 2), ("gone", 3)] {
            cache.on_apply(raw(&object(name, version)));
        }
        cache.begin_list();
        cache.on_apply(raw(&object("kept", 1)));
        cache.on_apply(raw(&object("changed", 6)));
        cache.record(object("own", 8));
        let changes = cache.end_list(6);
        let mut changes: Vec<_> = changes
            .iter()
            .map(|change| cache.decode_change(change))
            .map(|change| {
                (
                    change.latest().unwrap().metadata.name.clone().unwrap(),
                    change.new.is_some(),
                )
            })
            .collect();
        changes.sort();
        assert_eq!(
            changes,
            [("changed".to_owned(), true), ("gone".to_owned(), false)]
        );
        assert_eq!(names(&cache), ["changed", "kept", "own"]);
    }

    #[test]
    fn an_index_holds_what_the_cache_holds() {
        let mut cache = Cache::default();
        cache.on_apply(raw(&object("early", 1)));
        let initial = |object: &ConfigMap| {
            vec![object.metadata.name.as_deref().unwrap_or_default()[..1].to_owned()]
        };
        let number = cache.index("by-initial", initial);
        assert_eq!(number, cache.index("by-initial", initial));
        cache.on_apply(raw(&object("early", 2)));
        cache.on_apply(raw(&object("even", 3)));
        cache.record(object("odd", 4));
        let lens = |cache: &Cache<ConfigMap>| ["e", "o"].map(|key| cache.entries(number).len(key));
        assert_eq!(lens(&cache), [2, 1]);
        cache.begin_list();
        cache.on_apply(raw(&object("early", 2)));
        cache.on_apply(raw(&object("other", 6)));
        cache.end_list(6);
        assert_eq!(lens(&cache), [1, 1]);
        cache.delete(&raw(&object("early", 7)));
        cache.remove(object("other", 6).meta());
        assert_eq!(lens(&cache), [0, 0]);
    }
}
