#!/bin/sh
# hyper 1.12.0, as a server: a service that answers HEAD as it answers GET, with a body.
# Over HTTP/1.1 hyper leaves the body out, over HTTP/2 it sends it, which RFC 9110, section 9.3.2, forbids. Its own
# client and curl then report a stream error. So a service must look at the method itself.
# Output seen: "HTTP/1.1: 0 bytes, HTTP/2: stream error detected: unspecific protocol error detected".
# Ends with 1 if that changes. Needs cargo.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/Cargo.toml" <<'TOML'
[package]
name = "head"
version = "0.0.0"
edition = "2024"

[dependencies]
http-body-util = "=0.1.5"
hyper = { version = "=1.12.0", features = ["client", "http1", "http2", "server"] }
hyper-util = { version = "=0.1.21", features = ["tokio"] }
tokio = { version = "1", features = ["io-util", "macros", "rt"] }
TOML
cat >"$directory/src/main.rs" <<'RUST'
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};

async fn hello(_: Request<Incoming>) -> Result<Response<Full<Bytes>>, std::convert::Infallible> {
    Ok(Response::new(Full::from("hello")))
}

async fn body(answer: Response<Incoming>) -> String {
    match answer.into_body().collect().await {
        Ok(body) => format!("{} bytes", body.to_bytes().len()),
        Err(error) => std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let head = || Request::head("http://localhost/").body(Empty::<Bytes>::new()).unwrap();

    let (near, far) = tokio::io::duplex(65536);
    tokio::spawn(server::conn::http1::Builder::new().serve_connection(TokioIo::new(far), service_fn(hello)));
    let (mut sender, connection) = client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
    tokio::spawn(connection);
    let first = body(sender.send_request(head()).await.unwrap()).await;

    let (near, far) = tokio::io::duplex(65536);
    let server = server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(far), service_fn(hello)));
    let (mut sender, connection) =
        client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near)).await.unwrap();
    tokio::spawn(connection);
    let second = body(sender.send_request(head()).await.unwrap()).await;

    println!("HTTP/1.1: {first}, HTTP/2: {second}");
}
RUST
output=$(cargo run --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target")
echo "$output"
[ "$output" = "HTTP/1.1: 0 bytes, HTTP/2: stream error detected: unspecific protocol error detected" ]
