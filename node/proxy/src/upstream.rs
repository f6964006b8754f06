//! Connections to backends.
//!
//! A connection carries one request at a time, also with HTTP/2. Streams on one connection share
//! the backend's flow control window and stream limit, so one client could stall the others.

use std::collections::HashMap;
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{CONTENT_LENGTH, HOST, HeaderValue, TRANSFER_ENCODING};
use http::uri::Scheme;
use http::{HeaderMap, Method, Request, Response, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::ServerName;
use skep_httproute::{Compiled, Target};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use crate::connection::{HEADERS_MAX, STREAM_WINDOW_BYTES};
use crate::endpoints::Candidates;
use crate::joined::Joined;
use crate::raw_query::{RawQuery, Unescaped};
use crate::state::State;
use crate::upload::{AbortOnDrop, Upload};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the idle timeout of common servers, so that no request races with their close.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for a connection's task to notice the end of the previous response.
const READY_TIMEOUT: Duration = Duration::from_millis(50);
/// Also the limit for the headers of a response.
const BUFFER_BYTES_MAX: u32 = 128 << 10;

type Stream = Either<Joined<TcpStream>, Box<TlsStream<TcpStream>>>;

/// The idle connections of a worker.
pub(crate) struct Pool {
    idle: Mutex<Idle>,
    idle_max: usize,
}

#[derive(Default)]
struct Idle {
    /// Each connection with the time of its release. The most recent one is last.
    senders: HashMap<Key, Vec<(Sender, Instant)>>,
    total: usize,
}

/// How to connect to an endpoint.
#[derive(Clone, Default)]
pub(crate) struct Dial {
    pub(crate) http2: bool,
    pub(crate) tls: Option<Tls>,
    pub(crate) connect_timeout: Option<Duration>,
    /// A query to send unescaped, which requires a new connection.
    pub(crate) raw_query: Option<RawQuery>,
}

/// The TLS settings for a backend.
#[derive(Clone)]
pub(crate) struct Tls {
    /// Connections are shared only among equal IDs.
    pub(crate) id: [u64; 3],
    pub(crate) config: Arc<ClientConfig>,
    /// Without a name, there is no SNI.
    pub(crate) name: Option<ServerName<'static>>,
    pub(crate) identity: Option<Arc<SingleCertAndKey>>,
}

/// A request without its body.
#[derive(Clone)]
pub(crate) struct Head {
    pub(crate) method: Method,
    /// The path and the query.
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
}

/// A connection whose response is being read. Dropping it closes the connection.
pub(crate) struct Lease {
    pool: &'static Pool,
    key: Key,
    sender: Sender,
    upload: Upload,
    /// A backend may have responded before the end of the request.
    abort: Option<AbortOnDrop>,
}

/// Requests with equal keys may share idle connections.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    endpoint: SocketAddr,
    http2: bool,
    tls: Option<[u64; 3]>,
}

enum Sender {
    /// With the connection's task, which would go on writing to a backend that does not read.
    Http1(
        http1::SendRequest<Upload>,
        AbortOnDropHandle<hyper::Result<()>>,
    ),
    Http2(http2::SendRequest<Upload>),
}

/// Why no endpoint has responded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("failed to connect")]
    Connect(#[from] io::Error),
    #[error("the backend did not process the request")]
    Unprocessed(#[source] hyper::Error),
    #[error("the request failed")]
    Request(#[source] hyper::Error),
}

impl Pool {
    pub(crate) fn new(idle_max: usize) -> Self {
        Self {
            idle: Mutex::default(),
            idle_max,
        }
    }

    /// Sends a request to the first endpoint, and to the next ones while that is safe.
    pub(crate) async fn send(
        &'static self,
        head: &Head,
        mut upload: Upload,
        endpoints: &Candidates,
        dial: &Dial,
    ) -> Result<(Response<Incoming>, Lease), Error> {
        let mut left = &**endpoints;
        let mut may_reuse = true;
        let mut was_refused = false;
        loop {
            let endpoint = *left
                .first()
                .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            let key = Key {
                endpoint,
                http2: dial.http2,
                tls: dial.tls.as_ref().map(|tls| tls.id),
            };
            let reused = if may_reuse {
                self.take(&key).await
            } else {
                None
            };
            // A raw query needs a new connection. An idle one is closed for it, so that the pool
            // does not grow.
            let reused = reused.filter(|_| dial.raw_query.is_none());
            let is_reused = reused.is_some();
            let connected = match reused {
                Some(sender) => Ok(sender),
                None => Box::pin(dial.handshake(endpoint, endpoints.wait(), head)).await,
            };
            let error = match connected {
                Ok(mut sender) => match sender.send(dial.request(head, upload.share())?).await {
                    Ok(response) => {
                        upload.commit();
                        let lease = Lease {
                            pool: self,
                            key,
                            sender,
                            upload,
                            abort: None,
                        };
                        return Ok((response, lease));
                    }
                    Err(error) => error,
                },
                Err(error) => error,
            };
            // An idle connection may have been closed, which says nothing about its endpoint.
            // Nor does one refused stream.
            let retry_same = is_reused
                || (matches!(error, Error::Unprocessed(_))
                    && !std::mem::replace(&mut was_refused, true));
            if !retry_same {
                left = &left[1..];
            }
            may_reuse = !retry_same;

            // A request that the backend may have processed is repeated only if it is idempotent.
            let is_safe = !matches!(error, Error::Request(_)) || head.method.is_idempotent();
            if left.is_empty() || !is_safe || !upload.rewind() {
                return Err(error);
            }
        }
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self) {
        let Idle {
            senders: idle,
            total,
        } = &mut *self.idle.lock();
        idle.retain(|_, senders| {
            let expired = senders.partition_point(|(_, since)| since.elapsed() >= IDLE_TIMEOUT);
            *total -= senders.drain(..expired).len();
            !senders.is_empty()
        });
    }

    async fn take(&self, key: &Key) -> Option<Sender> {
        loop {
            let (mut sender, since) = {
                let Idle {
                    senders: idle,
                    total,
                } = &mut *self.idle.lock();
                idle.get_mut(key)?.pop().inspect(|_| *total -= 1)?
            };
            let is_usable = match &mut sender {
                _ if since.elapsed() >= IDLE_TIMEOUT => false,
                Sender::Http1(sender, _) if sender.is_ready() => true,
                // The connection's task may not have seen the end of the previous response yet.
                Sender::Http1(sender, _) => {
                    matches!(
                        tokio::time::timeout(READY_TIMEOUT, sender.ready()).await,
                        Ok(Ok(()))
                    )
                }
                Sender::Http2(sender) => sender.is_ready(),
            };
            if is_usable {
                return Some(sender);
            }
        }
    }
}

impl Lease {
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.key.endpoint
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.key.http2
    }

    pub(crate) fn upload(&self) -> &Upload {
        &self.upload
    }

    pub(crate) fn hold(&mut self, abort: AbortOnDrop) {
        self.abort = Some(abort);
    }

    /// Leaves the connection to an upgrade.
    pub(crate) fn detach(self) {
        if let Sender::Http1(_, task) = self.sender {
            drop(task.detach());
        }
    }

    /// Keeps the connection for another request. The response must have been read to its end.
    pub(crate) fn release(self) {
        // After an early response, the backend still expects the rest of the request body.
        if self.upload.is_complete() {
            let Idle {
                senders: idle,
                total,
            } = &mut *self.pool.idle.lock();
            if *total < self.pool.idle_max {
                idle.entry(self.key)
                    .or_default()
                    .push((self.sender, Instant::now()));
                *total += 1;
            }
        }
    }
}

impl Sender {
    async fn send(&mut self, request: Request<Upload>) -> Result<Response<Incoming>, Error> {
        let sent = match self {
            Self::Http1(sender, _) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        };

        sent.map_err(|mut failure| {
            let is_unsent = failure.take_message().is_some();
            let error = failure.into_error();
            // A stream beyond a GOAWAY's last one was not processed either (RFC 9113, 8.7).
            let is_refused = error
                .source()
                .and_then(|it| it.downcast_ref::<h2::Error>())
                .is_some_and(|error| {
                    let reason = if error.is_go_away() {
                        h2::Reason::NO_ERROR
                    } else {
                        h2::Reason::REFUSED_STREAM
                    };
                    error.is_remote() && error.reason() == Some(reason)
                });
            if is_unsent || is_refused {
                Error::Unprocessed(error)
            } else {
                Error::Request(error)
            }
        })
    }
}

impl Dial {
    /// For a target of `route`, and a request on a listener of `gateway`. `None` if its TLS
    /// settings are unusable.
    pub(crate) fn of(target: &Target, route: &Compiled<State>, gateway: &State) -> Option<Self> {
        let mut dial = Self {
            http2: target.http2,
            connect_timeout: route.connect_timeout,
            ..Self::default()
        };

        if let Some(index) = target.tls {
            let config = route.state.tls.backend(index)?;
            let hostname = &route.part.backend_tls.get(index)?.hostname;
            let name = if hostname.is_empty() {
                None
            } else {
                Some(ServerName::try_from(hostname.clone()).ok()?)
            };
            let identity = gateway.tls.client_certificate.clone();
            // The Gateway is part of the ID only if it presents a client certificate.
            let id = [
                route.state.id,
                index as u64,
                identity.as_ref().map_or(0, |_| gateway.id),
            ];
            dial.tls = Some(Tls {
                id,
                config: Arc::clone(config),
                name,
                identity,
            });
        }
        Some(dial)
    }

    /// Connects to the first endpoint that accepts, for a protocol other than HTTP.
    pub(crate) async fn connect_any(
        &self,
        endpoints: &Candidates,
    ) -> io::Result<(Stream, SocketAddr)> {
        let mut failure = io::Error::other("the Service has no ready endpoint");
        for &endpoint in endpoints.iter() {
            match self.connect(endpoint, endpoints.wait(), None).await {
                Ok(stream) => return Ok((stream, endpoint)),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn connect(
        &self,
        endpoint: SocketAddr,
        wait: Duration,
        alpn: Option<&[u8]>,
    ) -> io::Result<Stream> {
        let timeout = self
            .connect_timeout
            .unwrap_or(CONNECT_TIMEOUT)
            .saturating_add(wait);
        let stream = tokio::time::timeout(timeout, TcpStream::connect(endpoint)).await??;
        skep_streaming::prepare(&stream);
        let Some(tls) = &self.tls else {
            return Ok(Either::Left(Joined(stream)));
        };

        let mut config = ClientConfig::clone(&tls.config);
        config.alpn_protocols.extend(alpn.map(<[u8]>::to_vec));
        if let Some(identity) = tls.identity.clone() {
            config.client_auth_cert_resolver = identity;
        }

        // rustls sends no SNI for an IP address.
        let name = tls.name.clone().unwrap_or_else(|| endpoint.ip().into());
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream);
        Ok(Either::Right(Box::new(
            tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??,
        )))
    }

    /// The connection's task ends when the backend disconnects, or the sender is dropped.
    async fn handshake(
        &self,
        endpoint: SocketAddr,
        wait: Duration,
        head: &Head,
    ) -> Result<Sender, Error> {
        let stream = self
            .connect(
                endpoint,
                wait,
                Some(if self.http2 { b"h2" } else { b"http/1.1" }),
            )
            .await?;
        let stream = TokioIo::new(Unescaped::new(stream, head, self.raw_query.as_ref()));
        if !self.http2 {
            let handshake = http1::Builder::new()
                .max_headers(HEADERS_MAX)
                .max_buf_size(BUFFER_BYTES_MAX as usize)
                .handshake(stream);
            let (sender, connection) = handshake.await.map_err(Error::Unprocessed)?;
            return Ok(Sender::Http1(
                sender,
                AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
            ));
        }

        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .max_header_list_size(BUFFER_BYTES_MAX);
        builder.max_send_buf_size(BUFFER_BYTES_MAX as usize);
        let (sender, connection) = builder
            .handshake(stream)
            .await
            .map_err(Error::Unprocessed)?;
        tokio::spawn(connection);
        Ok(Sender::Http2(sender))
    }

    fn request(&self, head: &Head, body: Upload) -> io::Result<Request<Upload>> {
        let mut request = Request::new(body);
        let Head {
            method,
            mut uri,
            mut headers,
        } = head.clone();
        if self.http2 {
            // HTTP/2 has the scheme and the host in pseudo-headers, which hyper takes from the URI.
            let mut parts = uri.into_parts();
            parts.scheme = Some(if self.tls.is_some() {
                Scheme::HTTPS
            } else {
                Scheme::HTTP
            });
            parts.authority = headers
                .remove(HOST)
                .and_then(|host| host.as_bytes().try_into().ok());
            uri = Uri::from_parts(parts).map_err(io::Error::other)?;
            *request.version_mut() = Version::HTTP_2;
        } else if !request.body().is_end_stream() && !headers.contains_key(CONTENT_LENGTH) {
            // Otherwise hyper sends a GET without its body.
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }

        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Ok(request)
    }
}
