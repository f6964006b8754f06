//! Watches: a stream of changes, as lines of JSON or as length-prefixed protobuf messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::{Response, StatusCode};
use skep_clock::InstantExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache::{Event, Subscription};
use crate::metrics;
use crate::object::Cached;
use crate::object::watch_event::EventKind;
use crate::request::Selection;
use crate::request::query::ListOptions;
use crate::resource::encoder::ResponseEncoder;
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};
use crate::storage::Storage;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);

/// How long after its timeout a watch may still send its last bookmark.
const GRACE: Duration = Duration::from_secs(1);

/// The minimum duration of a watch without a timeout. Jitter of up to the same length is added, so
/// that clients do not all reconnect together.
const MIN_REQUEST_TIMEOUT_SECONDS: u64 = 1_800;

/// Where a watch starts.
enum WatchStart {
    /// With the existing objects. `true` adds a bookmark after them.
    Snapshot(bool),
    /// After a revision.
    After(u64),
    /// With the next change.
    Now,
}

pub(crate) async fn watch(
    storage: &Arc<Storage>,
    encoder: ResponseEncoder,
    selection: Selection,
    options: ListOptions,
    stop: CancellationToken,
) -> Result<Response<Body>, ApiError> {
    let start = match (options.send_initial_events, options.resource_version) {
        (Some(true), _) => WatchStart::Snapshot(true),
        (Some(false), None | Some(0)) => WatchStart::Now,
        (None, None | Some(0)) => WatchStart::Snapshot(false),
        (_, Some(version)) => WatchStart::After(version),
    };
    if matches!(start, WatchStart::Snapshot(_)) || options.resource_version.is_none() {
        super::wait_until_fresh(storage, &encoder.served, options.resource_version).await?;
    }
    if matches!(start, WatchStart::Snapshot(_)) {
        storage
            .cache
            .check_readable(&encoder.served, &selection.prefix)?;
    }
    let shard = storage.cache.shard(&encoder.served);
    let from = match start {
        WatchStart::Snapshot(_) => None,
        WatchStart::After(version) => Some(version),
        WatchStart::Now => Some(storage.cache.revision(shard)),
    };
    let content_type = encoder.output.stream_type();
    let subscription = match storage
        .cache
        .subscribe(&encoder.served, selection.candidates(), from)
    {
        Ok(subscription) => subscription,
        Err(floor) => {
            let message = format!(
                "too old resource version: {} ({})",
                from.unwrap_or(0),
                floor.0
            );
            let line = encoder.error(&ApiError::expired(message));
            return Ok(response::with_type(
                StatusCode::OK,
                content_type,
                response::full(line),
            ));
        }
    };
    let watcher = Watcher {
        storage: Arc::clone(storage),
        metrics: metrics::WatchMetrics::new(&encoder.served),
        revisions: storage.cache.revisions(shard),
        mark_end: matches!(start, WatchStart::Snapshot(true)),
        from: from.unwrap_or(0),
        sent: 0,
        bookmarks: options.bookmarks,
        timeout: timeout(options.timeout_seconds),
        headings: true,
        encoder,
        selection,
    };
    // A hanging conversion webhook must not keep the watch open.
    let end = tokio::time::sleep(watcher.timeout.saturating_add(GRACE));
    let body = response::streamed(watcher.stream(subscription, stop).take_until(end));
    Ok(response::with_type(StatusCode::OK, content_type, body))
}

fn timeout(requested: Option<u64>) -> Duration {
    let seconds = requested.unwrap_or_else(|| {
        MIN_REQUEST_TIMEOUT_SECONDS + rand::random::<u64>() % MIN_REQUEST_TIMEOUT_SECONDS
    });
    // The bound keeps the addition to the clock from overflowing.
    Duration::from_secs(seconds.min(86_400))
}

struct Watcher {
    storage: Arc<Storage>,
    metrics: metrics::WatchMetrics,
    encoder: ResponseEncoder,
    selection: Selection,
    revisions: tokio::sync::watch::Receiver<u64>,
    /// The client knows all changes up to this revision.
    from: u64,
    /// The last revision sent.
    sent: u64,
    bookmarks: bool,
    /// Whether a bookmark marks the end of the initial events.
    mark_end: bool,
    timeout: Duration,
    /// Whether a table still needs its column definitions.
    headings: bool,
}

impl Watcher {
    fn stream(
        mut self,
        mut subscription: Subscription,
        stop: CancellationToken,
    ) -> impl futures::Stream<Item = Result<Bytes, BoxError>> + Send {
        async_stream::stream! {
            let end = Instant::now().plus(self.timeout);
            let items = self.storage.converter.convert(&self.encoder.served, std::mem::take(&mut subscription.items));
            let items = match items.await {
                Ok(items) => items,
                Err(error) => {
                    yield Ok(self.encoder.error(&error));
                    return;
                }
            };
            for item in items {
                if self.selection.matches(&item) {
                    self.metrics.sent();
                    yield Ok(self.line(EventKind::Added, &item));
                }
            }
            if self.mark_end {
                yield Ok(self.encoder.bookmark(subscription.revision, true));
            }
            let missed = std::mem::take(&mut subscription.missed);
            if let Err(error) = self.convert(&missed).await {
                yield Ok(self.encoder.error(&error));
                return;
            }
            for event in missed {
                if let Some(line) = self.event_line(&event) {
                    yield Ok(line);
                }
            }
            let next_bookmark = move || end.min(Instant::now().plus(BOOKMARK_EVERY));
            let mut due = Box::pin(tokio::time::sleep_until(next_bookmark()));
            loop {
                let woken = tokio::select! {
                    event = subscription.events.recv() => Some(event),
                    () = &mut due => None,
                    () = stop.cancelled() => break,
                };
                match woken {
                    Some(Some(event)) => {
                        if let Err(error) = self.convert(std::slice::from_ref(&event)).await {
                            yield Ok(self.encoder.error(&error));
                            return;
                        }
                        if let Some(line) = self.event_line(&event) {
                            yield Ok(line);
                        }
                        continue;
                    }
                    // The watcher was too slow or the cache was reloaded. The client resumes from
                    // the last revision it has.
                    Some(None) => break,
                    None => {}
                }
                if self.bookmarks {
                    // Changes up to this revision were queued before it was published.
                    let revision = *self.revisions.borrow();
                    while let Ok(event) = subscription.events.try_recv() {
                        if let Err(error) = self.convert(std::slice::from_ref(&event)).await {
                            yield Ok(self.encoder.error(&error));
                            return;
                        }
                        if let Some(line) = self.event_line(&event) {
                            yield Ok(line);
                        }
                    }
                    yield Ok(self.encoder.bookmark(revision.max(self.sent), false));
                }
                if Instant::now() >= end {
                    break;
                }
                due.as_mut().reset(next_bookmark());
            }
        }
    }

    fn line(&mut self, kind: EventKind, object: &Cached) -> Bytes {
        let headings = std::mem::replace(&mut self.headings, false);
        self.encoder.event(kind, object, headings)
    }

    /// Makes sure that the objects of events have the watcher's version.
    async fn convert(&self, events: &[Arc<Event>]) -> Result<(), ApiError> {
        if !self.encoder.served.strategy.has_converter() {
            return Ok(());
        }
        let changes = events.iter().map(|event| &event.change);
        let objects: Vec<_> = changes
            .flat_map(|change| change.before.iter().chain([&change.object]))
            .cloned()
            .collect();
        self.storage
            .converter
            .prepare(&self.encoder.served, &objects)
            .await
    }

    /// The event as this watcher sees it. An object that starts to match is `ADDED`, and one that
    /// stops matching is `DELETED`.
    fn event_line(&mut self, event: &Event) -> Option<Bytes> {
        let change = &event.change;
        if change.object.revision <= self.from {
            return None;
        }
        self.sent = change.object.revision;
        let object = change.object.converted()?;
        let before = change.before.as_ref().and_then(|before| before.converted());
        let was = before.is_some_and(|before| self.selection.matches(before));
        let is = change.kind != EventKind::Deleted && self.selection.matches(object);
        let kind = match (was, is) {
            (false, true) => EventKind::Added,
            (true, true) => EventKind::Modified,
            (true, false) if change.kind == EventKind::Deleted => EventKind::Deleted,
            (true, false) => {
                self.metrics.sent();
                let gone = before?.deleted_at(change.object.revision);
                return Some(self.line(EventKind::Deleted, &gone));
            }
            (false, false) => return None,
        };
        self.metrics.sent();
        Some(match self.encoder.shared_form() {
            Some(form) => event.line(form, kind, || self.line(kind, object)),
            None => self.line(kind, object),
        })
    }
}
