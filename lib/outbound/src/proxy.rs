//! Connections through HTTP, HTTPS and SOCKS5 proxies.

use std::error::Error as _;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, Request, header};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_socks::tcp::Socks5Stream;
use tower::ServiceExt as _;
use url::Url;

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A connection, direct or through a proxy.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A proxy server. It is displayed without its credentials.
#[derive(Clone)]
pub struct Proxy {
    scheme: Scheme,
    host: String,
    port: u16,
    /// The user and the password.
    credentials: Option<(String, String)>,
    /// Trusted besides the system's.
    cas: Arc<[CertificateDer<'static>]>,
    obeys_no_proxy: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
    Socks5,
}

/// The text is not a proxy's URL.
#[derive(Debug, thiserror::Error)]
#[error("invalid proxy URL: expected [http|https|socks5://][USER:PASSWORD@]HOST[:PORT]")]
pub struct InvalidProxy;

/// Connects to `host`, through a tunnel if there is a proxy. The proxy resolves the name.
///
/// # Errors
/// The host or the proxy is unreachable, or the proxy refuses.
pub async fn connect(proxy: Option<&Proxy>, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
    match proxy {
        Some(proxy) => proxy
            .tunnel(unbracketed(host), port)
            .await
            .map_err(|error| proxy.failed(host, &error)),
        None => Ok(Box::new(connect_tcp(host, port).await?)),
    }
}

impl FromStr for Proxy {
    type Err = InvalidProxy;

    fn from_str(text: &str) -> Result<Self, InvalidProxy> {
        let prefix = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{prefix}{text}")).map_err(|_| InvalidProxy)?;
        let (scheme, port) = match url.scheme() {
            "http" => (Scheme::Http, 80),
            "https" => (Scheme::Https, 443),
            "socks5" | "socks5h" => (Scheme::Socks5, 1080),
            _ => return Err(InvalidProxy),
        };
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let credentials = (!url.username().is_empty() || url.password().is_some()).then(|| {
            (
                decode(url.username()),
                decode(url.password().unwrap_or_default()),
            )
        });
        let host = url.host_str().ok_or(InvalidProxy)?.to_owned();
        Ok(Self {
            scheme,
            host,
            port: url.port().unwrap_or(port),
            credentials,
            cas: Arc::default(),
            obeys_no_proxy: true,
        })
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Proxy {
    pub(crate) fn trusting(self, cas: Arc<[CertificateDer<'static>]>) -> Self {
        Self { cas, ..self }
    }

    pub(crate) fn ignoring_no_proxy(self) -> Self {
        Self {
            obeys_no_proxy: false,
            ..self
        }
    }

    /// Whether it takes plain HTTP requests without a tunnel.
    pub(crate) fn forwards_requests(&self) -> bool {
        self.scheme != Scheme::Socks5
    }

    pub(crate) fn authorize(&self, headers: &mut HeaderMap) {
        let Some((user, password)) = &self.credentials else {
            return;
        };
        let value = HeaderValue::try_from(format!(
            "Basic {}",
            STANDARD.encode(format!("{user}:{password}"))
        ));
        let mut value = value.expect("base64 is valid in a header");
        value.set_sensitive(true);
        headers.insert(header::PROXY_AUTHORIZATION, value);
    }

    /// Connects to the proxy itself.
    pub(crate) async fn open(&self) -> io::Result<Box<dyn Stream>> {
        let stream = connect_tcp(&self.host, self.port).await?;
        if self.scheme != Scheme::Https {
            return Ok(Box::new(stream));
        }
        let mut cas = tokio::task::spawn_blocking(crate::system_cas).await?;
        cas.extend_from_slice(&self.cas);
        let config =
            crate::trusting(cas).ok_or_else(|| io::Error::other("no CAs: set SSL_CERT_FILE"))?;
        let tls = TlsConnector::from(Arc::new(config));
        let name =
            ServerName::try_from(unbracketed(&self.host).to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }

    /// The error has no source, so that callers cannot mistake it for the destination's.
    pub(crate) fn failed(&self, host: &str, error: &io::Error) -> io::Error {
        let remedy = if self.obeys_no_proxy {
            "add it to NO_PROXY"
        } else {
            "remove the kubeconfig's proxy-url"
        };
        io::Error::other(format!(
            "proxy {self}: {error}; if {host} needs no proxy, {remedy}"
        ))
    }

    async fn tunnel(&self, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
        let stream = self.open().await?;
        if self.scheme == Scheme::Socks5 {
            let tunnel = match &self.credentials {
                Some((user, password)) => {
                    Socks5Stream::connect_with_password_and_socket(
                        stream,
                        (host, port),
                        user,
                        password,
                    )
                    .await
                }
                None => Socks5Stream::connect_with_socket(stream, (host, port)).await,
            };
            return Ok(tunnel.map_err(io::Error::other)?.into_inner());
        }
        let target = authority(host, port);
        let request = Request::connect(&target)
            .header(header::HOST, &target)
            .body(String::new());
        let mut request = request.map_err(io::Error::other)?;
        self.authorize(request.headers_mut());
        let handshake = hyper::client::conn::http1::Builder::new()
            .title_case_headers(true)
            .handshake(TokioIo::new(stream))
            .await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;
        let upgrade = async {
            let response = sender
                .send_request(request)
                .await
                .map_err(io::Error::other)?;
            if !response.status().is_success() {
                return Err(io::Error::other(format!(
                    "CONNECT {target} returned {}",
                    response.status()
                )));
            }
            hyper::upgrade::on(response).await.map_err(io::Error::other)
        };
        // The connection's errors also fail the request.
        let (tunnel, _) =
            tokio::try_join!(upgrade, async { Ok(connection.with_upgrades().await.ok()) })?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }
}

async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    // Unlike `TcpStream::connect`, this races IPv6 and IPv4 (RFC 8305).
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEP_ALIVE));
    connector.set_keepalive_interval(Some(KEEP_ALIVE));
    let url = format!("http://{}", authority(host, port))
        .parse()
        .map_err(io::Error::other)?;
    connector
        .oneshot(url)
        .await
        .map(TokioIo::into_inner)
        .map_err(|error| {
            let cause = error.source().unwrap_or(&error);
            let code = cause.downcast_ref().and_then(io::Error::raw_os_error);
            code.map_or_else(
                || io::Error::other(cause.to_string()),
                io::Error::from_raw_os_error,
            )
        })
}

fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{}]:{port}", unbracketed(host))
    } else {
        format!("{host}:{port}")
    }
}

fn unbracketed(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Reads from `host` through a proxy that expects each message and sends its reply.
    async fn read_through(prefix: &str, host: &str, script: &[(&str, &str)]) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = format!("{prefix}{}", listener.local_addr()?)
            .parse()
            .unwrap();
        let serve = async {
            let mut stream = listener.accept().await.unwrap().0;
            for (expected, reply) in script {
                let mut message = vec![0; expected.len()];
                stream.read_exact(&mut message).await.unwrap();
                assert_eq!(String::from_utf8_lossy(&message), *expected);
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        };
        let read = async {
            let mut text = String::new();
            connect(Some(&proxy), host, 1)
                .await?
                .read_to_string(&mut text)
                .await?;
            Ok(text)
        };
        tokio::join!(serve, read).1
    }

    #[tokio::test]
    async fn a_tunnel_keeps_early_data_and_errors_hide_the_password() {
        let request = "CONNECT [fd00::1]:1 HTTP/1.1\r\nHost: [fd00::1]:1\r\nProxy-Authorization: Basic YTpiQGM=\r\n\r\n";
        let read = async |reply| read_through("a:b%40c@", "[fd00::1]", &[(request, reply)]).await;
        assert_eq!(read("HTTP/1.0 200 OK\r\n\r\nhello").await.unwrap(), "hello");
        let error = read("HTTP/1.1 407 No\r\n\r\n")
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("407 Proxy Authentication Required") && !error.contains("a:b"),
            "{error}"
        );
        let error = read("").await.unwrap_err().to_string();
        assert!(
            error.contains("connection closed before message completed"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_socks_proxy_gets_the_credentials_and_resolves_the_name() {
        let script = [
            ("\x05\x02\0\x02", "\x05\x02"),
            ("\x01\x01u\x01p", "\x01\0"),
            (
                "\x05\x01\0\x03\x06x.test\0\x01",
                "\x05\0\0\x01\0\0\0\0\0\0hello",
            ),
        ];
        assert_eq!(
            read_through("socks5://u:p@", "x.test", &script)
                .await
                .unwrap(),
            "hello"
        );
    }
}
