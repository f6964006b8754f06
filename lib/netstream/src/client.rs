//! A node's client of the network stream.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use skep_clock::InstantExt as _;
use skep_fair::FairPool;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::WatchStream;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;

use crate::fallback;
use crate::replica::Replica;
use crate::v1::network_client::NetworkClient;
use crate::v1::{
    Commit, FindPodRequest, FindPodResponse, FollowRequest, Partial, Phase, WaitRequest,
    WaitResponse, WakeRequest,
};

/// How long the start, the availability or the termination of a pod waits for other nodes. The pod
/// then goes on, and gets an Event that names them.
#[doc(alias = "limit")]
pub const WAIT_MAX: Duration = Duration::from_secs(10);

/// A node's concurrent requests to wake a Service. Further ones are refused, and repeated later.
#[doc(alias = "limit")]
pub const WAKES_MAX: usize = 16;

const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after its timeout the response to a wait may arrive.
const WAIT_SLACK: Duration = Duration::from_millis(500);
/// The largest part of an update. The last one may list the hashes of all entries.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The bounds of the exponential backoff between connection attempts, before jitter.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(4);
/// The timeout for a stream's response headers.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a node with plain watches checks whether its server has been upgraded.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const FIND_TIMEOUT: Duration = Duration::from_millis(500);

/// HTTP/2 requests to an API server, with the node's credentials.
pub type Transport = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, std::io::Error>;

/// The receiver of a node's updates.
pub trait Sink: Send + Sync {
    /// The revision and the digest of the last update, or zeros to get a snapshot.
    fn position(&self) -> (u64, u64);

    /// Applies an update with encoded entries.
    ///
    /// # Errors
    /// The result would not be the server's state. Nothing has changed.
    fn apply(&self, entries: Vec<Bytes>, commit: &Commit) -> Result<(), Diverged>;

    /// The revision that is in force.
    fn marked(&self) -> watch::Receiver<u64>;

    /// A later revision that is in force for most namespaces.
    fn partial(&self) -> watch::Receiver<Option<Partial>> {
        watch::channel(None).1
    }
}

/// An update does not fit the node's entries.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node's state differs from the server's")]
pub struct Diverged;

/// The result of [`Client::wait`].
#[derive(Debug, Default)]
pub struct Waited {
    /// After a timeout: what had not happened, as a sentence.
    pub problem: Option<String>,
    /// Whether a Service is known to select the pod.
    pub has_service: bool,
}

/// A node's client of the network stream. Clones share it.
#[derive(Clone)]
pub struct Client(Arc<Shared>);

struct Shared {
    transport: Transport,
    waits: FairPool,
    /// Whether the server is too old for the stream.
    is_unsupported: AtomicBool,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// A client that has not connected yet.
    pub fn new(transport: Transport) -> Self {
        Self(Arc::new(Shared {
            transport,
            waits: FairPool::new(skep_shares::POD_WAITS),
            is_unsupported: AtomicBool::new(false),
        }))
    }

    /// Keeps a replica up to date, and never returns. While the server is too old for the stream,
    /// it uses plain watches of `api`.
    #[inline(never)]
    pub fn run<'a>(&'a self, replica: &'a Replica, api: &'a kube::Client) -> BoxFuture<'a, ()> {
        // Boxed, so that it is compiled in this crate (ADR 361).
        Box::pin(self.run_unboxed(replica, api))
    }

    async fn run_unboxed(&self, replica: &Replica, api: &kube::Client) {
        loop {
            self.follow(replica).await;
            tracing::info!(
                "the API server has no network stream; using watches until it is upgraded"
            );
            self.0.is_unsupported.store(true, Ordering::Relaxed);
            let watching = async {
                loop {
                    fallback::watch_once(api, replica).await;
                }
            };
            tokio::select! {
                () = watching => {}
                () = self.until_supported() => {}
            }
            self.0.is_unsupported.store(false, Ordering::Relaxed);
        }
    }

    /// Follows the stream, and reconnects with backoff. Returns if the server does not have it.
    pub async fn follow(&self, sink: &impl Sink) {
        let mut backoff = RETRY_MIN;
        loop {
            let began = Instant::now();
            match self.stream(sink).await {
                Err(status) if is_unsupported(&status) => return,
                Err(status) => tracing::warn!(
                    error = describe(&status),
                    "network stream failed; reconnecting"
                ),
                Ok(()) => tracing::debug!("network stream ended; reconnecting"),
            }
            backoff = if began.elapsed() > RETRY_MAX {
                RETRY_MIN
            } else {
                backoff.saturating_mul(2).min(RETRY_MAX)
            };
            sleep(skep_clock::fraction(
                backoff,
                rand::random_range(50..100),
                100,
            ))
            .await;
        }
    }

    /// Waits until the nodes that a pod concerns are ready for its next phase, for at most
    /// `longest` or [`WAIT_MAX`]. `addresses` are those of its sandbox. Returns at once if the
    /// server is too old.
    pub async fn wait(
        &self,
        phase: Phase,
        pod: &Pod,
        addresses: &[IpAddr],
        longest: Duration,
    ) -> Waited {
        let deadline = Instant::now().plus(longest.min(WAIT_MAX));
        let mut request = WaitRequest {
            phase: phase.into(),
            namespace: pod.namespace().unwrap_or_default(),
            name: pod.name_any(),
            uid: pod.uid().unwrap_or_default(),
            revision: pod
                .resource_version()
                .and_then(|text| text.parse().ok())
                .unwrap_or(0),
            labels: pod.labels().clone(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
            timeout_ms: 0,
        };
        let mut failure = "timed out".to_owned();
        let attempts = async {
            let _permit = self.0.waits.acquire(&request.namespace).await;
            while self.is_supported() {
                request.timeout_ms = deadline
                    .duration_since(Instant::now())
                    .as_millis()
                    .try_into()
                    .unwrap_or(0);
                match self.grpc().wait(request.clone()).await {
                    Ok(response) => return response.into_inner(),
                    Err(status) if is_unsupported(&status) => break,
                    Err(status)
                        if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange) =>
                    {
                        return WaitResponse {
                            problem: describe(&status),
                            has_service: false,
                        };
                    }
                    Err(status) => failure = describe(&status),
                }
                sleep(RETRY_MIN).await;
            }
            WaitResponse::default()
        };
        match timeout_at(deadline.plus(WAIT_SLACK), attempts).await {
            Ok(WaitResponse {
                problem,
                has_service,
            }) => Waited {
                problem: (!problem.is_empty()).then_some(problem),
                has_service,
            },
            Err(_) => Waited {
                problem: Some(format!("the API server did not respond: {failure}")),
                has_service: false,
            },
        }
    }

    /// Whether the node acknowledges revisions. It does not while its server is too old.
    pub fn is_supported(&self) -> bool {
        !self.0.is_unsupported.load(Ordering::Relaxed)
    }

    /// Looks up a pod of the cluster. `None` if the server does not respond in time.
    pub async fn find_pod(&self, request: FindPodRequest) -> Option<FindPodResponse> {
        Some(
            timeout(FIND_TIMEOUT, self.grpc().find_pod(request))
                .await
                .ok()?
                .ok()?
                .into_inner(),
        )
    }

    /// Reports a connection that waits for a Service to wake. Returns whether the policies would
    /// allow it. Repeat the call while the connection waits.
    ///
    /// # Errors
    /// The server is unreachable or busy, or does not know the Service or the client yet.
    pub async fn wake(&self, request: WakeRequest) -> Result<bool, Status> {
        let response = timeout(WAKE_TIMEOUT, self.grpc().wake(request)).await;
        Ok(response
            .map_err(|_| Status::deadline_exceeded("timed out"))??
            .into_inner()
            .is_allowed)
    }

    fn grpc(&self) -> NetworkClient<Transport> {
        NetworkClient::new(self.0.transport.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn until_supported(&self) {
        loop {
            sleep(PROBE_INTERVAL).await;
            if self.find_pod(FindPodRequest::default()).await.is_some() {
                return;
            }
        }
    }

    /// One stream, until it ends.
    async fn stream(&self, sink: &impl Sink) -> Result<(), Status> {
        let (revision, digest) = sink.position();
        // Acknowledgements begin after the first update. Earlier marks may be of another history.
        let (begin, begun) = tokio::sync::oneshot::channel::<Marks>();
        let later = stream::once(begun).flat_map(|marks| stream::iter(marks).flat_map(acks));
        let requests = stream::iter([FollowRequest {
            revision,
            digest,
            partial: None,
            accepts_patches: true,
        }])
        .chain(later);
        let opened = timeout(OPEN_TIMEOUT, self.grpc().follow(requests)).await;
        let mut updates = opened
            .map_err(|_| Status::deadline_exceeded("timed out"))??
            .into_inner();
        let mut entries = Vec::new();
        let mut begin = Some(begin);
        while let Some(mut update) = updates.message().await? {
            entries.append(&mut update.entries);
            let Some(commit) = update.commit else {
                continue;
            };
            let applied = sink.apply(std::mem::take(&mut entries), &commit);
            applied.map_err(|error| Status::data_loss(error.to_string()))?;
            if let Some(begin) = begin.take() {
                tracing::debug!(
                    from = revision,
                    to = commit.revision,
                    "network stream opened"
                );
                let _ended = begin.send((sink.marked(), sink.partial()));
            }
        }
        Ok(())
    }
}

/// [`Sink::marked`] and [`Sink::partial`].
type Marks = (watch::Receiver<u64>, watch::Receiver<Option<Partial>>);

/// The current acknowledgement, and one after each change.
fn acks((marked, partial): Marks) -> impl Stream<Item = FollowRequest> + Send {
    let changes = stream::select(
        WatchStream::new(marked.clone()).map(drop),
        WatchStream::from_changes(partial.clone()).map(drop),
    );
    changes.map(move |()| FollowRequest {
        revision: *marked.borrow(),
        partial: partial.borrow().clone(),
        ..FollowRequest::default()
    })
}

/// An older server answers with 403 or 404. A server with the stream never uses these codes.
fn is_unsupported(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unimplemented)
}

/// The message of a status, and its root cause.
fn describe(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes.last().map_or_else(
        || status.message().to_owned(),
        |cause| format!("{}: {cause}", status.message()),
    )
}
