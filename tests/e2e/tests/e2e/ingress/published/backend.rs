//! A stand-in for all applications and their authentication servers. It answers with the request.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::Result;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use skep_testkit::Netns;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::ADDRESS;

/// The first byte of TLS.
const HANDSHAKE: u8 = 22;

/// Three endpoints. Each speaks both versions of HTTP, with and without TLS.
pub(super) struct Backend {
    pub(super) ports: Vec<u16>,
    _runtime: tokio::runtime::Runtime,
}

impl Backend {
    pub(super) fn start(host: &Netns) -> Result<Self> {
        let made = rcgen::generate_simple_self_signed(["app.test".to_owned()])?;
        let chain = vec![made.cert.der().clone()];
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let tls = Arc::new(
            rustls::ServerConfig::builder_with_provider(skep_tls::provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(chain, key)?,
        );
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let mut ports = Vec::new();
        for _ in 0..3 {
            let listener = host.enter(|| std::net::TcpListener::bind((ADDRESS, 0)))??;
            let tls = Arc::clone(&tls);
            listener.set_nonblocking(true)?;
            ports.push(listener.local_addr()?.port());
            runtime.spawn(async move {
                let listener = TcpListener::from_std(listener).unwrap();
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(accept(stream, Arc::clone(&tls).into()));
                }
            });
        }
        Ok(Self {
            ports,
            _runtime: runtime,
        })
    }

    /// The Service `app`.
    pub(super) fn objects(&self) -> Vec<Value> {
        let slice = |port| {
            json!({
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "addressType": "IPv4",
                "metadata": {
                    "name": format!("app-{port}"),
                    "labels": {"kubernetes.io/service-name": "app"},
                },
                "endpoints": [{"addresses": [ADDRESS]}],
                "ports": [{"port": port}],
            })
        };
        let spec = json!({"ports": [{"port": 80}]});
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "app"},
            "spec": spec,
        });
        self.ports.iter().map(slice).chain([service]).collect()
    }
}

async fn accept(stream: TcpStream, tls: TlsAcceptor) -> Result<()> {
    let port = stream.local_addr()?.port();
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first == [HANDSHAKE] {
        serve(tls.accept(stream).await?, port, "tls").await
    } else {
        serve(stream, port, "tcp").await
    }
}

/// With HTTP/1.1, serves one request.
async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    port: u16,
    transport: &str,
) -> Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    let mut line = String::new();
    reader.read_line(&mut line).await?;
    // hyper refuses these characters in a query.
    let reader = std::io::Cursor::new(line.replace(['"', '>'], "")).chain(reader);
    let service = hyper::service::service_fn(|mut request: Request<Incoming>| {
        let mut line = line.trim().to_owned();
        if request.version() == http::Version::HTTP_2 {
            line = format!(
                "{} {} HTTP/2.0",
                request.method(),
                request.uri().path_and_query().unwrap()
            );
            // nginx sends `Host` instead of `:authority`, and a length if it has the whole body.
            let host = request.uri().host().map(|host| {
                (
                    http::header::HOST,
                    http::HeaderValue::from_str(host).unwrap(),
                )
            });
            request.headers_mut().extend(host);
            request.headers_mut().remove("content-length");
        }
        respond(request, format!("> {transport}\n> {line}\n"), port)
    });
    let mut server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    server.http1().keep_alive(false);
    let _closed = server
        .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), service)
        .await;
    Ok(())
}

async fn respond(
    request: Request<Incoming>,
    mut text: String,
    port: u16,
) -> Result<Response<String>, Infallible> {
    let (head, body) = request.into_parts();
    let length = body.collect().await.map(|body| body.to_bytes().len()).ok();
    text.extend(
        head.headers
            .iter()
            .map(|(name, value)| format!("> {name}: {}\n", value.to_str().unwrap())),
    );
    let host = head
        .headers
        .get("host")
        .map_or("", |host| host.to_str().unwrap());
    let response = Response::builder()
        .header("server", "app")
        .header("x-accel-buffering", "no");
    let response = match head.uri.path().rsplit('/').next() {
        Some("auth" | "auth-request") if head.headers.contains_key("cookie") => {
            response.header("remote-user", "ann")
        }
        Some("auth" | "auth-request") => response.status(401),
        Some("long-header") => response.header("x-token", "x".repeat(10_000)),
        Some("login") => response
            .status(302)
            .header("location", format!("http://{host}/home"))
            .header("set-cookie", "a=b; Path=/x; Domain=inside"),
        _ => response,
    };
    Ok(response
        .header("x-endpoint", port)
        .body(format!("{text}> body: {length:?}\n"))
        .unwrap())
}
