#!/bin/sh
# hyper 1.12.0, as an HTTP/1.1 client: a request whose body is a stream of unknown length, as a proxy has it.
# With POST, hyper sends the body in chunks. With GET, it sends the request without the body, and reports no error.
# So a search API that takes its query as the body of a GET runs without it. An explicit `Transfer-Encoding: chunked` helps.
# Output seen: "POST: 5 bytes, GET: 0 bytes, GET with the header: 5 bytes".
# Ends with 1 if that changes. Needs cargo.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/Cargo.toml" <<'TOML'
[package]
name = "get"
version = "0.0.0"
edition = "2024"

[dependencies]
http-body-util = "=0.1.5"
hyper = { version = "=1.12.0", features = ["client", "http1", "server"] }
hyper-util = { version = "=0.1.21", features = ["tokio"] }
tokio = { version = "1", features = ["io-util", "macros", "rt"] }
TOML
cat >"$directory/src/main.rs" <<'RUST'
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::http::request::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response, client, server};
use hyper_util::rt::TokioIo;

async fn count(request: Request<Incoming>) -> hyper::Result<Response<String>> {
    Ok(Response::new(format!("{} bytes", request.collect().await?.to_bytes().len())))
}

async fn send(request: Builder) -> String {
    let (near, far) = tokio::io::duplex(65536);
    tokio::spawn(server::conn::http1::Builder::new().serve_connection(TokioIo::new(far), service_fn(count)));
    let (mut sender, connection) = client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
    tokio::spawn(connection);
    // `map_frame` hides the length.
    let body = Full::<Bytes>::from("query").map_frame(|frame| frame);
    let response = sender.send_request(request.header("host", "localhost").body(body).unwrap()).await.unwrap();
    String::from_utf8(response.collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let (post, get) = (send(Request::post("/")).await, send(Request::get("/")).await);
    let chunked = send(Request::get("/").header("transfer-encoding", "chunked")).await;
    println!("POST: {post}, GET: {get}, GET with the header: {chunked}");
}
RUST
output=$(cargo run --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target")
echo "$output"
[ "$output" = "POST: 5 bytes, GET: 0 bytes, GET with the header: 5 bytes" ]
