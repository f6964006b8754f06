//! Translates WebSocket connections for the runtime's streaming server: the SPDY connection of a
//! port-forward, and remote commands in version 5, which can close a stream (KEP-4006). The runtime
//! speaks older versions of remote commands itself.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::BytesMut;
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_streaming::{Message, WebSocket, WebSocketOffer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::remote_command::{self, Streams};
use super::{Rejection, internal};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");
/// The protocol inside SPDY, and the WebSocket subprotocol that clients offer.
const PORT_FORWARD: (HeaderValue, &str) = (
    HeaderValue::from_static("portforward.k8s.io"),
    "SPDY/3.1+portforward.k8s.io",
);
const REMOTE_COMMAND: (HeaderValue, &str) = (
    HeaderValue::from_static("v4.channel.k8s.io"),
    "v5.channel.k8s.io",
);
/// The size of a message.
const CHUNK: usize = 32 * 1024;

/// The protocol inside the WebSocket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tunnel {
    /// A whole SPDY connection.
    PortForward,
    /// The streams of a remote command.
    RemoteCommand(Streams),
}

impl Tunnel {
    /// `None` if the runtime speaks the protocol itself.
    pub(super) fn of(offer: &WebSocketOffer, streams: Option<Streams>) -> Option<Self> {
        let offered = |protocol: &str| offer.protocols().iter().any(|one| one == protocol);
        match streams {
            None => offered(PORT_FORWARD.1).then_some(Self::PortForward),
            Some(streams) => offered(REMOTE_COMMAND.1).then_some(Self::RemoteCommand(streams)),
        }
    }

    fn protocols(self) -> (HeaderValue, &'static str) {
        match self {
            Self::PortForward => PORT_FORWARD,
            Self::RemoteCommand(_) => REMOTE_COMMAND,
        }
    }
}

/// Connects to the runtime, answers the client, and then copies between both.
pub(super) async fn open(
    url: &Uri,
    kind: Tunnel,
    offer: WebSocketOffer,
    client: OnUpgrade,
    stop: CancellationToken,
) -> Result<Response, Rejection> {
    let (inner, outer) = kind.protocols();
    let mut headers = HeaderMap::new();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, SPDY);
    headers.insert(STREAM_PROTOCOL, inner);
    let mut answer = request_upgrade(url, Method::POST, headers).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer.map(Body::new));
    }
    let response = offer.accept(Some(outer)).map(|()| Body::empty());
    let runtime = hyper::upgrade::on(&mut answer);
    tokio::spawn(async move {
        let joined = async {
            let (client, runtime) = tokio::try_join!(offer.open(client), runtime)?;
            match kind {
                Tunnel::PortForward => bridge(client, TokioIo::new(runtime)).await,
                Tunnel::RemoteCommand(streams) => {
                    remote_command::bridge(client, TokioIo::new(runtime), streams).await
                }
            }
        };
        let ended = tokio::select! {
            ended = joined => ended,
            () = stop.cancelled() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a stream to a container failed");
        }
    });
    Ok(response)
}

/// Sends the runtime's streaming server a request for another protocol.
pub(super) async fn request_upgrade(
    url: &Uri,
    method: Method,
    headers: HeaderMap,
) -> Result<http::Response<Incoming>, Rejection> {
    let failed = |why: &dyn std::fmt::Display| {
        internal(&format!("the runtime's streaming server at {url}: {why}"))
    };
    let authority = url.authority().ok_or_else(|| failed(&"no address"))?;
    let address = format!(
        "{}:{}",
        authority.host(),
        authority.port_u16().unwrap_or(80)
    );
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = connected
        .map_err(|_| failed(&"time-out"))?
        .map_err(|error| failed(&error))?;
    skep_streaming::prepare(&stream);
    let mut request = Request::new(Body::empty());
    *request.method_mut() = method;
    *request.headers_mut() = headers;
    let host = HeaderValue::from_str(authority.as_str()).map_err(|error| failed(&error))?;
    request.headers_mut().insert(header::HOST, host);
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse().map_err(|error| failed(&error))?;
    skep_streaming::send(stream, request)
        .await
        .map_err(|error| failed(&error))
}

/// Copies the content of messages to the runtime, and its output into messages, until either end
/// closes.
async fn bridge(client: WebSocket, runtime: impl AsyncRead + AsyncWrite) -> anyhow::Result<()> {
    let (mut sink, mut messages) = client.split();
    let (mut read, mut write) = tokio::io::split(runtime);
    let client_to_runtime = async {
        while let Some(message) = messages.next().await {
            match message? {
                Message::Binary(bytes) => write.write_all(&bytes).await?,
                Message::Text(_) => anyhow::bail!("expected a binary message, got text"),
                Message::Close(_) => break,
                _ => {}
            }
        }
        write.shutdown().await?;
        Ok(())
    };
    let runtime_to_client = async {
        let mut bytes = BytesMut::with_capacity(CHUNK);
        while read.read_buf(&mut bytes).await? > 0 {
            sink.send(Message::Binary(bytes.split().freeze())).await?;
            bytes.reserve(CHUNK);
        }
        skep_streaming::close(&mut sink).await;
        Ok(())
    };
    skep_streaming::join_directions(client_to_runtime, runtime_to_client).await
}
