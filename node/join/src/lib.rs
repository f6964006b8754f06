//! A node's identity: how it joins a cluster, and its certificates.
//!
//! [`Identity::join`] is the entry point. On a new node it finds the cluster's CA: in a file, or
//! published by the server and checked against a pinned hash. Then it requests a client certificate
//! with a bootstrap token, and stores the key and the certificate. With a certificate on disk it
//! needs no token. [`Identity::client`] is an API client with the current certificate. It moves to
//! another API server if its own fails. [`Identity::credentials`] has the TLS settings of the
//! kubelet API. [`Identity::rotate`] requests the serving certificate, renews both certificates
//! before they expire or when their CA is replaced, and learns the cluster's API servers.
//!
//! [`connect`] trusts the cluster in the same way, for servers that join it.
//!
//! Invariants: a private key never leaves the node, and only its owner can read the file. A server
//! is trusted only if the verified CA signed its certificate. A certificate is replaced before it
//! expires, without closing connections.
//!
//! Tasks: [`Identity::rotate`] is one, run by the caller.

#![forbid(unsafe_code)]

mod ca;
mod client;
mod error;
mod join;
mod keypair;
mod lifetime;
mod metrics;
mod options;
mod request;
mod rotate;
mod servers;
mod serving;

pub use ca::{CaHash, CaHashError};
pub use error::Error;
pub use join::{Identity, connect};
pub use lifetime::Lifetime;
pub use options::{Options, Trust};
pub use servers::Transport;
