//! Opens TLS connections to extension servers.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::client::ResolvesClientCert;
use rustls_pki_types::ServerName;
use skep_outbound::{Protocol, Proxy};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::error::DialError;
use super::{Http, Trust};

/// Within a cluster, a connection takes milliseconds. A node that is gone never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the authority of a URL, and expects a certificate for another name.
#[derive(Clone)]
pub(super) struct Connector {
    /// The TLS configuration, or the error from building it.
    tls: Result<(Arc<ClientConfig>, ServerName<'static>), String>,
    /// A proxy that overrides the environment.
    proxy: Option<Proxy>,
    /// Whether the name is a Service's. Its endpoints are exempt from the environment's proxy.
    is_service: bool,
}

impl Connector {
    pub(super) fn new(
        name: &str,
        trust: &Trust,
        identity: Option<Arc<dyn ResolvesClientCert>>,
        http: Http,
        proxy: Option<Proxy>,
    ) -> Self {
        let config = match trust {
            Trust::Bundle(bundle) => {
                skep_https::client(bundle, identity).map_err(|error| error.to_string())
            }
            Trust::Any => {
                let mut config = ClientConfig::clone(&skep_https::insecure_client());
                if let Some(identity) = identity {
                    config.client_auth_cert_resolver = identity;
                }
                Ok(config)
            }
        };
        let tls = config.and_then(|mut config| {
            let protocols: &[&[u8]] = if http == Http::V1 {
                &[b"http/1.1"]
            } else {
                &[b"h2", b"http/1.1"]
            };
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            let name = name.trim_start_matches('[').trim_end_matches(']');
            let name = ServerName::try_from(name.to_owned())
                .map_err(|_| format!("invalid server name {name:?}"))?;
            Ok((Arc::new(config), name))
        });
        Self {
            tls,
            proxy,
            is_service: name.ends_with(".svc"),
        }
    }
}

async fn connect(
    tls: (Arc<ClientConfig>, ServerName<'static>),
    (host, port): (&str, u16),
    proxy: Option<Proxy>,
) -> Result<Stream, DialError> {
    let authority = format!("{host}:{port}");
    let connected = tokio::time::timeout(
        CONNECT_TIMEOUT,
        skep_outbound::connect(proxy.as_ref(), host, port),
    )
    .await;
    let stream = connected.map_err(|_| {
        DialError::Timeout(
            proxy
                .as_ref()
                .map_or_else(|| authority.clone(), Proxy::to_string),
        )
    })?;
    let stream = stream.map_err(|error| match proxy {
        Some(_) => DialError::Other(error.to_string()),
        None => DialError::Connect(authority, error),
    })?;
    let (config, name) = tls;
    let handshake = TlsConnector::from(config).connect(name, stream);
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, handshake).await;
    let stream =
        stream.map_err(|_| DialError::Other("net/http: TLS handshake timeout".to_owned()))?;
    Ok(Stream(TokioIo::new(stream.map_err(DialError::Handshake)?)))
}

impl tower::Service<Uri> for Connector {
    type Response = Stream;
    type Error = DialError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, DialError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let Self {
            tls,
            proxy,
            is_service,
        } = self.clone();
        Box::pin(async move {
            let host = to.host().unwrap_or_default();
            let port = to.port_u16().unwrap_or(443);
            let proxy = proxy.or_else(|| {
                skep_outbound::proxy_for(Protocol::Https, host, port).filter(|_| !is_service)
            });
            connect(tls.map_err(DialError::Other)?, (host, port), proxy).await
        })
    }
}

/// A TLS connection.
pub(super) struct Stream(TokioIo<TlsStream<Box<dyn skep_outbound::Stream>>>);

impl Connection for Stream {
    fn connected(&self) -> Connected {
        match self.0.inner().get_ref().1.alpn_protocol() {
            Some(b"h2") => Connected::new().negotiated_h2(),
            _ => Connected::new(),
        }
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }
}
