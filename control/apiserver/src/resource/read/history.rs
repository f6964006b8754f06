//! Lists at an old revision, read from the store.

use std::sync::Arc;

use skep_encryption::encrypted_by;
use skep_store::{KeyValue, Range, RangeResult, StoreError};

use super::{Page, Token, after};
use crate::object::{self, Cached, Served};
use crate::request::Selection;
use crate::response::status::ApiError;
use crate::storage::Storage;

/// Pairs per read when selectors may filter some out.
const READ_LEN: usize = 500;

/// Why a page cannot be read.
pub(super) enum PageError {
    Store(StoreError),
    /// A webhook did not convert the objects.
    Conversion(ApiError),
}

impl From<StoreError> for PageError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// Reads up to `limit` objects (0 means all).
pub(super) async fn page(
    storage: &Storage,
    served: &Served,
    selection: &Selection,
    from: &Token,
    limit: usize,
) -> Result<Page, PageError> {
    let prefix = object::prefix(served);
    let revision = from.revision;
    let end = Some(object::prefix_end(&format!("{prefix}{}", selection.prefix)));
    let mut next = from
        .start
        .as_str()
        .max(selection.prefix.as_str())
        .to_owned();
    let must_count = limit > 0 && selection.is_everything() && from.remaining.is_none();
    let mut page = Page {
        revision,
        items: Vec::new(),
        next: None,
        remaining: None,
    };
    let mut seen = 0;
    loop {
        let limit_read = if limit > 0 && selection.is_everything() {
            limit
        } else {
            READ_LEN
        };
        let start = format!("{prefix}{next}").into();
        let range = Range {
            start,
            end: end.clone(),
            revision,
            limit: limit_read,
            ..Range::default()
        };
        let near = storage.cache.nth_key(
            served,
            &selection.prefix,
            &next,
            limit_read.saturating_mul(2),
        );
        let near = near
            .filter(|_| !must_count)
            .map(|key| format!("{prefix}{key}"));
        let found = read(storage, served, range, near).await?;
        if let Some((key, by)) = found
            .kvs
            .iter()
            .find_map(|kv| Some((&kv.key, encrypted_by(&kv.value)?)))
        {
            let key = String::from_utf8_lossy(key);
            let reason = format!("cannot decrypt {key}, which was encrypted with {by}");
            return Err(StoreError::Failed { reason }.into());
        }
        let mut last = String::new();
        for (key, item) in objects(storage, served, &prefix, &found.kvs).await? {
            seen += 1;
            key.clone_into(&mut last);
            let Some(item) = item.filter(|item| selection.matches(item)) else {
                continue;
            };
            page.items.push(item);
            if page.items.len() == limit {
                break;
            }
        }
        let cut = limit > 0 && page.items.len() == limit;
        if cut && (found.more || last.as_str() < below(&found.kvs, &prefix)) {
            page.next = Some(after(&last));
            let count = from.remaining.unwrap_or(found.count);
            page.remaining = selection
                .is_everything()
                .then(|| count.saturating_sub(seen))
                .filter(|n| *n > 0);
            return Ok(page);
        }
        if cut || !found.more || last.is_empty() {
            return Ok(page);
        }
        next = after(&last);
    }
}

/// Reads a range, but only up to `near` if that fills the page. A store counts all keys of a range
/// whatever the limit, which would make a paged list quadratic.
async fn read(
    storage: &Storage,
    served: &Served,
    range: Range,
    near: Option<String>,
) -> Result<RangeResult, StoreError> {
    if let Some(near) = near {
        let found = storage
            .store_of(served)
            .range(Range {
                end: Some(near.into()),
                ..range.clone()
            })
            .await?;
        if found.more {
            return Ok(found);
        }
    }
    storage.store_of(served).range(range).await
}

/// The keys of pairs, relative to the prefix, with their objects. An object that is not served has
/// none.
async fn objects<'a>(
    storage: &Storage,
    served: &Served,
    prefix: &str,
    kvs: &'a [KeyValue],
) -> Result<Vec<(&'a str, Option<Arc<Cached>>)>, PageError> {
    let object = |key: &str, kv: &KeyValue| {
        // The cache may have the converted object already.
        let cached = served
            .strategy
            .has_converter()
            .then(|| storage.cache.get(served, key))
            .flatten();
        let cached = cached.filter(|cached| cached.revision == kv.mod_revision);
        cached.or_else(|| {
            Cached::from_stored(served, key.to_owned(), kv.mod_revision, &kv.value).map(Arc::new)
        })
    };
    let keyed = kvs
        .iter()
        .filter_map(|kv| Some((std::str::from_utf8(&kv.key).ok()?.strip_prefix(prefix)?, kv)));
    let mut objects: Vec<_> = keyed.map(|(key, kv)| (key, object(key, kv))).collect();
    if served.strategy.has_converter() {
        let all: Vec<Arc<Cached>> = objects
            .iter()
            .filter_map(|(_, object)| object.clone())
            .collect();
        storage
            .converter
            .prepare(served, &all)
            .await
            .map_err(PageError::Conversion)?;
        for (_, object) in &mut objects {
            *object = object.take().and_then(|object| object.converted().cloned());
        }
    }
    Ok(objects)
}

/// The last key that was read, relative to the prefix.
fn below<'a>(kvs: &'a [skep_store::KeyValue], prefix: &str) -> &'a str {
    let key = kvs.last().and_then(|kv| std::str::from_utf8(&kv.key).ok());
    key.and_then(|k| k.strip_prefix(prefix)).unwrap_or_default()
}
