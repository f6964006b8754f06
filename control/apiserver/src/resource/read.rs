//! Reads: gets, lists, watches.

use std::sync::Arc;

use http::{Response, StatusCode};
use skep_store::StoreError;

use super::encoder::{ListMeta, ResponseEncoder};
use crate::object::{Cached, Served};
use crate::request::Selection;
use crate::request::query::{ListOptions, VersionMatch};
use crate::response::Body;
use crate::response::status::ApiError;
use crate::storage::{Storage, Target, definition_changed, store_error};

mod history;
mod token;
mod watch;

use history::PageError;
use token::Token;
pub(crate) use watch::watch;

/// Gets an object. `version` is the oldest acceptable resource version.
pub(crate) async fn get(
    storage: &Storage,
    encoder: &ResponseEncoder,
    target: &Target,
    version: Option<u64>,
) -> Result<Response<Body>, ApiError> {
    wait_until_fresh(storage, &target.served, version).await?;
    let object = storage.cached(target).await?;
    Ok(encoder.object(StatusCode::OK, &object))
}

/// Waits until the cache is recent enough: `None` means as recent as the store, and 0 any state.
async fn wait_until_fresh(
    storage: &Storage,
    served: &Served,
    version: Option<u64>,
) -> Result<(), ApiError> {
    let shard = storage.cache.shard(served);
    match version {
        None => storage.catch_up_shard(shard).await,
        Some(version) => storage
            .cache
            .wait_for(shard, version)
            .await
            .map_err(|behind| ApiError::version_too_large(version, behind.0)),
    }
}

struct Page {
    revision: u64,
    items: Vec<Arc<Cached>>,
    /// The key at which the next page starts.
    next: Option<String>,
    remaining: Option<usize>,
}

pub(crate) async fn list(
    storage: &Storage,
    encoder: &ResponseEncoder,
    selection: &Selection,
    options: &ListOptions,
) -> Result<Response<Body>, ApiError> {
    let (meta, items) = page(storage, encoder, selection, options).await?;
    Ok(encoder.list(&meta, items))
}

/// The metadata and the items of a list.
pub(crate) async fn page(
    storage: &Storage,
    encoder: &ResponseEncoder,
    selection: &Selection,
    options: &ListOptions,
) -> Result<(ListMeta, Vec<Arc<Cached>>), ApiError> {
    let page = if !options.continue_token.is_empty() {
        next_page(storage, encoder, selection, options).await?
    } else if let Some(revision) = exact(options) {
        let from = Token {
            revision,
            start: String::new(),
            remaining: None,
        };
        let page = history::page(storage, &encoder.served, selection, &from, options.limit).await;
        page.map_err(|error| match error {
            PageError::Conversion(error) => error,
            PageError::Store(StoreError::Compacted { .. }) => {
                ApiError::expired("The resourceVersion for the provided list is too old.")
            }
            PageError::Store(StoreError::FutureRevision { current, .. }) => {
                ApiError::version_too_large(revision, current)
            }
            PageError::Store(other) => store_error(&other),
        })?
    } else {
        wait_until_fresh(storage, &encoder.served, options.resource_version).await?;
        cached(storage, encoder, selection, options.limit).await?
    };
    let continue_token = page.next.map(|start| {
        Token {
            revision: page.revision,
            start,
            remaining: page.remaining,
        }
        .encode()
    });
    let meta = ListMeta {
        revision: page.revision,
        continue_token,
        remaining: page.remaining,
    };
    Ok((meta, page.items))
}

/// The revision, if the list must come from exactly that one.
fn exact(options: &ListOptions) -> Option<u64> {
    let version = options.resource_version.filter(|v| *v > 0)?;
    match options.version_match {
        Some(VersionMatch::Exact) => Some(version),
        // By upstream's rules, a list with a limit is read at the exact version.
        None if options.limit > 0 => Some(version),
        _ => None,
    }
}

async fn cached(
    storage: &Storage,
    encoder: &ResponseEncoder,
    selection: &Selection,
    limit: usize,
) -> Result<Page, ApiError> {
    storage
        .cache
        .check_readable(&encoder.served, &selection.prefix)?;
    let (snapshot, others) = match limit > 0 && selection.is_everything() {
        true => storage
            .cache
            .first(&encoder.served, &selection.prefix, limit),
        false => (
            storage
                .cache
                .list_of(&encoder.served, &selection.candidates()),
            0,
        ),
    };
    if !snapshot.served {
        return Err(definition_changed(&encoder.served));
    }
    let mut items = snapshot.items;
    if !selection.is_everything() {
        items = storage.converter.convert(&encoder.served, items).await?;
        items.retain(|item| selection.matches(item));
    }
    let mut next = None;
    let mut remaining = None;
    if limit > 0 && items.len() + others > limit {
        remaining = selection.is_everything().then_some(others);
        items.truncate(limit);
        next = items.last().map(|last| after(&last.key));
    }
    let items = storage.converter.convert(&encoder.served, items).await?;
    Ok(Page {
        revision: snapshot.revision,
        items,
        next,
        remaining,
    })
}

async fn next_page(
    storage: &Storage,
    encoder: &ResponseEncoder,
    selection: &Selection,
    options: &ListOptions,
) -> Result<Page, ApiError> {
    if options.resource_version.is_some_and(|v| v > 0) {
        return Err(ApiError::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    let token = Token::decode(&options.continue_token)?;
    let revision = match token.revision {
        // Such a token comes with a 410. The list continues with the current objects.
        0 => storage
            .store_of(&encoder.served)
            .read_index()
            .await
            .map_err(|e| store_error(&e))?,
        revision => revision,
    };
    let token = Token { revision, ..token };
    let page = history::page(storage, &encoder.served, selection, &token, options.limit).await;
    page.map_err(|error| match error {
        PageError::Conversion(error) => error,
        PageError::Store(StoreError::Compacted { .. }) => {
            let token = Token {
                revision: 0,
                start: token.start.clone(),
                remaining: None,
            }
            .encode();
            ApiError::expired(token::INCONSISTENT).with_continue(token)
        }
        PageError::Store(StoreError::FutureRevision { .. }) => {
            ApiError::bad_request("continue key is not valid: unknown revision")
        }
        PageError::Store(other) => store_error(&other),
    })
}

/// The next possible key.
fn after(key: &str) -> String {
    format!("{key}\0")
}
