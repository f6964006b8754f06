//! Objects of writes in progress. The reflector takes them from here and need not decode what this
//! server has just encoded.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::object::EncodedObject;

/// By key in the store. An entry lives until the write's event is applied.
#[derive(Default)]
pub(crate) struct PendingWrites(Mutex<HashMap<Bytes, Entry>>);

struct Entry {
    /// The slot of the resource version that encoded the object.
    slot: usize,
    object: Arc<EncodedObject>,
}

impl PendingWrites {
    /// Adds the object that a write is about to store. Dropping the guard removes it, unless the
    /// guard is [committed](PendingWrite::commit).
    pub(crate) fn insert(
        &self,
        key: Bytes,
        slot: usize,
        object: &Arc<EncodedObject>,
    ) -> PendingWrite<'_> {
        self.0.lock().insert(
            key.clone(),
            Entry {
                slot,
                object: Arc::clone(object),
            },
        );
        PendingWrite {
            pending: self,
            key,
            object: Arc::clone(object),
            committed: false,
        }
    }

    /// Removes the entry of a key. Returns its object and slot if `value` is what was stored.
    pub(super) fn remove(&self, key: &[u8], value: &[u8]) -> Option<(usize, Arc<EncodedObject>)> {
        let known = self.0.lock().remove(key)?;
        let encoded = &known.object.encoded;
        // Usually the store returns the same buffer that it was given.
        let same = std::ptr::eq(&encoded[..], value) || encoded == value;
        same.then_some((known.slot, known.object))
    }

    /// Removes all entries. Used when events may have been skipped.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// The entry of a write that has not finished.
pub(crate) struct PendingWrite<'a> {
    pending: &'a PendingWrites,
    key: Bytes,
    object: Arc<EncodedObject>,
    committed: bool,
}

impl PendingWrite<'_> {
    /// The value was stored: the entry stays until the event is applied.
    pub(crate) fn commit(mut self) {
        self.committed = true;
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        if self.committed {
            return;
        }
        let mut known = self.pending.0.lock();
        // Another write of the same object may have replaced the entry.
        if known
            .get(&self.key)
            .is_some_and(|known| Arc::ptr_eq(&known.object, &self.object))
        {
            known.remove(&self.key);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_registry::Registry;

    use super::*;

    /// A minimal object and its encoded form.
    fn written(name: &str) -> (Arc<EncodedObject>, Bytes) {
        let registry = Registry::builtin();
        let resource = registry.get("", "v1", "configmaps").unwrap();
        let object = resource
            .strategy
            .decode(serde_json::json!({"metadata": {"name": name}}))
            .unwrap()
            .object;
        let written = EncodedObject::new(resource, name.to_owned(), true, &*object);
        let encoded = written.encoded.clone();
        (Arc::new(written), encoded)
    }

    #[test]
    fn an_entry_is_removed_once_and_only_by_its_value() {
        let pending = PendingWrites::default();
        let key = Bytes::from_static(b"k");
        let (object, value) = written("a");
        pending.insert(key.clone(), 7, &object).commit();
        let (slot, known) = pending.remove(b"k", &value).unwrap();
        assert_eq!(
            (slot, Arc::ptr_eq(&known.at(3), &object.at(3))),
            (7, true),
            "all readers share one object"
        );
        assert!(pending.remove(b"k", &value).is_none());
        pending.insert(key, 7, &object).commit();
        assert!(pending.remove(b"k", b"another").is_none());
        assert!(pending.remove(b"k", &value).is_none());
    }

    #[test]
    fn a_failed_write_keeps_the_entry_of_another() {
        let pending = PendingWrites::default();
        let key = Bytes::from_static(b"k");
        let (one, _) = written("a");
        let (two, value) = written("b");
        let first = pending.insert(key.clone(), 7, &one);
        let second = pending.insert(key.clone(), 7, &two);
        drop(first);
        second.commit();
        assert!(pending.remove(b"k", &value).is_some());
        drop(pending.insert(key, 7, &two));
        assert!(pending.remove(b"k", &value).is_none());
        assert!(pending.0.lock().is_empty());
    }
}
