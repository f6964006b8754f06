use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{PrivatePkcs8KeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::*;

/// A timeout that expires only if the test fails.
const SOON: Duration = Duration::from_secs(60);

/// Answers `hello`. The header `user` authenticates, and `upgrade` makes the connection an echo.
/// The path `/revoke` revokes the connection.
async fn hello(mut request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    assert_ne!(request.uri().path(), "/panic", "planted");
    if let Some(user) = request
        .headers()
        .get("user")
        .map(|user| user.to_str().unwrap())
        && let Some(connection) = request.extensions().get::<Connection>()
        && let Err(refusal) = connection.authenticate(|| Account::of(user, &[]))
    {
        return Ok(refusal.response());
    }
    if request.uri().path() == "/revoke" {
        request.extensions().get::<Connection>().unwrap().revoke();
        tokio::task::yield_now().await;
    }
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
            tokio::io::copy(&mut read, &mut write).await
        });
        return Ok(Response::builder()
            .status(101)
            .header("upgrade", "hello")
            .body(String::new())
            .unwrap());
    }
    let _body = request.into_body().collect().await;
    Ok(Response::new("hello".to_owned()))
}

/// A server that answers with [`hello`].
struct Server {
    address: SocketAddr,
    client: ClientConfig,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

impl Server {
    async fn start(limits: Limits) -> Self {
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
        let provider = Arc::new(skep_tls::provider());
        let tls = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap();
        let tls = tls
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key.into())
            .unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let client = client.with_root_certificates(roots).with_no_client_auth();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let serving = tokio::spawn(async move {
            serve(listener, tls, limits, stopped, move |_| service_fn(hello)).await;
        });
        Self {
            address,
            client,
            stop,
            serving,
        }
    }

    async fn connect(&self, protocol: &str) -> TlsStream<TcpStream> {
        self.connect_from(1, protocol).await
    }

    /// Connects from `127.0.0.{host}`.
    async fn connect_from(&self, host: u8, protocol: &str) -> TlsStream<TcpStream> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut client = self.client.clone();
        client.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        let stream = socket.connect(self.address).await.unwrap();
        TlsConnector::from(Arc::new(client))
            .connect(ServerName::try_from("localhost").unwrap(), stream)
            .await
            .unwrap()
    }
}

/// Reads until the server closes the connection.
async fn read(stream: &mut TlsStream<TcpStream>) -> String {
    let mut text = Vec::new();
    // The server may close the connection without a TLS close message.
    let _cut = tokio::time::timeout(SOON, stream.read_to_end(&mut text))
        .await
        .unwrap();
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test]
async fn clients_that_do_not_send_their_headers_are_disconnected() {
    let server = Server::start(Limits {
        header_timeout: Duration::from_millis(50),
        ..Limits::default()
    })
    .await;
    for (protocol, sent) in [
        ("http/1.1", ""),
        ("http/1.1", "GET / HTTP/1.1\r\nHost: "),
        ("h2", ""),
        ("h2", "PRI * HTTP/2.0\r\n"),
        ("h2", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
    ] {
        let mut stream = server.connect(protocol).await;
        stream.write_all(sent.as_bytes()).await.unwrap();
        assert!(
            !read(&mut stream).await.contains("hello"),
            "{protocol} {sent:?}"
        );
    }
    // The timeout also applies between two requests.
    let mut stream = server.connect("http/1.1").await;
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\nGET / HT")
        .await
        .unwrap();
    assert_eq!(read(&mut stream).await.matches("hello").count(), 1);
}

/// Sends a request with further header lines. Returns the response, or nothing after a close.
async fn ask(stream: &mut TlsStream<TcpStream>, path: &str, headers: &str) -> String {
    let _closed = stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").as_bytes())
        .await;
    let mut text = Vec::with_capacity(1_024);
    let _closed = tokio::time::timeout(SOON, stream.read_buf(&mut text))
        .await
        .unwrap();
    String::from_utf8(text).unwrap()
}

/// Limits whose timeouts do not close a connection during a test.
fn patient(connections_max: usize) -> Limits {
    let hour = Duration::from_secs(3_600);
    Limits {
        header_timeout: hour,
        unauthenticated_timeout: hour,
        ..Limits::new("connections", connections_max)
    }
}

#[tokio::test]
async fn unauthenticated_clients_from_many_sources_keep_nobody_out() {
    let server = Server::start(patient(16)).await;
    let mut user = server.connect("http/1.1").await;
    assert!(ask(&mut user, "/", "user: a\r\n").await.ends_with("hello"));
    let mut flood = Vec::new();
    for host in 2..22 {
        let mut stream = server.connect_from(host, "http/1.1").await;
        match host % 3 {
            0 => assert!(
                ask(&mut stream, "/", "upgrade: hello\r\n")
                    .await
                    .contains("101")
            ),
            1 => stream
                .write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n")
                .await
                .unwrap(),
            _ => {}
        }
        flood.push(stream);
    }
    let mut late = server.connect("http/1.1").await;
    assert!(ask(&mut late, "/", "user: b\r\n").await.ends_with("hello"));
    assert!(
        ask(&mut user, "/", "").await.ends_with("hello"),
        "the oldest connection is authenticated"
    );
    for stream in &mut flood[..17] {
        read(stream).await;
    }
}

#[tokio::test]
async fn a_source_that_floods_evicts_its_own_connections() {
    let server = Server::start(patient(16)).await;
    let mut slow = server.connect("http/1.1").await;
    let mut flood = Vec::new();
    for _ in 0..10 {
        flood.push(server.connect_from(2, "http/1.1").await);
    }
    read(&mut flood[6]).await;
    assert!(ask(&mut slow, "/", "").await.ends_with("hello"));
}

#[tokio::test]
async fn users_behind_one_address_have_a_share_each_and_leave_the_reserve() {
    let server = Server::start(patient(16)).await;
    let open = async |user: &str| {
        let mut stream = server.connect("http/1.1").await;
        (
            ask(
                &mut stream,
                "/",
                &format!("user: {user}\r\nupgrade: hello\r\n"),
            )
            .await,
            stream,
        )
    };
    let mut current = Vec::new();
    for user in ["a", "a", "a", "b", "b", "b", "c", "c", "c"] {
        let (answer, stream) = open(user).await;
        assert!(answer.contains("101"), "{answer}");
        current.push(stream);
    }
    let (answer, _) = open("a").await;
    for part in [
        "429",
        "retry-after: 1",
        "too many connections: the limit for user \"a\" is 3",
    ] {
        assert!(answer.contains(part), "{answer}");
    }
    assert!(
        open("d")
            .await
            .0
            .contains("the limit for all users together is 9")
    );
    assert!(open("system:kube-scheduler").await.0.contains("101"));
    current.remove(0);
    tokio::time::timeout(SOON, async { while !open("a").await.0.contains("101") {} })
        .await
        .unwrap();
}

#[tokio::test]
async fn requests_do_not_keep_an_unauthenticated_connection_open() {
    let server = Server::start(patient(16)).await;
    let mut user = server.connect("http/1.1").await;
    let mut stranger = server.connect("http/1.1").await;
    let mut slow = server.connect("http/1.1").await;
    slow.write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n")
        .await
        .unwrap();
    assert!(ask(&mut user, "/", "user: a\r\n").await.ends_with("hello"));
    let mut answered = 0;
    for _ in 0..6 {
        answered += usize::from(ask(&mut stranger, "/", "").await.ends_with("hello"));
        assert!(ask(&mut user, "/", "").await.ends_with("hello"));
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(1_400)).await;
        tokio::time::resume();
    }
    assert!((3..=4).contains(&answered), "{answered}");
    assert!(ask(&mut user, "/", "").await.ends_with("hello"));
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1_400)).await;
    tokio::time::resume();
    read(&mut slow).await;
}

#[tokio::test]
async fn an_unauthenticated_connection_takes_a_limited_number_of_requests() {
    let server = Server::start(patient(16)).await;
    for (headers, is_closed) in [("", true), ("user: a\r\n", false)] {
        let mut stream = server.connect("http/1.1").await;
        for _ in 0..server::REQUESTS_BEFORE_AUTHENTICATION_MAX {
            assert!(ask(&mut stream, "/", headers).await.ends_with("hello"));
        }
        assert_eq!(ask(&mut stream, "/", headers).await.is_empty(), is_closed);
    }
}

#[tokio::test]
async fn a_panic_fails_one_request() {
    let server = Server::start(patient(16)).await;
    let mut stream = server.connect("http/1.1").await;
    assert!(
        ask(&mut stream, "/panic", "")
            .await
            .contains(StatusCode::INTERNAL_SERVER_ERROR.as_str())
    );
    assert!(ask(&mut stream, "/", "").await.ends_with("hello"));
}

#[tokio::test]
async fn on_a_public_port_idle_connections_make_room_before_busy_ones() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let connections = Connections::public("connections", 2, &CancellationToken::new());
    let open = async || {
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        (client, connections.accept(&listener).await)
    };
    let (_first, busy) = open().await;
    let (mut second, idle) = open().await;
    let _request = busy.connection().busy();
    let _third = open().await;
    assert!(
        idle.connection().closing().is_cancelled() && !busy.connection().closing().is_cancelled()
    );
    assert_eq!(second.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn stopping_the_server_ends_its_connections() {
    let server = Server::start(Limits::default()).await;
    let mut idle = server.connect("http/1.1").await;
    server.stop.cancel();
    read(&mut idle).await;
    tokio::time::timeout(SOON, server.serving)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn head_responses_have_no_body() {
    let server = Server::start(Limits::default()).await;
    let stream = TokioIo::new(server.connect("h2").await);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
    let connection = tokio::spawn(connection);
    for (method, length) in [(Method::GET, 5), (Method::HEAD, 0)] {
        let request = Request::builder()
            .method(method)
            .uri("https://localhost/")
            .body(Empty::<Bytes>::new())
            .unwrap();
        let answer = sender.send_request(request).await.unwrap();
        assert_eq!(
            answer.into_body().collect().await.unwrap().to_bytes().len(),
            length
        );
    }
    connection.abort();
}

#[tokio::test]
async fn a_request_that_revokes_its_connection_is_the_last_one_served() {
    // The HEADERS frame of `GET https://a/revoke` (RFC 9113, 6.2, and RFC 7541, appendix A).
    let get = |stream: u8| {
        [
            &[0, 0, 14, 1, 5, 0, 0, 0, stream][..],
            b"\x82\x87\x01\x01a\x04\x07/revoke",
        ]
        .concat()
    };
    let server = Server::start(patient(100)).await;
    // This client ignores the server's GOAWAY frame.
    let mut stream = server.connect("h2").await;
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    stream.write_all(&get(1)).await.unwrap();
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains("hello") {
        assert_ne!(
            tokio::time::timeout(SOON, stream.read_buf(&mut received))
                .await
                .unwrap()
                .unwrap(),
            0
        );
    }
    let _closed = stream.write_all(&get(3)).await;
    assert!(!read(&mut stream).await.contains("hello"));
}
