//! Watches that survive the loss of a connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_stream::try_stream;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use skep_store::{Event, Revision, StoreError, WatchBatch};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::connect::{Endpoints, REQUEST_TIMEOUT};
use crate::convert::{bounds, revision};
use crate::etcdserverpb::watch_client::WatchClient;
use crate::etcdserverpb::watch_request::RequestUnion;
use crate::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

const RETRY: Duration = Duration::from_millis(250);

/// Watches a range, failing over between members. 0 means the revision after the newest one when
/// the stream is first polled.
///
/// Progress notifications are used when they arrive, but never awaited: etcd 3.5 sends none for a
/// watch that starts after the newest revision until the next write. A watch of all keys sees each
/// revision anyway.
pub(super) fn watch(
    endpoints: Arc<Endpoints>,
    start: Bytes,
    end: Option<Bytes>,
    from: Revision,
) -> impl Stream<Item = Result<WatchBatch, StoreError>> {
    let (key, range_end) = bounds(&start, end.as_ref());
    try_stream! {
        let mut next = from;
        let mut cluster = None;
        loop {
            let Ok(header) = endpoints.header().await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            let current = revision(Some(&header));
            match cluster {
                // The store was restored from a backup, so the watcher's state may be invalid.
                Some(before) if before != header.cluster_id => {
                    Err(StoreError::Failed { reason: "the store's cluster ID has changed".to_owned() })?;
                }
                Some(_) if next > current + 1 => Err(StoreError::FutureRevision { revision: next, current })?,
                _ => cluster = Some(header.cluster_id),
            }
            if next == 0 {
                next = current + 1;
            }
            let request = WatchCreateRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                start_revision: next.cast_signed(),
                progress_notify: true,
                prev_kv: true,
                ..WatchCreateRequest::default()
            };
            let (at, why) = match open(&endpoints, request).await {
                (at, Err(status)) => (at, status),
                (at, Ok(mut responses)) => loop {
                    let response = match responses.message().await {
                        Ok(Some(response)) => response,
                        Ok(None) => break (at, Status::unavailable("the stream has ended")),
                        Err(status) => break (at, status),
                    };
                    if response.compact_revision > 0 {
                        let compact_revision = response.compact_revision.cast_unsigned();
                        Err(StoreError::Compacted { compact_revision })?;
                    }
                    if response.canceled {
                        break (at, Status::unavailable(response.cancel_reason));
                    }
                    for batch in batches(response, next) {
                        next = batch.revision + 1;
                        yield batch;
                    }
                },
            };
            tracing::info!(reason = why.message(), next, "store watch interrupted; resuming");
            endpoints.leave(at);
            tokio::time::sleep(RETRY).await;
        }
    }
}

async fn open(
    endpoints: &Endpoints,
    request: WatchCreateRequest,
) -> (usize, Result<Streaming<WatchResponse>, Status>) {
    let (at, channel) = endpoints.current();
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(request)),
    };
    // The watch ends when the request stream does.
    let mut request = Request::new(stream::iter([request]).chain(stream::pending()));
    // A partitioned member cancels the watch.
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let opened = match tokio::time::timeout(REQUEST_TIMEOUT, client.watch(request)).await {
        Ok(opened) => opened.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("request timed out")),
    };
    (at, opened)
}

/// One batch per revision. A response without events reports the watch's progress.
fn batches(response: WatchResponse, next: Revision) -> VecDeque<WatchBatch> {
    let mut batches: VecDeque<WatchBatch> = VecDeque::new();
    let reached = revision(response.header.as_ref());
    if response.events.is_empty() && !response.created && reached >= next {
        batches.push_back(WatchBatch {
            revision: reached,
            events: Vec::new(),
        });
    }
    for event in response.events.into_iter().map(Event::from) {
        let revision = match &event {
            Event::Put { kv, .. } => kv.mod_revision,
            Event::Delete { revision, .. } => *revision,
        };
        match batches
            .back_mut()
            .filter(|batch| batch.revision == revision)
        {
            Some(batch) => batch.events.push(event),
            None => batches.push_back(WatchBatch {
                revision,
                events: vec![event],
            }),
        }
    }
    batches
}
