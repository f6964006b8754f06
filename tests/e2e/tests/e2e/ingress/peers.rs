//! Clients and backends on the host outside the cluster.

use std::convert::Infallible;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use skep_testkit::Netns;
use tokio::runtime::Runtime;

pub(super) const ADDRESS: &str = "198.18.0.254";
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Client<'a>(&'a Netns, Runtime);

/// A connection with HTTP/1.1.
pub(super) struct Connection(BufReader<TcpStream>);

impl<'a> Client<'a> {
    pub(super) fn new(host: &'a Netns) -> Result<Self> {
        Ok(Self(
            host,
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?,
        ))
    }

    pub(super) fn connect(&self, address: &str, port: u16) -> Result<Connection> {
        let to = SocketAddr::new(address.parse()?, port);
        let stream = self
            .0
            .enter(|| TcpStream::connect_timeout(&to, Duration::from_secs(2)))??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Asks `shop.test` with HTTP/2, and trusts only this certificate.
    pub(super) fn get_h2(
        &self,
        address: &str,
        trusted: &rcgen::Certificate,
        path: &str,
    ) -> Result<String> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(trusted.der().clone())?;
        let mut config = rustls::ClientConfig::builder_with_provider(skep_tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let stream = self.connect(address, 443)?.0.into_inner();
        stream.set_nonblocking(true)?;
        let ask = async {
            let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
            let stream = stream.try_into()?;
            let stream = tls
                .connect::<tokio::net::TcpStream>("shop.test".try_into()?, stream)
                .await?;
            let (mut sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
                    .await?;
            tokio::spawn(connection);
            let answer = sender
                .send_request(Request::get(format!("https://shop.test{path}")).body(String::new())?)
                .await?;
            let status = answer.status();
            Ok(format!(
                "{status}\n{}",
                String::from_utf8_lossy(&answer.collect().await?.to_bytes())
            ))
        };
        self.1
            .block_on(async { tokio::time::timeout(TIMEOUT, ask).await })?
    }
}

impl Connection {
    /// The head and the body of the answer.
    pub(super) fn get(&mut self, host: &str, path: &str) -> Result<String> {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
    }

    pub(super) fn upgrade(&mut self, host: &str, path: &str) -> Result<String> {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"))
    }

    pub(super) fn echo(&mut self, line: &str) -> Result<String> {
        self.0.get_mut().write_all(line.as_bytes())?;
        let mut answer = String::new();
        self.0.read_line(&mut answer)?;
        Ok(answer)
    }

    fn send(&mut self, request: &str) -> Result<String> {
        let mut answer = self.echo(request)?;
        while !answer.ends_with("\r\n\r\n") {
            ensure!(
                self.0.read_line(&mut answer)? > 0,
                "the connection was closed"
            );
        }
        let length = answer
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .unwrap_or("0")
            .parse()?;
        (&mut self.0).take(length).read_to_string(&mut answer)?;
        Ok(answer)
    }
}

/// A backend that answers with the request's head, in either version of HTTP.
pub(super) struct Mirrors {
    port: u16,
    _runtime: Runtime,
}

impl Mirrors {
    pub(super) fn start(host: &Netns) -> Result<Self> {
        let listener = host.enter(|| TcpListener::bind((ADDRESS, 0)))??;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        runtime.spawn(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async {
                    let server = auto::Builder::new(TokioExecutor::new());
                    server
                        .serve_connection_with_upgrades(TokioIo::new(stream), service_fn(mirror))
                        .await
                });
            }
        });
        Ok(Self {
            port,
            _runtime: runtime,
        })
    }

    pub(super) fn authority(&self) -> String {
        format!("{ADDRESS}:{}", self.port)
    }

    /// The Service `mirror`, with HTTP/1.1 at port 80 and HTTP/2 at port 81.
    pub(super) fn manifest(&self) -> String {
        let port = self.port;
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: mirror}}\n\
             spec: {{ports: [{{name: one, port: 80}}, {{name: two, port: 81, appProtocol: kubernetes.io/h2c}}]}}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: mirror, labels: {{kubernetes.io/service-name: mirror}}}}\naddressType: IPv4\n\
             endpoints: [{{addresses: [{ADDRESS}]}}]\nports: [{{name: one, port: {port}}}, {{name: two, port: {port}}}]\n---"
        )
    }
}

async fn mirror(request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    if request.uri().path() == "/never" {
        return std::future::pending().await;
    }
    if request.headers().contains_key("upgrade") {
        tokio::spawn(async {
            let (mut from, mut to) =
                tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
            tokio::io::copy(&mut from, &mut to).await
        });
        let answer = Response::builder()
            .status(StatusCode::SWITCHING_PROTOCOLS)
            .header("connection", "upgrade");
        return Ok(answer
            .header("upgrade", "websocket")
            .body(String::new())
            .unwrap());
    }
    let method = request.method();
    let uri = request.uri();
    let version = request.version();
    let headers = request
        .headers()
        .iter()
        .map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap()));
    Ok(Response::new(format!(
        "{method} {uri} {version:?} {uri}\r\n{}",
        headers.collect::<String>()
    )))
}
