#!/bin/sh
# hyper-util 0.1.21 and 0.1.23, with hyper 1.13.1: `server::conn::auto` and an HTTP/2 preface that arrives in two reads, as TCP allows.
# The first waits for all 24 bytes, and speaks HTTP/2. The second gives the first line to the parser of HTTP/1, which answers it.
# Output seen: "0.1.21: HTTP/2" and "0.1.23: HTTP/1.1 400".
# Ends with 1 if that changes. Needs cargo.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/src/main.rs" <<'RUST'
use hyper::{Response, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let (mut client, server) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        let empty = service_fn(|_| async { Ok::<_, std::io::Error>(Response::new(String::new())) });
        let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection(TokioIo::new(server), empty).await;
    });
    client.write_all(b"PRI * HTTP/2.0\r\n").await.unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    let _ = client.write_all(b"\r\nSM\r\n\r\n").await;

    let mut reply = [0; 12];
    client.read_exact(&mut reply).await.unwrap();
    const SETTINGS: u8 = 4;
    println!("{}", if reply[3] == SETTINGS { "HTTP/2".into() } else { String::from_utf8_lossy(&reply) });
}
RUST

# expect VERSION OUTPUT
expect() {
    cat >"$directory/Cargo.toml" <<TOML
[package]
name = "preface"
version = "0.0.0"
edition = "2024"

[dependencies]
hyper = "=1.13.1"
hyper-util = { version = "=$1", features = ["server-auto", "tokio"] }
tokio = { version = "1", features = ["io-util", "macros", "rt", "time"] }
TOML
    output=$(cargo run --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target")
    echo "$1: $output"
    [ "$output" = "$2" ]
}
expect 0.1.21 HTTP/2
expect 0.1.23 "HTTP/1.1 400"
