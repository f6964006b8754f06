//! HTTPS for both planes: the API server, and the kubelet API of nodes.
//!
//! [`serve`] is the entry. It accepts TLS connections and serves HTTP/1.1 or HTTP/2 on them. The
//! service may depend on the client's certificate. [`Subject`] is the user in a certificate.
//! [`insecure_client`] is for requests to pods, [`client`] for requests to webhooks and other
//! servers whose CA is given.
//!
//! Invariants:
//! * The number of connections is limited. Further ones wait until they are accepted.
//! * A connection is closed if the client does not finish its handshake, its first request or the
//!   headers of a later request in time.
//!
//! Tasks: one for each connection. They end with [`serve`]. Upgraded connections belong to their
//! service.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod insecure;
mod subject;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod trust;

pub use insecure::insecure_client;
pub use subject::Subject;
pub use trust::{BundleError, client};

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, Version};
use http_body::Body;
use http_body_util::{Either, Empty};
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait after a failed accept, whose cause may persist, such as a lack of file
/// descriptors.
const ACCEPT_WAIT: Duration = Duration::from_millis(100);

/// The interval of HTTP/2 pings, and the time limit for their answers.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// The number of concurrent streams in an HTTP/2 connection.
const STREAMS_MAX: u32 = 250;

/// Limits for clients.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of concurrent connections.
    pub connections_max: usize,
    /// The time limit for a connection's first request, and for the headers of each HTTP/1.1
    /// request.
    pub header_timeout: Duration,
    /// How long requests in progress may continue after the server was stopped.
    pub drain_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections_max: 10_000, header_timeout: Duration::from_secs(30), drain_timeout: Duration::from_secs(5) }
    }
}

/// Accepts connections until `stop`. Requests in progress may then finish within the drain
/// time-out. `service` makes the service of a connection from the client's certificate, which `tls`
/// has verified. Requests have the client's `SocketAddr` as an extension.
pub async fn serve<F, S, B>(
    listener: TcpListener,
    tls: &ServerConfig,
    limits: Limits,
    stop: CancellationToken,
    service: F,
) where
    F: Fn(Option<&CertificateDer<'_>>) -> S + Clone + Send + 'static,
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let slots = Arc::new(Semaphore::new(limits.connections_max));
    let connections = TaskTracker::new();
    // Closes the connections when this function returns or is dropped.
    let cut = CancellationToken::new();
    let _cut = cut.clone().drop_guard();
    loop {
        let accepted = tokio::select! {
            accepted = accept(&listener, &slots) => accepted,
            () = stop.cancelled() => break,
        };
        let Some((stream, peer, slot)) = accepted else { continue };
        let connection =
            connection(stream, peer, acceptor.clone(), limits.header_timeout, stop.clone(), service.clone());
        let cut = cut.clone();
        connections.spawn(async move {
            let _slot = slot;
            cut.run_until_cancelled(connection).await;
        });
    }
    drop(listener);
    connections.close();
    if tokio::time::timeout(limits.drain_timeout, connections.wait()).await.is_err() {
        tracing::debug!(connections = connections.len(), "closed connections that did not finish in time");
    }
}

async fn accept(
    listener: &TcpListener,
    slots: &Arc<Semaphore>,
) -> Option<(TcpStream, SocketAddr, OwnedSemaphorePermit)> {
    let slot = Arc::clone(slots).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((stream, peer)) => Some((stream, peer, slot)),
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) => None,
        Err(error) => {
            tracing::warn!(%error, "cannot accept a connection");
            tokio::time::sleep(ACCEPT_WAIT).await;
            None
        }
    }
}

/// Serves a connection from its handshake to its end. After `stop`, it accepts no further requests.
async fn connection<F, S, B>(
    stream: TcpStream,
    peer: SocketAddr,
    acceptor: TlsAcceptor,
    header_timeout: Duration,
    stop: CancellationToken,
    service: F,
) where
    F: Fn(Option<&CertificateDer<'_>>) -> S,
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    skep_upgrade::prepare(&stream);
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%peer, %error, "TLS handshake failed"),
        Err(_) => return tracing::debug!(%peer, "TLS handshake timed out"),
    };
    let service = service(stream.get_ref().1.peer_certificates().and_then(<[_]>::first));
    let requested = Arc::new(Notify::new());
    let first = Arc::clone(&requested);
    let service = service_fn(move |mut request: Request<Incoming>| {
        requested.notify_one();
        request.extensions_mut().insert(peer);
        // hyper leaves out the body of an answer to HEAD in HTTP/1.1 only.
        let has_no_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        let answer = service.call(request);
        async move {
            let Ok(answer) = answer.await;
            Ok::<_, Infallible>(answer.map(|body| match has_no_body {
                true => Either::Right(Empty::new()),
                false => Either::Left(body),
            }))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(header_timeout);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    // hyper has no time-out for the first bytes, from which it detects HTTP/1.1 or HTTP/2.
    let silent = async {
        if tokio::time::timeout(header_timeout, first.notified()).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    let served = tokio::select! {
        served = serving.as_mut() => served,
        () = silent => return tracing::debug!(%peer, "client sent no request in time"),
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%peer, error, "connection failed");
    }
}
