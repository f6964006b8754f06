//! The `Watch` service. All of a client's watches can share a response stream. Responses are
//! computed as the client reads them, so a slow client delays nobody.

mod dispatch;

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_stream::stream;
use futures::stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt};
use prost::Message;
use skep_store::{Event, Revision, StoreError, WatchBatch};
use tonic::{Request, Response, Status, Streaming};

pub(super) use self::dispatch::SharedDispatcher;
use self::dispatch::{Dispatcher, Interest};
use super::Frontend;
use crate::convert::{end, error_status};
use crate::etcdserverpb::watch_create_request::FilterType;
use crate::etcdserverpb::watch_request::RequestUnion;
use crate::etcdserverpb::watch_server::Watch;
use crate::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::mvccpb;

/// The interval of progress notifications on quiet watches that request them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of revisions in one response.
const REVISIONS_MAX: usize = 64;
/// The maximum response size for clients that accept fragments.
const FRAGMENT_BYTES: usize = 2 << 20;
/// The ID for no watch, or for all watches.
const NO_ID: i64 = -1;

#[tonic::async_trait]
impl Watch for Frontend {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let responses = Watches::new(self.clone()).responses(request.into_inner());
        Ok(Response::new(responses.boxed()))
    }
}

type Batches = BoxStream<'static, (i64, Vec<Result<WatchBatch, StoreError>>)>;

/// The watches of a stream.
struct Watches {
    frontend: Frontend,
    dispatcher: Arc<Dispatcher>,
    batches: SelectAll<Batches>,
    watches: HashMap<i64, OneWatch>,
    next_id: i64,
    /// The revision that all watches must reach before a progress request is answered.
    progress: Option<Revision>,
}

struct OneWatch {
    stop: AbortHandle,
    request: WatchCreateRequest,
    interest: Interest,
    /// The client has all events up to this revision. An idle watch may be further ahead.
    reached: Revision,
    /// Whether the watch got events since the last progress notification.
    is_busy: bool,
}

impl Watches {
    fn new(frontend: Frontend) -> Watches {
        let dispatcher = frontend.dispatcher.get(&frontend.store);
        Watches {
            frontend,
            dispatcher,
            batches: SelectAll::new(),
            watches: HashMap::new(),
            next_id: 0,
            progress: None,
        }
    }

    fn responses(
        mut self,
        requests: Streaming<WatchRequest>,
    ) -> impl stream::Stream<Item = Result<WatchResponse, Status>> {
        stream! {
            // A client that has closed its request stream still reads responses.
            let mut requests = requests.chain(stream::pending());
            let mut report = tokio::time::interval(PROGRESS_INTERVAL);
            let mut dispatched = self.dispatcher.progress();
            loop {
                // Polled after the watches, which may have silently become idle.
                let progress = poll_fn(|_| {
                    let reached = self.progress.filter(|goal| have_reached(&self.watches, &self.dispatcher, *goal));
                    reached.map_or(Poll::Pending, Poll::Ready)
                });
                let responses = tokio::select! {
                    biased;
                    Some(request) = requests.next() => request.map(|request| self.answer(request)),
                    Some((id, batches)) = self.batches.next() => self.events(id, batches),
                    revision = progress => Ok(vec![self.progressed(revision)]),
                    Ok(()) = dispatched.changed(), if self.progress.is_some() => continue,
                    _ = report.tick() => Ok(self.report()),
                };
                match responses {
                    Ok(responses) => {
                        for response in responses {
                            yield Ok(response);
                        }
                    }
                    Err(status) => {
                        yield Err(status);
                        break;
                    }
                }
                // A steady flow of events starves the branch above.
                if let Some(revision) = self.progress.filter(|goal| have_reached(&self.watches, &self.dispatcher, *goal)) {
                    yield Ok(self.progressed(revision));
                }
            }
        }
    }

    /// The response to the client's progress request.
    fn progressed(&mut self, revision: Revision) -> WatchResponse {
        self.progress = None;
        WatchResponse {
            header: self.frontend.header(revision),
            watch_id: NO_ID,
            ..Default::default()
        }
    }

    fn answer(&mut self, request: WatchRequest) -> Vec<WatchResponse> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => vec![self.create(create)],
            Some(RequestUnion::CancelRequest(cancel)) => {
                let Some(watch) = self.watches.remove(&cancel.watch_id) else {
                    return Vec::new();
                };
                watch.stop.abort();
                let header = self.frontend.current();
                let watch_id = cancel.watch_id;
                vec![WatchResponse {
                    header,
                    watch_id,
                    canceled: true,
                    ..Default::default()
                }]
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress = Some(self.frontend.store.revision());
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    fn create(&mut self, mut request: WatchCreateRequest) -> WatchResponse {
        let current = self.frontend.store.revision();
        let refused = |reason: &str| WatchResponse {
            header: self.frontend.header(current),
            watch_id: NO_ID,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        if request.key.is_empty() {
            request.key = bytes::Bytes::from_static(b"\0");
        }
        let until = end(&request.range_end);
        if until
            .as_ref()
            .is_some_and(|until| until.as_ref() != b"\0" && *until <= request.key)
        {
            return refused("mvcc: watcher range is empty");
        }
        if self.watches.contains_key(&request.watch_id) && request.watch_id != 0 {
            return refused("mvcc: duplicate watch ID provided on the WatchStream");
        }
        let Ok(start) = u64::try_from(request.start_revision) else {
            return refused("etcdserver: mvcc: required revision has been compacted");
        };
        if request.watch_id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            request.watch_id = self.next_id;
            self.next_id += 1;
        }
        let id = request.watch_id;
        let from = if start == 0 { current + 1 } else { start };
        let interest = self.dispatcher.interest(&request.key, until.as_ref());
        // Copy, because the request would retain its whole buffer.
        (request.key, request.range_end) = Default::default();
        let batches = self
            .dispatcher
            .watch(interest.clone(), from)
            .ready_chunks(REVISIONS_MAX);
        let (batches, stop) = stream::abortable(batches.map(move |batches| (id, batches)));
        self.batches.push(batches.boxed());
        // A watch on a future revision has missed nothing.
        self.watches.insert(
            id,
            OneWatch {
                stop,
                request,
                interest,
                reached: from - 1,
                is_busy: false,
            },
        );
        WatchResponse {
            header: self.frontend.header(current),
            watch_id: id,
            created: true,
            ..Default::default()
        }
    }

    /// The response for some revisions, fragmented if the client allows it. A watch error ends the
    /// watch, and a store error ends the stream.
    fn events(
        &mut self,
        id: i64,
        batches: Vec<Result<WatchBatch, StoreError>>,
    ) -> Result<Vec<WatchResponse>, Status> {
        // A cancelled watch may still have pending events.
        let Some(watch) = self.watches.get_mut(&id) else {
            return Ok(Vec::new());
        };
        let mut events = Vec::new();
        let mut compacted = None;
        for batch in batches {
            match batch {
                Ok(batch) => {
                    watch.reached = watch.reached.max(batch.revision);
                    events.extend(
                        batch
                            .events
                            .into_iter()
                            .filter_map(|event| watch.wanted(event)),
                    );
                }
                Err(StoreError::Compacted { compact_revision }) => {
                    compacted = Some(compact_revision + 1);
                }
                Err(error) => return Err(error_status(&error)),
            }
        }
        watch.is_busy |= !events.is_empty();
        let response = WatchResponse {
            header: self.frontend.header(watch.reached),
            watch_id: id,
            ..Default::default()
        };
        let mut responses = match events.is_empty() {
            true => Vec::new(),
            false if watch.request.fragment => fragments(&response, events),
            false => vec![WatchResponse {
                events,
                ..response.clone()
            }],
        };
        if let Some(first) = compacted {
            self.watches.remove(&id);
            let header = self.frontend.current();
            let compact_revision = first.cast_signed();
            responses.push(WatchResponse {
                header,
                canceled: true,
                compact_revision,
                ..response
            });
        }
        Ok(responses)
    }

    fn report(&mut self) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        for (id, watch) in &mut self.watches {
            let reached = (watch.request.progress_notify && !watch.is_busy)
                .then(|| watch.reached(&self.dispatcher));
            // A watch on a future revision reports nothing yet.
            if let Some(reached) =
                reached.filter(|reached| *reached <= self.frontend.store.revision())
            {
                responses.push(WatchResponse {
                    header: self.frontend.header(reached),
                    watch_id: *id,
                    ..Default::default()
                });
            }
            watch.is_busy = false;
        }
        responses
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.watches.values().for_each(|watch| watch.stop.abort());
    }
}

impl OneWatch {
    /// The revision up to which the client has all events.
    fn reached(&self, dispatcher: &Dispatcher) -> Revision {
        self.reached
            .max(dispatcher.idle_until(&self.interest).unwrap_or_default())
    }

    fn wanted(&self, event: Event) -> Option<mvccpb::Event> {
        let left_out = match &event {
            Event::Put { .. } => FilterType::Noput,
            Event::Delete { .. } => FilterType::Nodelete,
        };
        if self.request.filters().any(|filter| filter == left_out) {
            return None;
        }
        let mut event = mvccpb::Event::from(event);
        if !self.request.prev_kv {
            event.prev_kv = None;
        }
        Some(event)
    }
}

fn have_reached(
    watches: &HashMap<i64, OneWatch>,
    dispatcher: &Dispatcher,
    revision: Revision,
) -> bool {
    watches
        .values()
        .all(|watch| watch.reached(dispatcher) >= revision)
}

fn fragments(response: &WatchResponse, events: Vec<mvccpb::Event>) -> Vec<WatchResponse> {
    let mut fragments: Vec<WatchResponse> = Vec::new();
    let mut len: usize = 0;
    for event in events {
        len += event.encoded_len();
        match fragments.last_mut() {
            Some(last) if len <= FRAGMENT_BYTES => last.events.push(event),
            last => {
                last.into_iter().for_each(|last| last.fragment = true);
                len = event.encoded_len();
                fragments.push(WatchResponse {
                    events: vec![event],
                    ..response.clone()
                });
            }
        }
    }
    fragments
}
