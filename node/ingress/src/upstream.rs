//! Connections to backends.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::header::HOST;
use http::request::Parts;
use http::{Request, Response, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpStream;

use crate::body::Body;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than the idle timeout of common servers, so that no request races with their close.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const KEEP_ALIVE: Duration = Duration::from_secs(15);

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The backend connection pool.
pub(crate) struct Upstream {
    http1: Client<HttpConnector, Body>,
    /// One connection for each endpoint.
    http2: Mutex<HashMap<SocketAddr, SendRequest<Body>>>,
}

impl Upstream {
    pub(crate) fn new() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEP_ALIVE));
        connector.set_nodelay(true);
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        Self { http1: client.build(connector), http2: Mutex::default() }
    }

    /// Sends a request to the first endpoint. If that fails, the next one gets it, provided that it
    /// has no body and can be repeated without harm.
    pub(crate) async fn send(
        &self,
        head: Parts,
        body: Incoming,
        endpoints: &[SocketAddr],
        h2c: bool,
    ) -> Result<Response<Incoming>, Error> {
        let (first, others) = endpoints.split_first().ok_or("no endpoint")?;
        let again = (body.is_end_stream() && head.method.is_idempotent() && !others.is_empty()).then(|| head.clone());
        let mut sent = self.send_to(*first, head, Body::stream(body, None), h2c).await;
        for endpoint in others {
            let Some(head) = again.as_ref().filter(|_| sent.is_err()) else { break };
            sent = self.send_to(*endpoint, head.clone(), Body::text(""), h2c).await;
        }
        sent
    }

    async fn send_to(
        &self,
        to: SocketAddr,
        mut head: Parts,
        body: Body,
        h2c: bool,
    ) -> Result<Response<Incoming>, Error> {
        let uri = Uri::builder().scheme("http").path_and_query(head.uri.path_and_query().ok_or("no path")?.clone());
        if !h2c {
            (head.version, head.uri) = (Version::HTTP_11, uri.authority(to.to_string()).build()?);
            return Ok(self.http1.request(Request::from_parts(head, body)).await?);
        }
        let host = head.headers.remove(HOST).ok_or("no host")?;
        (head.version, head.uri) = (Version::HTTP_2, uri.authority(host.as_bytes()).build()?);
        Ok(self.connect_http2(to).await?.send_request(Request::from_parts(head, body)).await?)
    }

    async fn connect_http2(&self, to: SocketAddr) -> Result<SendRequest<Body>, Error> {
        let connections = || self.http2.lock().unwrap_or_else(PoisonError::into_inner);
        let held = connections().get(&to).filter(|sender| !sender.is_closed()).cloned();
        if let Some(sender) = held {
            return Ok(sender);
        }
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await??;
        skep_streaming::prepare(&stream);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        // The task ends when the backend disconnects or all senders are dropped.
        tokio::spawn(connection);
        let mut connections = connections();
        connections.retain(|_, sender| !sender.is_closed());
        connections.insert(to, sender.clone());
        Ok(sender)
    }
}
