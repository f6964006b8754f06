//! The peer transport: gRPC over mutual TLS.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use skep_https::{Limits, ServerTls, within_file_limit};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{ConnectError, Request, Response, Status};
use tower::service_fn;

use self::protocol::Message;
use self::protocol::member_client::MemberClient;
use self::protocol::member_server::{Member, MemberServer};
use crate::NodeId;
use crate::transport::{Handler, Transport, TransportError};

/// The generated code of `proto/member.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod protocol {
    tonic::include_proto!("skep.raft");
}

/// The name in the server certificates of all members.
pub const SERVER_NAME: &str = "store.skep";

/// The size of one message between store members. A larger one is rejected.
#[doc(alias = "limit")]
const MESSAGE_BYTES_MAX: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The keepalive ping interval and timeout. After a network partition, reconnecting is faster than
/// waiting for TCP to retransmit.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Connections to the store's peer port, and at most 1/32 of the open file limit. Clients without a
/// member certificate can take a quarter of them.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 2_048;

/// Connects members over TLS. The certificates of all members have the name [`SERVER_NAME`].
#[derive(Debug)]
pub struct Tls {
    listener: std::net::TcpListener,
    server: ServerTls,
    client: Arc<ClientConfig>,
    /// A connection for each address.
    channels: Mutex<HashMap<String, Channel>>,
}

impl Tls {
    /// A transport that listens on `listener`. `server` must trust only the members' client
    /// certificates, and `client` only their server certificates. Clients without a certificate are
    /// always rejected.
    ///
    /// # Errors
    /// Fails if the listener cannot be made non-blocking.
    pub fn new(
        listener: std::net::TcpListener,
        server: impl Into<ServerTls>,
        client: Arc<ClientConfig>,
    ) -> io::Result<Tls> {
        listener.set_nonblocking(true)?;
        let mut client = Arc::unwrap_or_clone(client);
        client.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Tls {
            listener,
            server: server.into(),
            client: Arc::new(client),
            channels: Mutex::default(),
        })
    }

    fn channel(&self, address: &str) -> Result<Channel, TransportError> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
            TransportError::NotSent(format!("invalid address {address:?}: {error}"))
        })?;
        let endpoint = endpoint
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        let client = Arc::clone(&self.client);
        let to = address.to_owned();
        let connector = service_fn(move |_: Uri| {
            let client = Arc::clone(&client);
            let to = to.clone();
            async move { connect(client, &to).await.map(TokioIo::new) }
        });
        let channel = endpoint.connect_with_connector_lazy(connector);
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

async fn connect(client: Arc<ClientConfig>, address: &str) -> io::Result<TlsStream<TcpStream>> {
    let connecting = async {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        TlsConnector::from(client).connect(name, stream).await
    };
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await?
}

impl Transport for Tls {
    fn serve(&self, handler: Arc<dyn Handler>) -> BoxFuture<'static, ()> {
        let listener = self.listener.try_clone();
        let tls = self.server.clone();
        async move {
            let listener = match listener.and_then(TcpListener::from_std) {
                Ok(listener) => listener,
                Err(error) => {
                    return tracing::error!(
                        %error,
                        "failed to listen for peers; other members cannot reach this one"
                    );
                }
            };
            let service = move |certificate: Option<&CertificateDer<'_>>| {
                let peer_service = PeerService {
                    handler: certificate.map(|_| Arc::clone(&handler)),
                };
                let server =
                    MemberServer::new(peer_service).max_decoding_message_size(MESSAGE_BYTES_MAX);
                TowerToHyperService::new(server)
            };
            let limits = Limits::new("peer connections", within_file_limit(CONNECTIONS_MAX, 32));
            skep_https::serve(
                listener,
                tls,
                Limits {
                    trusts_certificates: true,
                    ..limits
                },
                CancellationToken::new(),
                service,
            )
            .await;
        }
        .boxed()
    }

    fn call(
        &self,
        _: NodeId,
        address: &str,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let channel = self.channel(address);
        async move {
            // Transaction results are unbounded: they include the keys that were read or deleted.
            let mut client = MemberClient::new(channel?).max_decoding_message_size(usize::MAX);
            let answer = client
                .call(Message { body: request })
                .await
                .map_err(|status| transport_error(&status))?;
            Ok(answer.into_inner().body)
        }
        .boxed()
    }
}

/// Classifies an error by whether the request may have arrived.
fn transport_error(status: &Status) -> TransportError {
    let reason = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        // hyper cancels requests that it has not sent when the connection closes.
        let is_unsent = error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_canceled);
        if is_unsent || error.is::<ConnectError>() {
            return TransportError::NotSent(reason);
        }
        source = error.source();
    }
    TransportError::Lost(reason)
}

/// The gRPC service of one connection.
struct PeerService {
    /// `None` if the client has no certificate.
    handler: Option<Arc<dyn Handler>>,
}

#[tonic::async_trait]
impl Member for PeerService {
    async fn call(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let Some(handler) = &self.handler else {
            return Err(Status::unauthenticated(
                "a store member certificate is required",
            ));
        };
        match handler.handle(request.into_inner().body).await {
            Ok(body) => Ok(Response::new(Message { body })),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}
