//! The gRPC service for nodes.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use skep_apiserver::{Body, Caller, Site};
use skep_netmodel::ObjectName;
use skep_netstream::v1::network_server::{Network, NetworkServer, SERVICE_NAME};
use skep_netstream::v1::{
    Commit, FindPodRequest, FindPodResponse, FollowRequest, Update, WaitRequest, WaitResponse,
    WakeRequest, WakeResponse,
};
use skep_netstream::{WAIT_MAX, hash};
use skep_telemetry::{Buckets, Component, Counter, Histogram};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tower::Service as _;

use crate::follower::Follower;
use crate::hub::{Hub, tenant_of};
use crate::interest::NodeId;
use crate::pacer::Pacer;
use crate::state::State;
use crate::wake::Waker;
use crate::{site, wait};

/// A node may follow the stream if it may read this. The request also passes fairness and the audit
/// log, and gives the store's revision.
const AUTHORIZED_BY: &str = "/apis/discovery.k8s.io/v1/endpointslices?limit=1";
/// The size at which an update is split. Each stream keeps a buffer of this size.
const PART_BYTES: usize = 8 << 10;
/// The largest request. It has a pod's labels.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Labels of a pod that waits for nodes. A pod with more goes on at once, with an Event.
#[doc(alias = "limit")]
const LABELS_MAX: usize = 1_024;
/// A pod has one address of each family.
const ADDRESSES_MAX: usize = 8;
/// The least time between two acknowledgements that a stream records. Of those that came meanwhile,
/// it reads at most [`ACKS_MAX`] and records the last.
const ACK_INTERVAL: Duration = Duration::from_millis(1);
const ACKS_MAX: usize = 16;
/// The timeout for a stream's first request, and for the initial list after the server's start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A first update counts against the concurrent ones for at most this long, so that slow nodes do
/// not block others.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// A stream ends after this many seconds, so that it is authenticated and authorized again.
const LIFETIME_S: std::ops::Range<u64> = 1_800..3_600;

static PROPAGATION: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Latency from a commit to its acknowledgement by a node, for the oldest change of each acknowledgement";
    let buckets = Buckets::exponential(0.001, 2.0, 15);
    Component::ApiServer.registry().histogram(
        "skep_network_propagation_duration_seconds",
        help,
        &buckets,
    )
});
static SENT: LazyLock<Counter> = LazyLock::new(|| {
    let help = "Size of the entries that were sent to nodes";
    Component::ApiServer
        .registry()
        .counters("skep_network_sent_bytes", help)
        .get_or_create(&Vec::new())
        .clone()
});

pub(crate) struct StreamSite(pub(crate) Arc<Hub>, pub(crate) Arc<Waker>);

/// The service for one request of a node.
struct NodeService {
    hub: Arc<Hub>,
    waker: Arc<Waker>,
    caller: Caller,
    node: NodeId,
}

/// One stream of a node.
#[derive(Clone)]
struct Session {
    hub: Arc<Hub>,
    node: NodeId,
    serial: u64,
    end: CancellationToken,
}

impl Site for StreamSite {
    fn prefix(&self) -> &str {
        SERVICE_NAME
    }

    fn answer(
        &self,
        request: http::Request<Body>,
        caller: Caller,
    ) -> Pin<Box<dyn Future<Output = http::Response<Body>> + Send>> {
        let Some(node) = caller.node().map(hash) else {
            let refusal =
                Status::unauthenticated("the network stream needs a node's client certificate");
            return Box::pin(std::future::ready(refusal.into_http()));
        };
        let service = NetworkServer::new(NodeService {
            hub: Arc::clone(&self.0),
            waker: Arc::clone(&self.1),
            caller,
            node,
        });
        let answer = service
            .max_decoding_message_size(REQUEST_BYTES_MAX)
            .call(request);
        Box::pin(answer.map(|Ok(response)| response.map(boxed)))
    }
}

pub(crate) fn boxed(body: tonic::body::Body) -> Body {
    body.map_err(Into::into).boxed_unsync()
}

#[tonic::async_trait]
impl Network for NodeService {
    type FollowStream = BoxStream<'static, Result<Update, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let limits = self.hub.limits_of(self.node);
        let permit = Arc::clone(&limits.streams).try_acquire_owned();
        let permit =
            permit.map_err(|_| Status::resource_exhausted("the node has too many open streams"))?;
        // Nodes take `PermissionDenied` for an older server.
        let listed = site::list(&self.caller, AUTHORIZED_BY).await;
        let listed = listed.map_err(|refusal| {
            Status::unavailable(format!("list EndpointSlices: {}", refusal.status()))
        })?;
        let mut requests = request.into_inner();
        let mut revisions = self.hub.revision.subscribe();
        let opened = timeout(OPEN_TIMEOUT, async {
            // A node must not go back to an earlier state when it changes servers.
            let _ended = revisions
                .wait_for(|own| *own >= listed.revision)
                .await
                .is_err();
            requests.message().await
        });
        let hello = opened
            .await
            .map_err(|_| Status::unavailable("timed out"))??;
        let hello =
            hello.ok_or_else(|| Status::invalid_argument("the stream has no first request"))?;
        let serial = self.hub.serial.fetch_add(1, Ordering::Relaxed);
        let end = self.caller.stop_token().child_token();
        let session = Session {
            hub: Arc::clone(&self.hub),
            node: self.node,
            serial,
            end: end.clone(),
        };
        let follower = Follower::new(serial, hello, end);
        let wake = Arc::clone(&follower.wake);
        let urgent = Arc::clone(&follower.urgent);
        let mut state = self.hub.state.lock().await;
        if state.revision == 0 {
            return Err(Status::unavailable("the network's state is being loaded"));
        }
        state.connect(self.node, follower);
        drop(state);
        tokio::spawn(session.clone().read_acks(requests));
        // A replaced stream keeps its update until the node reads or closes it.
        let updates = session
            .updates(wake, urgent)
            .inspect(move |_| _ = (&limits, &permit));
        Ok(Response::new(updates.boxed()))
    }

    async fn wait(&self, request: Request<WaitRequest>) -> Result<Response<WaitResponse>, Status> {
        self.check_follows().await?;
        let request = request.into_inner();
        let limits = self.hub.limits_of(self.node);
        let _permit = limits
            .waits
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("too many waits"))?;
        if request.labels.len() > LABELS_MAX
            || request.addresses.len() > ADDRESSES_MAX
            || [&request.namespace, &request.name, &request.uid]
                .iter()
                .any(|it| it.len() > 253)
        {
            return Err(Status::invalid_argument(format!(
                "expected at most {LABELS_MAX} labels, {ADDRESSES_MAX} addresses, and names of at most 253 bytes"
            )));
        }
        let timeout = Duration::from_millis(request.timeout_ms.into()).min(WAIT_MAX);
        let mut services = None;
        let tenant = tenant_of(self.node);
        let waited = self.hub.wait(
            (&tenant, &request.namespace),
            request.revision,
            timeout,
            |state| {
                let select = || {
                    state
                        .services
                        .selecting(&request.namespace, &request.labels)
                        .cloned()
                        .collect::<Vec<_>>()
                };
                wait::plan_pod(
                    state,
                    self.node,
                    &request,
                    services.get_or_insert_with(select),
                )
            },
        );
        let waited = self
            .caller
            .stop_token()
            .run_until_cancelled_owned(waited)
            .await;
        let problem = waited
            .ok_or_else(|| Status::unavailable("the server is stopping"))?
            .err()
            .unwrap_or_default();
        Ok(Response::new(WaitResponse {
            problem,
            has_service: services.is_some_and(|all| !all.is_empty()),
        }))
    }

    async fn wake(&self, request: Request<WakeRequest>) -> Result<Response<WakeResponse>, Status> {
        let limits = self.hub.limits_of(self.node);
        let _permit = limits
            .wakes
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("too many wake requests"))?;
        self.check_follows().await?;
        let request = request.into_inner();
        let is_allowed = self.waker.wake(&self.hub, self.node, &request).await?;
        if is_allowed {
            self.hub
                .state
                .lock()
                .await
                .record_wake(self.node, &request.namespace, &request.name);
        }
        Ok(Response::new(WakeResponse { is_allowed }))
    }

    async fn find_pod(
        &self,
        request: Request<FindPodRequest>,
    ) -> Result<Response<FindPodResponse>, Status> {
        let FindPodRequest { address, name } = request.into_inner();
        // Nodes probe for the service with an empty request.
        if address.is_empty() && name.is_empty() {
            return Ok(Response::new(FindPodResponse::default()));
        }
        self.check_follows().await?;
        let find = |state: &State| {
            let owner = address
                .parse()
                .ok()
                .and_then(|address| state.interest.pod_at(address));
            let named = name
                .split_once('/')
                .map(|(namespace, name)| ObjectName::new(namespace, name));
            owner
                .map(AsRef::as_ref)
                .or(named.as_ref())
                .and_then(|name| {
                    let addresses = state
                        .interest
                        .pod(name)?
                        .addresses
                        .iter()
                        .map(ToString::to_string)
                        .collect();
                    Some(FindPodResponse {
                        name: name.to_string(),
                        addresses,
                    })
                })
        };
        Ok(Response::new(
            self.hub
                .read(&tenant_of(self.node), find)
                .await
                .unwrap_or_default(),
        ))
    }
}

impl NodeService {
    /// Only the stream is authorized, so the other calls depend on it.
    async fn check_follows(&self) -> Result<(), Status> {
        match self
            .hub
            .read(&tenant_of(self.node), |state| {
                state.followers.contains_key(&self.node)
            })
            .await
        {
            true => Ok(()),
            false => Err(Status::unavailable(
                "the node does not follow this server's network stream",
            )),
        }
    }
}

impl Session {
    /// Runs until the stream ends, and then removes the follower.
    async fn read_acks(self, requests: Streaming<FollowRequest>) {
        let mut requests = requests.ready_chunks(ACKS_MAX);
        let read = async {
            while let Some(Ok(request)) = requests.next().await.and_then(|mut all| all.pop()) {
                let lag = self.hub.state.lock().await.ack(
                    self.node,
                    self.serial,
                    request,
                    Instant::now(),
                );
                lag.inspect(|lag| PROPAGATION.observe(lag.as_secs_f64()));
                self.hub.request_evaluation();
                sleep(ACK_INTERVAL).await;
            }
        };
        let lifetime = Duration::from_secs(rand::random_range(LIFETIME_S));
        self.end.run_until_cancelled(timeout(lifetime, read)).await;
        self.hub
            .state
            .lock()
            .await
            .disconnect(self.node, self.serial);
        self.hub.request_evaluation();
    }

    /// An update is made when the connection takes it, so a slow node gets fewer and larger ones.
    /// The node thus decides when this stream is polled, so only separate tasks wait for what other
    /// nodes need too.
    fn updates(
        self,
        wake: Arc<Notify>,
        urgent: Arc<Notify>,
    ) -> BoxStream<'static, Result<Update, Status>> {
        let ended = self.end.clone().cancelled_owned();
        let guard = self.end.clone().drop_guard();
        let updates = async_stream::stream! {
            let _guard = guard;
            let mut head = self.hub.head.subscribe();
            let Ok(mut turn) = self.sync_turn().await.map(Some) else { return };
            let mut pacer = Pacer::default();
            loop {
                head.mark_unchanged();
                // This update has all urgent changes so far.
                let _was_urgent = urgent.notified().now_or_never();
                let flush = tokio::spawn(Arc::clone(&self.hub).flush(self.node, self.serial));
                let Ok(update) = flush.await else { return };
                let Some((entries, commit, pause)) = update else {
                    tokio::select! {
                        _ = head.changed() => {}
                        () = wake.notified() => {}
                    }
                    continue;
                };
                for part in parts(entries, commit) {
                    yield Ok(part);
                }
                drop(turn.take());
                pacer.wait(pause, &urgent).await;
            }
        };
        updates.take_until(ended).boxed()
    }

    /// Waits for the turn of a first update. It ends when the result is dropped, or at a timeout.
    fn sync_turn(&self) -> oneshot::Receiver<oneshot::Sender<()>> {
        let syncs = self.hub.syncs.clone();
        let tenant = tenant_of(self.node);
        let (begin, begun) = oneshot::channel();
        tokio::spawn(async move {
            let Ok(_permit) = syncs.acquire(&tenant).await else {
                return;
            };
            let (done, ended) = oneshot::channel();
            drop(begin.send(done));
            let _either = timeout(SYNC_TIMEOUT, ended).await;
        });
        begun
    }
}

fn parts(entries: Vec<Bytes>, commit: Commit) -> impl Iterator<Item = Update> {
    let mut entries = entries.into_iter().peekable();
    let mut commit = Some(commit);
    std::iter::from_fn(move || {
        commit.as_ref()?;
        let mut part = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|_| bytes < PART_BYTES) {
            bytes += entry.len();
            part.push(entry);
        }
        SENT.inc_by(bytes as u64);
        Some(Update {
            entries: part,
            commit: commit.take_if(|_| entries.peek().is_none()),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_stream_that_is_no_longer_polled_keeps_no_lock() {
        let hub = Arc::new(Hub::default());
        let session = Session {
            hub: Arc::clone(&hub),
            node: 1,
            serial: 1,
            end: CancellationToken::new(),
        };
        let guard = hub.state.lock().await;
        let mut updates = session.updates(Arc::default(), Arc::default());
        for _ in 0..4 {
            assert!(poll!(updates.next()).is_pending());
            tokio::task::yield_now().await;
        }
        drop(guard);
        timeout(OPEN_TIMEOUT, hub.read("other", |_| ()))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn many_requests_of_one_node_do_not_come_before_anothers() {
        let hub = Hub::default();
        let order = parking_lot::Mutex::new(String::new());
        let read = async |tenant| hub.read(tenant, |_| order.lock().push_str(tenant)).await;
        let guard = hub.state.lock().await;
        let mut all = pin!(futures::future::join_all(["a", "a", "a", "b"].map(read)));
        assert!(poll!(&mut all).is_pending());
        drop(guard);
        all.await;
        assert_eq!(*order.lock(), "abaa");
    }
}
