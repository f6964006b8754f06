//! Clients and backends.

use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_rustls::TlsAcceptor;

pub(crate) const WITHIN: Duration = Duration::from_secs(90);

/// A connection with HTTP/1.1.
pub(crate) struct Client<S = TcpStream>(BufReader<S>);

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        Self::over(TcpStream::connect(address).await.unwrap())
    }

    /// From the address 127.0.0.`host`.
    pub(crate) async fn connect_from(host: u8, address: SocketAddr) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        Self::over(socket.connect(address).await.unwrap())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    pub(crate) fn over(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    pub(crate) async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        let _closed = self.0.write_all(bytes.as_ref()).await;
    }

    /// Empty if the connection has ended.
    pub(crate) async fn line(&mut self) -> String {
        let mut line = String::new();
        let _closed = self.0.read_line(&mut line).await;
        line
    }

    /// The head and the body of the response. Empty if the connection has ended.
    pub(crate) async fn request(&mut self, start: &str, lines: &str, body: &str) -> String {
        let is_framed = body.is_empty() || lines.contains("chunked");
        let length = if is_framed {
            String::new()
        } else {
            format!("content-length: {}\r\n", body.len())
        };
        self.write(format!(
            "{start} HTTP/1.1\r\nhost: a.test\r\n{length}{lines}\r\n{body}"
        ))
        .await;
        let mut response = String::new();
        while !response.ends_with("\r\n\r\n") {
            match self.line().await {
                line if line.is_empty() => return line,
                line => response.push_str(&line),
            }
        }
        let length = response
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .unwrap_or("0");
        let length = length.parse().unwrap();
        (&mut self.0)
            .take(length)
            .read_to_string(&mut response)
            .await
            .unwrap();
        response
    }
}

/// Responds with its address and the request. `/status/CODE` has that status, and `/never` no
/// response. An upgraded connection echoes.
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    /// The text of each response, or `never`.
    pub(crate) seen: UnboundedReceiver<String>,
}

impl Backend {
    pub(crate) async fn start(tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, seen) = unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let tls = tls.clone();
                let sender = sender.clone();
                tokio::spawn(async move {
                    match tls {
                        None => serve(stream, address, sender).await,
                        Some(tls) => serve(tls.accept(stream).await.ok()?, address, sender).await,
                    }
                });
            }
        });
        Self { address, seen }
    }
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    own: SocketAddr,
    seen: UnboundedSender<String>,
) -> Option<()> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http2().max_concurrent_streams(1);
    let service = service_fn(|request| respond(request, own, seen.clone()));
    server
        .serve_connection_with_upgrades(TokioIo::new(stream), service)
        .await
        .ok()
}

async fn respond(
    request: Request<Incoming>,
    own: SocketAddr,
    seen: UnboundedSender<String>,
) -> hyper::Result<Response<String>> {
    if request.uri().path() == "/never" {
        let _unread = seen.send("never".to_owned());
        return std::future::pending().await;
    }
    if request.headers().contains_key("upgrade") {
        tokio::spawn(async {
            let (mut from, mut to) =
                tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
            tokio::io::copy(&mut from, &mut to).await
        });
        let response = Response::builder()
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        return Ok(response.body(String::new()).unwrap());
    }
    let (head, body) = request.into_parts();
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| format!("> {name}: {}\n", value.to_str().unwrap()));
    let headers = headers.collect::<String>();
    let body = body.collect().await?.to_bytes();
    let text = format!(
        "{} {} {:?}\n{headers}{}\nfrom {own}.",
        head.method,
        head.uri,
        head.version,
        body.escape_ascii()
    );
    let _unread = seen.send(text.clone());
    let status = head.uri.path().strip_prefix("/status/").unwrap_or("200");
    Ok(Response::builder()
        .status(status)
        .header("x-user", "verified")
        .body(text)
        .unwrap())
}

/// An address that refuses connections, as long as the socket lives.
pub(crate) fn closed_port() -> (SocketAddr, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap(), socket)
}
