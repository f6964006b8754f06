//! Secondary indexes of a cache.

use std::collections::HashMap;
use std::sync::Arc;

use crate::entry::{Entry, RecentlyDecoded};
use crate::informer::{Informer, Watchable};

/// A secondary index of an informer, e.g. pods by node. [`Informer::index`] creates one. It is
/// updated together with the cache, under the same lock.
pub struct Index<K> {
    pub(crate) informer: Informer<K>,
    pub(crate) number: usize,
}

impl<K> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self {
            informer: self.informer.clone(),
            number: self.number,
        }
    }
}

impl<K: Watchable> Index<K> {
    /// The objects under a key, in no order.
    pub fn get(&self, key: &str) -> Vec<Arc<K>> {
        self.informer.read(|cache| cache.indexed(self.number, key))
    }

    /// All keys that have objects, in no order.
    pub fn keys(&self) -> Vec<String> {
        self.informer
            .read(|cache| cache.entries(self.number).objects.keys().cloned().collect())
    }

    /// The fewest, largest objects under a key whose removal leaves at most `bytes_max` of JSON.
    /// Writes of this process count once the watch has delivered them.
    pub fn largest_beyond(
        &self,
        key: &str,
        bytes_max: usize,
    ) -> impl Iterator<Item = Arc<K>> + Send + use<K> {
        let sized = |entry: &Arc<Entry<K>>| (entry.bytes(), Arc::clone(entry));
        let mut entries: Vec<_> = self
            .informer
            .read(|cache| cache.entries(self.number).get(key).map(sized).collect());
        entries.sort_unstable_by_key(|(bytes, _)| *bytes);
        let mut total = 0;
        entries.retain(|(bytes, _)| {
            total += bytes;
            total > bytes_max
        });
        // Decoded one at a time, since all of them at once may not fit into memory.
        entries
            .into_iter()
            .rev()
            .filter_map(|(_, entry)| entry.object(&RecentlyDecoded::default()))
    }

    /// The number of objects under a key.
    pub fn len(&self, key: &str) -> usize {
        self.informer
            .read(|cache| cache.entries(self.number).len(key))
    }
}

/// Returns the keys under which an object is found.
pub(crate) type IndexFunc<K> = fn(&K) -> Vec<String>;

pub(crate) struct Entries<K> {
    pub(crate) name: &'static str,
    index_func: IndexFunc<K>,
    /// By key, then by the entry's address. The cache holds the entry, so the address is unique
    /// while the entry is here.
    objects: HashMap<String, HashMap<usize, Arc<Entry<K>>>>,
}

impl<K: Watchable> Entries<K> {
    pub(crate) fn new(name: &'static str, index_func: IndexFunc<K>) -> Self {
        Self {
            name,
            index_func,
            objects: HashMap::new(),
        }
    }

    pub(crate) fn insert(&mut self, entry: &Arc<Entry<K>>, object: &K) {
        for key in self.keys(object) {
            self.objects
                .entry(key)
                .or_default()
                .insert(address(entry), Arc::clone(entry));
        }
    }

    pub(crate) fn remove(&mut self, entry: &Arc<Entry<K>>, object: &K) {
        for key in self.keys(object) {
            if let Some(objects) = self.objects.get_mut(&key) {
                objects.remove(&address(entry));
                if objects.is_empty() {
                    self.objects.remove(&key);
                }
            }
        }
    }

    fn keys(&self, object: &K) -> Vec<String> {
        skep_supervisor::catch(|| (self.index_func)(object)).unwrap_or_default()
    }

    pub(crate) fn get(&self, key: &str) -> impl Iterator<Item = &Arc<Entry<K>>> {
        self.objects.get(key).into_iter().flat_map(HashMap::values)
    }

    pub(crate) fn len(&self, key: &str) -> usize {
        self.objects.get(key).map_or(0, HashMap::len)
    }
}

fn address<K>(entry: &Arc<Entry<K>>) -> usize {
    Arc::as_ptr(entry).addr()
}
