//! One object in the cache.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tracing::error;

use crate::list_watch::Json;

/// How many objects stay decoded. Controllers read the same few objects again and again.
const RECENT_LEN_MAX: usize = 1_024;
/// The size as JSON of the objects that stay decoded. Decoded ones are several times larger.
const RECENT_BYTES_MAX: usize = 8 << 20;

/// An object. It is decoded only while it is among the recently used ones. There is no `Weak`
/// pointer to the decoded object, because that would keep its memory allocated.
pub(crate) struct Entry<K> {
    /// The resource version as a number; 0 if it is not a number.
    pub(crate) version: u64,
    /// Unique in this process.
    id: u64,
    content: Mutex<Content<K>>,
}

enum Content<K> {
    /// The response to a write of this process.
    Object(Arc<K>),
    /// The bytes that the watch sent.
    Json(Json),
}

impl<K: DeserializeOwned> Entry<K> {
    fn new(version: u64, content: Content<K>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self {
            version,
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            content: Mutex::new(content),
        }
    }

    pub(crate) fn from_write(version: u64, object: K) -> Self {
        Self::new(version, Content::Object(Arc::new(object)))
    }

    pub(crate) fn from_watch(version: u64, json: Json) -> Self {
        Self::new(version, Content::Json(json))
    }

    /// The watch delivered the same version: from now on its bytes are kept instead of the decoded
    /// object.
    pub(crate) fn confirm(&self, json: Json, recent: &RecentlyDecoded<K>) {
        let mut content = self.content.lock();
        if let Content::Object(object) = &*content {
            recent.insert(self.id, object, json.len());
            *content = Content::Json(json);
        }
    }

    /// The size as JSON; 0 until the watch has delivered the object.
    pub(crate) fn bytes(&self) -> usize {
        match &*self.content.lock() {
            Content::Object(_) => 0,
            Content::Json(json) => json.len(),
        }
    }

    /// The object; `None` if the bytes cannot be decoded.
    pub(crate) fn object(&self, recent: &RecentlyDecoded<K>) -> Option<Arc<K>> {
        let content = self.content.lock();
        let json = match &*content {
            Content::Object(object) => return Some(Arc::clone(object)),
            Content::Json(json) => json,
        };
        if let Some(object) = recent.find(self.id) {
            return Some(object);
        }
        let object = json
            .decode()
            .inspect_err(
                |error| error!(%error, "failed to decode an object from the watch; ignoring it"),
            )
            .ok()?;
        let object = Arc::new(object);
        recent.insert(self.id, &object, json.len());
        Some(object)
    }
}

/// The objects that were decoded most recently.
pub(crate) struct RecentlyDecoded<K>(Mutex<Fifo<K>>);

struct Fifo<K> {
    objects: HashMap<u64, Arc<K>>,
    /// With the size as JSON, oldest first.
    ids: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl<K> Default for RecentlyDecoded<K> {
    fn default() -> Self {
        Self(Mutex::new(Fifo {
            objects: HashMap::new(),
            ids: VecDeque::new(),
            bytes: 0,
        }))
    }
}

impl<K> RecentlyDecoded<K> {
    fn find(&self, id: u64) -> Option<Arc<K>> {
        self.0.lock().objects.get(&id).cloned()
    }

    /// Drops the decoded object of an entry that is no longer in the cache.
    pub(crate) fn remove(&self, entry: &Entry<K>) {
        self.0.lock().objects.remove(&entry.id);
    }

    fn insert(&self, id: u64, object: &Arc<K>, bytes: usize) {
        let mut recent = self.0.lock();
        recent.bytes += bytes;
        while (recent.ids.len() == RECENT_LEN_MAX || recent.bytes > RECENT_BYTES_MAX)
            && let Some((oldest, bytes)) = recent.ids.pop_front()
        {
            recent.objects.remove(&oldest);
            recent.bytes -= bytes;
        }
        recent.ids.push_back((id, bytes));
        recent.objects.insert(id, Arc::clone(object));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_objects_are_bounded_by_their_size() {
        let recent = RecentlyDecoded::default();
        let kept = || {
            (0..3)
                .filter(|id| recent.find(*id).is_some())
                .collect::<Vec<_>>()
        };
        recent.insert(0, &Arc::new(()), RECENT_BYTES_MAX - 1);
        recent.insert(1, &Arc::new(()), 1);
        assert_eq!(kept(), [0, 1]);
        recent.insert(2, &Arc::new(()), 1);
        assert_eq!(kept(), [1, 2]);
    }
}
