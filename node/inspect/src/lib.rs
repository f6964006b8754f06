//! The protocol between `skep net` and a node: the gRPC messages, the JSON of the nouns that have
//! none, and a client of the node's socket.
//!
//! Invariant: it compiles for every operating system that has the client (ADR 415). The server is
//! `skep-observe`.

#![forbid(unsafe_code)]

mod client;
mod connections;
mod preflight;
mod properties;
mod resolution;
mod service;
mod traffic;

/// The protocol, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("skep.inspect.v1");
}

pub use client::{ClientError, connect, fetch};
pub use connections::{CONNECTION_COLUMNS, ConnectionPage};
pub use preflight::{KubeProxy, Preflight};
pub use resolution::Resolution;
pub use service::{backends, full_name, port_name};
pub use traffic::{TrafficRow, Usage, sum_traffic};
