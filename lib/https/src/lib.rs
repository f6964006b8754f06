//! HTTP servers for the control plane and nodes, with limits that keep one client from exhausting a
//! port.
//!
//! [`serve`] is the entry point. It accepts TLS connections and serves HTTP/1.1 or HTTP/2 on them.
//! The service may depend on the client's certificate. [`Subject`] is the user in a certificate.
//! [`serve_health`] is for ports without TLS. Listeners with their own protocol loop accept through
//! [`Connections`]. A [`Quota`] divides any other resource among [`Account`]s. [`insecure_client`]
//! is for requests to pods, [`client`] for requests to webhooks and other servers whose CA is
//! given.
//!
//! Invariants:
//! * A connection is counted until its socket is closed, also after an upgrade.
//! * Accepting never pauses at a limit: a new connection evicts an unauthenticated one.
//! * A connection is closed if the client does not finish its handshake, its first request or the
//!   headers of a later request in time, or if it does not authenticate in time.
//! * A connection with a [`Revoked`] certificate is closed, and never reaches a service again.
//! * A connection whose certificate the [`ClientCas`] no longer accept is closed after a short
//!   drain.
//! * A panic in a service fails one request.
//!
//! Tasks: one for each connection, which ends with [`serve`], and two that wait for the revocation
//! of its certificate and the removal of its CA. Upgraded connections belong to their service.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod account;
mod cluster_trust;
mod connection;
mod holding;
mod insecure;
mod pool;
mod quota;
mod revocation;
mod server;
mod subject;
#[cfg(test)]
mod tests;
mod tls;
mod trust;

pub use account::{Account, Source};
pub use cluster_trust::{ClusterTrust, PREVIOUS_TOKEN_ANNOTATION, TRUST_ANNOTATION, TRUST_PATH};
pub use connection::{Busy, Connection, Connections, Socket};
pub use holding::Holding;
pub use insecure::insecure_client;
pub use quota::{Permit, Quota, Refusal, count_refusal, within_file_limit};
pub use revocation::{ISSUED_CERTIFICATES_PATH, REVOKED_SELECTOR, Revoked};
pub use server::{Limits, serve, serve_health};
pub use subject::{Credential, Subject, UID_ATTRIBUTE, sha256_hex};
pub use tls::{ClientAuth, ClientCas, ServerTls};
pub use trust::{BundleError, client};
