//! Client connections: TLS, HTTP/1.1 and HTTP/2, and their timeouts.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use skep_httproute::Socket;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::body::Busy;
use crate::forward::{Connection, Proxy};

/// The TLS handshake timeout of an ingress proxy. Then the connection is closed.
#[doc(alias = "limit")]
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection to an ingress proxy is closed after this time without a request in progress.
#[doc(alias = "limit")]
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The timeout for flushing a connection that is being closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Concurrent streams in an HTTP/2 connection to an ingress proxy. Further ones are refused.
#[doc(alias = "limit")]
const STREAMS_MAX: u32 = 128;
/// The headers of a request to an ingress proxy. Longer ones get 431.
#[doc(alias = "limit")]
const HEAD_BYTES_MAX: u32 = 64 << 10;

/// Chooses certificates from the current table.
struct Certificates(Arc<Proxy>, Socket);

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Certificates({})", self.1)
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.table().certificate(&self.1, &hello)
    }
}

fn acceptor(certificates: Certificates) -> TlsAcceptor {
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default versions");
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(certificates));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    TlsAcceptor::from(Arc::new(config))
}

/// Accepts connections until `close`.
pub(crate) async fn accept(tcp: TcpListener, socket: Socket, proxy: Arc<Proxy>, close: CancellationToken) {
    let tls = acceptor(Certificates(Arc::clone(&proxy), socket.clone()));
    while let Some(stream) = close.run_until_cancelled(proxy.connections.accept(&tcp)).await {
        let Some(has_tls) = proxy.table().has_tls(&socket) else { continue };
        let handle = stream.connection().clone();
        let (peer, closing) = (handle.peer(), handle.closing());
        let mut connection = Connection { socket: socket.clone(), client: peer.ip(), server_name: None, handle };
        let (tls, proxy, close) = (tls.clone(), Arc::clone(&proxy), close.clone());
        tokio::spawn(closing.run_until_cancelled_owned(async move {
            if !has_tls {
                return serve(stream, peer, connection, proxy, close).await;
            }
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
                Ok(Ok(stream)) => {
                    connection.server_name = Some(stream.get_ref().1.server_name().unwrap_or_default().to_owned());
                    serve(stream, peer, connection, proxy, close).await;
                }
                failed => tracing::debug!(%peer, error = ?failed.map(Result::err), "TLS handshake failed"),
            }
        }));
    }
}

async fn serve<S>(stream: S, peer: SocketAddr, connection: Connection, proxy: Arc<Proxy>, close: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (requests, connection) = (watch::Sender::new(0), Arc::new(connection));
    let mut in_progress = requests.subscribe();
    let service = service_fn(move |request: Request<Incoming>| {
        let busy = (Busy::new(&requests), connection.handle.busy());
        let (proxy, connection) = (Arc::clone(&proxy), Arc::clone(&connection));
        async move { Ok::<_, Infallible>(proxy.answer(request, connection).await.map(|body| body.holding(busy))) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX as usize);
    builder.http2().timer(TokioTimer::new()).max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEAD_BYTES_MAX);
    let mut serving = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = serving.as_mut() => Some(ended),
        () = idle(&mut in_progress, IDLE_TIMEOUT) => None,
        () = close.cancelled() => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            serving.as_mut().graceful_shutdown();
            tokio::select! {
                ended = serving => ended,
                () = idle(&mut in_progress, CLOSE_TIMEOUT) => Ok(()),
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%peer, error, "connection failed");
    }
}

/// Returns after the idle timeout. A request with incomplete headers is not yet in progress.
async fn idle(in_progress: &mut watch::Receiver<usize>, time: Duration) {
    loop {
        let is_idle = *in_progress.borrow_and_update() == 0;
        tokio::select! {
            () = tokio::time::sleep(time), if is_idle => return,
            Ok(()) = in_progress.changed() => {}
            else => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_httproute::{Listener, Part};
    use skep_informer::Informer;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::endpoints::Endpoints;
    use crate::forward::CONNECTIONS_MAX;

    async fn is_served(stream: &mut TcpStream) -> bool {
        let _closed = stream.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        let mut answer = Vec::with_capacity(1_024);
        let _closed = stream.read_buf(&mut answer).await;
        answer.starts_with(b"HTTP/1.1 404")
    }

    #[tokio::test]
    async fn a_source_that_takes_all_connections_loses_its_own() {
        let stop = CancellationToken::new();
        let proxy = Arc::new(Proxy::new(Endpoints::new(&Informer::new()), stop.clone()));
        let socket = Socket { gateway: "a/b".to_owned(), port: 80 };
        let listeners = vec![Listener { socket: socket.clone(), hostname: String::new(), tls: false }];
        proxy.table_mut().insert("part", Part { listeners, ..Part::default() });
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        tokio::spawn(accept(tcp, socket, proxy, stop.child_token()));

        let other = tokio::net::TcpSocket::new_v4().unwrap();
        other.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let (mut other, mut flood) = (other.connect(address).await.unwrap(), Vec::new());
        for _ in 0..skep_https::within_file_limit(CONNECTIONS_MAX, 6) {
            let mut stream = TcpStream::connect(address).await.unwrap();
            assert!(is_served(&mut stream).await);
            flood.push(stream);
        }
        assert!(!is_served(&mut flood[0]).await);
        assert!(is_served(&mut other).await);
    }
}
