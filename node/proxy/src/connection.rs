//! Client connections with HTTP/1.1 or HTTP/2, and their timeouts.

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use http::HeaderValue;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use skep_ingress_annotations::Edge;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::raw_query::Masker;
use crate::sockets::{Port, SEND_TIMEOUT};
use crate::state::Counted;
use crate::tls::ClientCertificate;
use crate::watched::Watched;
use crate::{forward, headers};

/// A connection to an ingress proxy is closed after this time without a request in progress.
#[doc(alias = "limit")]
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The idle timeout after the port was closed or handed over. Closing an HTTP/1.1 connection at
/// once would lose the request that is on its way, so the next response asks the client to close
/// it.
const DRAINING_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for flushing a connection that is being closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The resolution of these timeouts. Requests only count, and touch no timer.
const TICK: Duration = Duration::from_secs(2);
/// Concurrent streams in an HTTP/2 connection to an ingress proxy. Further ones are refused.
#[doc(alias = "limit")]
const STREAMS_MAX: u32 = 128;
/// The headers of a request to an ingress proxy. Longer ones get 431.
#[doc(alias = "limit")]
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// The number of headers in an HTTP/1.1 message through an ingress proxy. A request with more gets
/// 431, and a response becomes 502.
#[doc(alias = "limit")]
pub(crate) const HEADERS_MAX: usize = 500;
/// The flow control window of each HTTP/2 stream, in both directions.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// A connection of a client.
pub(crate) struct Connection {
    pub(crate) port: Arc<Port>,
    pub(crate) handle: skep_https::Connection,
    /// The settings when the connection was accepted.
    pub(crate) edge: Arc<Edge>,
    /// The peer, or the client that the PROXY protocol names.
    pub(crate) peer: IpAddr,
    pub(crate) peer_text: HeaderValue,
    /// The TLS server name (SNI), or empty. `None` without TLS.
    pub(crate) server_name: Option<String>,
    /// `None` if the listener asked for none.
    pub(crate) client_certificate: Option<ClientCertificate>,
    pub(crate) is_http2: AtomicBool,
    /// Whether the last HTTP/1.1 request has a body, which may be unread.
    pub(crate) has_body: AtomicBool,
    /// Set at each tick while an HTTP/1.1 request is in progress.
    pub(crate) is_overdue: AtomicBool,
    /// The number of requests that have started, and that have finished.
    pub(crate) started: AtomicU64,
    pub(crate) finished: AtomicU64,
    pub(crate) unread: Unread,
    /// Hides characters of a query that hyper would reject. Only Ingresses have it.
    pub(crate) masker: Option<Masker>,
    _open: (TaskTrackerToken, Option<Counted>),
}

/// Counts the responses that wait for the client, by the period in which the wait began. With
/// HTTP/2, a client can withhold flow control credit without the kernel noticing.
#[derive(Default)]
pub(crate) struct Unread {
    period: AtomicUsize,
    counts: [AtomicU32; 3],
}

impl Unread {
    /// Returns the argument for [`Unread::remove`].
    pub(crate) fn add(&self) -> usize {
        let period = self.period.load(Ordering::Relaxed) % self.counts.len();
        self.counts[period].fetch_add(1, Ordering::Relaxed);
        period
    }

    pub(crate) fn remove(&self, period: usize) {
        self.counts[period].fetch_sub(1, Ordering::Relaxed);
    }

    /// Begins a period. Returns whether a response has waited for two whole ones.
    fn advance(&self) -> bool {
        let next = self.period.load(Ordering::Relaxed).wrapping_add(1);
        let is_stalled = self.counts[next % self.counts.len()].load(Ordering::Relaxed) > 0;
        self.period.store(next, Ordering::Relaxed);
        is_stalled
    }
}

impl Connection {
    pub(crate) fn new(port: Arc<Port>, handle: skep_https::Connection, edge: Arc<Edge>) -> Self {
        let peer = handle.peer().ip().to_canonical();
        let open = (
            port.proxy.open.token(),
            port.worker.connections.take(usize::MAX),
        );
        let is_ingress = port.socket.gateway == skep_httproute::Socket::INGRESSES;
        let peer_text = headers::address(peer);
        Self {
            masker: is_ingress.then(Masker::default),
            port,
            handle,
            edge,
            peer,
            peer_text,
            server_name: None,
            client_certificate: None,
            is_http2: AtomicBool::new(false),
            started: AtomicU64::new(0),
            finished: AtomicU64::new(0),
            has_body: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
            unread: Unread::default(),
            _open: open,
        }
    }

    pub(crate) fn set_peer(&mut self, peer: IpAddr) {
        self.peer = peer.to_canonical();
        self.peer_text = headers::address(self.peer);
    }

    pub(crate) fn is_trusted(&self, address: IpAddr) -> bool {
        self.edge
            .trusted_proxies
            .iter()
            .any(|range| range.contains(&address))
    }

    /// Whether the peer is trusted to report the client IP in headers. With the PROXY protocol,
    /// `peer` is already the client.
    pub(crate) fn has_trusted_headers(&self) -> bool {
        !self.edge.proxy_protocol && self.is_trusted(self.peer)
    }
}

/// Serves requests until the connection ends, or is upgraded.
pub(crate) async fn serve<S>(stream: S, connection: Arc<Connection>) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let service = service_fn(|mut request| {
        if let Some(masker) = &connection.masker {
            masker.unmask(&mut request);
        }
        forward::answer(request, Arc::clone(&connection))
    });

    let mut builder = auto::Builder::new(TokioExecutor::new());
    // The loop below enforces the timeouts, so that a request needs no timer.
    builder
        .http1()
        .header_read_timeout(None)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX);

    // The connection's window covers all streams, so a stalled backend cannot block the others.
    let connection_window = STREAM_WINDOW_BYTES * STREAMS_MAX;
    builder
        .http2()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(connection_window);
    let mut serving = pin!(builder.serve_connection_with_upgrades(
        TokioIo::new(Watched::new(stream, Arc::clone(&connection))),
        service
    ));

    let mut seen = 0;
    let mut idle = Duration::ZERO;
    let mut is_closing = false;
    let evicted = connection.handle.closing();

    for tick in 1_u64.. {
        if let Ok(ended) = tokio::time::timeout(TICK, serving.as_mut()).await {
            return ended.map_err(io::Error::other);
        }
        // A request with incomplete headers has not started.
        let [started, finished] =
            [&connection.started, &connection.finished].map(|it| it.load(Ordering::Relaxed));
        idle = if [started, finished] == [seen; 2] {
            idle.saturating_add(TICK)
        } else {
            Duration::ZERO
        };
        seen = finished;
        let is_http2 = connection.is_http2.load(Ordering::Relaxed);
        let is_overdue = started != finished && !is_http2;
        connection.is_overdue.store(is_overdue, Ordering::Relaxed);

        let should_close = if connection.port.is_closed() {
            // HTTP/2 can close at once, because GOAWAY loses no request.
            is_http2 || idle >= DRAINING_IDLE_TIMEOUT
        } else {
            idle >= IDLE_TIMEOUT
        };
        // A period is half of the send timeout, and a response is stalled after two of them.
        let is_stalled = tick % (SEND_TIMEOUT.as_secs() / 2 / TICK.as_secs()) == 0
            && connection.unread.advance();
        if evicted.is_cancelled() || is_stalled || (is_closing && idle >= CLOSE_TIMEOUT) {
            break;
        }
        if should_close && !is_closing {
            is_closing = true;
            idle = Duration::ZERO;
            serving.as_mut().graceful_shutdown();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_stalled_after_two_whole_periods() {
        let unread = Unread::default();
        let read = unread.add();
        assert!(!unread.advance());
        unread.remove(read);
        unread.add();
        assert_eq!([(); 3].map(|()| unread.advance()), [false, false, true]);
    }
}
