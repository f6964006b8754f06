//! The API servers of the cluster, and a client that uses one of them until it fails.
//!
//! The node learns the servers from the endpoints of the Service `kubernetes`, and keeps them on
//! disk: later it finds the cluster even if the server that it joined is gone.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body::{Frame, SizeHint};
use kube::api::Api;
use kube::client::Body;
use kube::{Client, Error as ApiError};
use parking_lot::RwLock;
use skep_netmodel::slice::Slice;
use skep_telemetry::Component;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::Channel;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::client::{channel, on_channel, root_cause};
use crate::error::Error;
use crate::keypair::{KeyPair, write_private};
use crate::options::Options;

/// The file with the known servers, one per line.
const FILE: &str = "servers";

/// The interval between health checks of the current server, which also refresh the server list.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval after a failed check.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The node fails over after this many consecutive failed checks.
const FAILURES_MAX: u32 = 2;
/// The watches on each connection to a server, which allows 250 streams. The first connection also
/// carries all other requests. The others are opened when they are needed.
const WATCHES: [usize; 5] = [64, 240, 240, 240, 240];
/// The error of requests that were in progress at a failover.
const LEFT: &str = "the API server has failed";

/// An API client that moves to another server if its own cannot be reached. Its certificate can be
/// replaced. New requests use the new certificate, running ones keep their connections.
#[derive(Clone)]
pub(crate) struct ClusterClient(Arc<Shared>);

struct Shared {
    file: PathBuf,
    /// The servers that the operator configured.
    given: Vec<String>,
    state: RwLock<State>,
    reconnecting: tokio::sync::Mutex<()>,
}

struct State {
    ca_pem: String,
    pair: KeyPair,
    /// The servers, in the order in which they are tried.
    known: Vec<String>,
    current: Arc<Connected>,
}

/// The server in use.
struct Connected {
    server: String,
    channel: Channel,
    /// A client on `channel`.
    client: Client,
    /// The connections of [`WATCHES`], with their free streams.
    watches: [(OnceCell<Client>, Arc<Semaphore>); WATCHES.len()],
    /// Cancelled on failover. Watches would otherwise wait for a dead peer.
    left: CancellationToken,
}

/// Sends gRPC requests to the server in use.
pub type Transport =
    BoxCloneSyncService<Request<tonic::body::Body>, Response<tonic::body::Body>, io::Error>;

impl Connected {
    fn new(server: &str, channel: Channel, left: CancellationToken) -> Arc<Self> {
        let client = on_channel(channel.clone());
        let mut first = Some(client.clone());
        let watches = WATCHES.map(|streams| {
            (
                OnceCell::new_with(first.take()),
                Arc::new(Semaphore::new(streams)),
            )
        });
        Arc::new(Self {
            server: server.to_owned(),
            client,
            channel,
            watches,
            left,
        })
    }
}

impl ClusterClient {
    pub(crate) async fn new(options: &Options, ca_pem: &str, pair: KeyPair) -> Result<Self, Error> {
        let file = options.dir.join(FILE);
        let kept = fs::read_to_string(&file).unwrap_or_default();
        let known = merged(&options.servers, kept.lines());
        let first = known.first().ok_or(Error::NoServer)?;
        let current = Connected::new(
            first,
            channel(first, ca_pem, &pair).await?,
            CancellationToken::new(),
        );
        let state = RwLock::new(State {
            ca_pem: ca_pem.to_owned(),
            pair,
            known,
            current,
        });
        Ok(Self(Arc::new(Shared {
            file,
            given: options.servers.clone(),
            state,
            reconnecting: Default::default(),
        })))
    }

    /// Replaces the client certificate.
    pub(crate) async fn replace(&self, pair: KeyPair) -> Result<(), Error> {
        self.0.state.write().pair = pair;
        self.reconnect(None).await
    }

    /// Replaces the trusted CAs.
    pub(crate) async fn trust(&self, ca_pem: &str) -> Result<(), Error> {
        ca_pem.clone_into(&mut self.0.state.write().ca_pem);
        self.reconnect(None).await
    }

    /// Makes a client with the current credentials: for the same server, or for the second one of
    /// `moving` if the node is still at the first.
    async fn reconnect(&self, moving: Option<(&str, &str)>) -> Result<(), Error> {
        let _one_at_a_time = self.0.reconnecting.lock().await;
        let (current, ca_pem, pair) = {
            let state = self.0.state.read();
            (
                Arc::clone(&state.current),
                state.ca_pem.clone(),
                state.pair.clone(),
            )
        };
        let (server, left) = match moving {
            None => (current.server.as_str(), current.left.clone()),
            Some((failed, next)) if failed == current.server => (next, CancellationToken::new()),
            Some(_) => return Ok(()),
        };
        let connected = Connected::new(server, channel(server, &ca_pem, &pair).await?, left);
        self.0.state.write().current = connected;
        if moving.is_some() {
            tracing::warn!(
                failed = current.server,
                server,
                "API server not responding; failing over"
            );
            current.left.cancel();
        }
        Ok(())
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.clone(), "default")
    }

    pub(crate) fn transport(&self) -> Transport {
        let this = self.clone();
        Transport::new(tower::service_fn(move |request| {
            let this = this.clone();
            async move {
                let current = this.current();
                let answer = this
                    .send(
                        &current,
                        current.channel.clone().map_err(root_cause).oneshot(request),
                    )
                    .await;
                Ok(answer
                    .ok_or_else(|| io::Error::other(LEFT))?
                    .map_err(io::Error::other)?
                    .map(tonic::body::Body::new))
            }
        }))
    }

    /// Waits for a response of `current`, and fails over if there is none. `None` if the node has
    /// left that server meanwhile.
    async fn send<B, E>(
        &self,
        current: &Arc<Connected>,
        answer: impl Future<Output = Result<Response<B>, E>>,
    ) -> Option<Result<Response<ConnectedBody<B>>, E>> {
        let answer = current.left.run_until_cancelled(answer).await?;
        if answer.is_err() {
            self.leave(current).await;
        }
        let left = Box::pin(current.left.clone().cancelled_owned());
        Some(answer.map(|answer| {
            answer.map(|body| ConnectedBody {
                body,
                left,
                _stream: None,
            })
        }))
    }

    /// The connection for a request. A watch gets one with a free stream, so that watches never
    /// block other requests.
    async fn client_for(
        &self,
        current: &Connected,
        uri: Uri,
    ) -> Result<(Client, Option<OwnedSemaphorePermit>), Error> {
        let is_watch = uri
            .query()
            .is_some_and(|query| query.split('&').any(|pair| pair == "watch=true"));
        let free = current
            .watches
            .iter()
            .filter(|_| is_watch)
            .find_map(|(client, streams)| {
                Some((client, Arc::clone(streams).try_acquire_owned().ok()?))
            });
        let Some((client, stream)) = free else {
            return Ok((current.client.clone(), None));
        };
        let connect = || {
            let state = self.0.state.read();
            let ca_pem = state.ca_pem.clone();
            let pair = state.pair.clone();
            async move {
                channel(&current.server, &ca_pem, &pair)
                    .await
                    .map(on_channel)
            }
        };
        Ok((client.get_or_try_init(connect).await?.clone(), Some(stream)))
    }

    /// The server in use.
    pub(crate) fn server(&self) -> String {
        self.current().server.clone()
    }

    fn current(&self) -> Arc<Connected> {
        Arc::clone(&self.0.state.read().current)
    }

    /// Fails over to the next server, unless the node has already left `failed`.
    async fn leave(&self, failed: &Arc<Connected>) {
        let next = {
            let state = self.0.state.read();
            let at = state
                .known
                .iter()
                .position(|server| *server == failed.server)
                .map_or(0, |at| at + 1);
            state.known.get(at).or(state.known.first()).cloned()
        };
        let Some(server) = next.filter(|next| *next != failed.server) else {
            return;
        };
        if let Err(error) = self.reconnect(Some((&failed.server, &server))).await {
            tracing::warn!(server, %error, "failed to create an API server client");
        }
    }

    /// Discovers the cluster's servers, and fails over if the current one is unhealthy. Never
    /// returns.
    pub(crate) async fn follow(&self) {
        let slices = Api::<Slice>::namespaced(self.client(), "default");
        let mut failures = 0;
        loop {
            let asked = self.current();
            // Without a resource version, the server must reach the store.
            let failure = match tokio::time::timeout(CHECK_TIMEOUT, slices.get("kubernetes")).await
            {
                Ok(Ok(slice)) => {
                    self.learn(&slice);
                    None
                }
                Ok(Err(ApiError::Api(status))) if status.code < 500 => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some("timed out".to_owned()),
            };
            let Some(failure) = failure else {
                failures = 0;
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            };
            tracing::debug!(
                server = asked.server,
                failure,
                "API server health check failed"
            );
            failures += 1;
            if failures >= FAILURES_MAX {
                self.leave(&asked).await;
                failures = 0;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn learn(&self, slice: &Slice) {
        let learned = urls(slice);
        if learned.is_empty() {
            return;
        }
        let known = merged(&self.0.given, learned.iter().map(String::as_str));
        let mut state = self.0.state.write();
        if state.known == known {
            return;
        }
        tracing::info!(servers = ?learned, "API server list updated");
        state.known = known;
        drop(state);
        if let Err(error) = write_private(&self.0.file, &(learned.join("\n") + "\n")) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to save the API server list"
            );
        }
    }
}

/// All servers without duplicates, the configured ones first.
fn merged<'a>(given: &[String], learned: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut all = given.to_vec();
    for server in learned.filter(|server| !server.is_empty()) {
        if all.iter().all(|known| known != server) {
            all.push(server.to_owned());
        }
    }
    all
}

fn urls(slice: &Slice) -> Vec<String> {
    slice
        .servers()
        .map(|server| format!("https://{server}"))
        .collect()
}

impl tower::Service<Request<Body>> for ClusterClient {
    type Response = Response<ConnectedBody<Body>>;
    type Error = ApiError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ApiError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ApiError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        skep_telemetry::send_span(&tracing::Span::current(), request.headers_mut());
        let this = self.clone();
        Box::pin(async move {
            let current = this.current();
            let method = request.method().clone();
            let began = Instant::now();
            let chosen = this.client_for(&current, request.uri().clone()).await;
            let (client, stream) = chosen.map_err(|error| ApiError::Service(error.into()))?;
            let answer = this.send(&current, client.send(request)).await;
            let answer = answer.unwrap_or_else(|| Err(ApiError::Service(LEFT.into())));
            let host = current.server.trim_start_matches("https://");
            let code = answer.as_ref().ok().map(Response::status);
            Component::Node.observe_request(&method, host, code, began.elapsed());
            Ok(answer?.map(|body| ConnectedBody {
                _stream: stream,
                ..body
            }))
        })
    }
}

/// A response body that ends on failover, so that a watch resumes on another server.
pub(crate) struct ConnectedBody<B> {
    body: B,
    left: Pin<Box<WaitForCancellationFutureOwned>>,
    /// A watch's share of its connection.
    _stream: Option<OwnedSemaphorePermit>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for ConnectedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.left.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn servers_are_learned_from_the_service() {
        let slice: Slice = from_value(json!({
            "addressType": "IPv4", "metadata": {},
            "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["2001:db8::2"]}],
            "ports": [{"port": 6443}],
        }))
        .unwrap();
        let learned = urls(&slice);
        assert_eq!(
            learned,
            ["https://192.0.2.1:6443", "https://[2001:db8::2]:6443"]
        );
        let given = ["https://api.example:443".to_owned(), learned[1].clone()];
        let all = merged(&given, learned.iter().map(String::as_str));
        assert_eq!(all, [&given[0][..], &given[1], &learned[0]]);
    }
}
