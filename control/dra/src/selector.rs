//! Parses each CEL selector once, for all pods and attempts.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_cel::DeviceSelector;

/// The distinct CEL selectors of a pod's unallocated ResourceClaims and of their classes. With
/// more, the pod is not scheduled.
#[doc(alias = "limit")]
pub(crate) const POD_SELECTORS_BYTES_MAX: usize = 64 << 10;
/// The text of the device selectors that the scheduler keeps parsed. When the cache is full, it is
/// cleared.
#[doc(alias = "limit")]
const SELECTOR_CACHE_BYTES_MAX: usize = 1 << 20;

type Parsed = Result<Arc<DeviceSelector>, String>;

/// The selectors of one pod, or the cache.
#[derive(Debug, Default)]
pub(crate) struct Selectors {
    by_text: HashMap<String, Parsed>,
    bytes: usize,
}

impl Selectors {
    /// Adds a selector to those of a pod. The result does not depend on what is cached.
    pub(crate) fn read(&mut self, cache: &Mutex<Self>, text: &str) -> Parsed {
        if let Some(known) = self.by_text.get(text) {
            return known.clone();
        }
        if self.bytes + text.len() > POD_SELECTORS_BYTES_MAX {
            return Err(format!(
                "the selectors of a pod's claims must have at most {POD_SELECTORS_BYTES_MAX} bytes"
            ));
        }
        let mut cache = cache.lock();
        let parsed = cache.by_text.get(text).cloned().unwrap_or_else(|| {
            if cache.bytes + text.len() > SELECTOR_CACHE_BYTES_MAX {
                *cache = Self::default();
            }
            cache.insert(
                text,
                DeviceSelector::read(text)
                    .map(Arc::new)
                    .map_err(|why| format!("CEL compile error: {why}")),
            )
        });
        self.insert(text, parsed)
    }

    fn insert(&mut self, text: &str, parsed: Parsed) -> Parsed {
        self.bytes += text.len();
        self.by_text.insert(text.to_owned(), parsed.clone());
        parsed
    }
}
