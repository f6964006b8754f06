//! Adapters for hyper's and tonic's clients.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{self, Connected};
use hyper_util::rt::TokioIo;
use rustls::pki_types::CertificateDer;
use tonic::transport::{Channel, Endpoint};

use crate::environment::{Protocol, proxy_for};
use crate::proxy::{Proxy, Stream, connect};

/// Opens the connections of an HTTP client, below TLS. Requests for `http` URLs are sent to the
/// proxy itself, because most proxies allow tunnels only to port 443.
#[derive(Clone, Default)]
pub struct Connector {
    /// A proxy that overrides the environment, including `NO_PROXY`.
    pub proxy: Option<Proxy>,
    /// CAs for an HTTPS proxy, besides the system's. Go uses those of the destination.
    pub proxy_cas: Arc<[CertificateDer<'static>]>,
}

/// A connection of a [`Connector`].
pub struct Connection {
    stream: TokioIo<Box<dyn Stream>>,
    is_forwarded: bool,
}

/// A gRPC channel without TLS that connects at its first use.
#[must_use]
pub fn channel(endpoint: &Endpoint) -> Channel {
    // tonic shows a placeholder with this host for a Unix socket.
    if endpoint.uri().host() == Some("tonic") {
        return endpoint.connect_lazy();
    }
    endpoint.connect_with_connector_lazy(tower::service_fn(|url: Uri| async move {
        let (Protocol::Http, host, port) = destination(&url) else {
            return Err(io::Error::other("gRPC with TLS is not supported"));
        };
        connect(proxy_for(Protocol::Https, host, port).as_ref(), host, port)
            .await
            .map(TokioIo::new)
    }))
}

impl Connector {
    /// Connects for requests to `url`.
    ///
    /// # Errors
    /// As for [`connect()`].
    pub async fn connect(&self, url: &Uri) -> io::Result<Box<dyn Stream>> {
        let (_, host, port) = destination(url);
        match self.forwarder(url) {
            Some(proxy) => proxy
                .open()
                .await
                .map_err(|error| proxy.failed(host, &error)),
            None => connect(self.proxy_for(url).as_ref(), host, port).await,
        }
    }

    /// Returns whether a proxy reads the request for `url`, and if so adds its credentials. The
    /// request's target must then be the whole URL.
    pub fn prepare(&self, url: &Uri, headers: &mut HeaderMap) -> bool {
        self.forwarder(url)
            .inspect(|proxy| proxy.authorize(headers))
            .is_some()
    }

    fn proxy_for(&self, url: &Uri) -> Option<Proxy> {
        let (protocol, host, port) = destination(url);
        let proxy = self
            .proxy
            .clone()
            .map(Proxy::ignoring_no_proxy)
            .or_else(|| proxy_for(protocol, host, port))?;
        Some(proxy.trusting(Arc::clone(&self.proxy_cas)))
    }

    fn forwarder(&self, url: &Uri) -> Option<Proxy> {
        self.proxy_for(url)
            .filter(|proxy| destination(url).0 == Protocol::Http && proxy.forwards_requests())
    }
}

fn destination(url: &Uri) -> (Protocol, &str, u16) {
    let (protocol, port) = if url.scheme_str() == Some("http") {
        (Protocol::Http, 80)
    } else {
        (Protocol::Https, 443)
    };
    (
        protocol,
        url.host().unwrap_or_default(),
        url.port_u16().unwrap_or(port),
    )
}

impl tower::Service<Uri> for Connector {
    type Response = Connection;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Connection>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let this = self.clone();
        let is_forwarded = self.forwarder(&url).is_some();
        Box::pin(async move {
            Ok(Connection {
                stream: TokioIo::new(this.connect(&url).await?),
                is_forwarded,
            })
        })
    }
}

impl connect::Connection for Connection {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl Read for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl Write for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;

    #[test]
    fn the_destination_never_sees_the_proxys_credentials() {
        for (proxy, scheme, is_forwarded) in [
            ("http", "http", true),
            ("http", "https", false),
            ("socks5", "http", false),
        ] {
            let connector = Connector {
                proxy: format!("{proxy}://a:b@c").parse().ok(),
                ..Connector::default()
            };
            let mut headers = HeaderMap::new();
            assert_eq!(
                connector.prepare(&format!("{scheme}://x.test").parse().unwrap(), &mut headers),
                is_forwarded
            );
            assert_eq!(headers.is_empty(), !is_forwarded);
        }
    }

    #[tokio::test]
    async fn a_channel_to_a_unix_socket_uses_no_tcp() {
        let channel = channel(&Endpoint::from_static("unix:///nonexistent"));
        let error = format!(
            "{:?}",
            channel.oneshot(http::Request::default()).await.unwrap_err()
        );
        assert!(error.contains("No such file"), "{error}");
    }
}
