//! Outgoing connections that follow `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` as Go does (ADR
//! 337).
//!
//! [`proxy_for`] chooses the proxy, and [`connect`] opens a connection through it. [`Connector`]
//! and [`channel`] do so for HTTP and gRPC clients. Daemons pass the cluster's own addresses to
//! [`exempt`]. Callers set the timeouts.
//!
//! Invariant: no error or log line contains a proxy's credentials.

#![forbid(unsafe_code)]

mod connector;
mod environment;
mod no_proxy;
mod proxy;
mod system_cas;
mod trust;

pub use connector::{Connection, Connector, channel};
pub use environment::{Protocol, VARIABLES, exempt, proxy_for, variables_for_child};
pub use proxy::{InvalidProxy, Proxy, Stream, connect};
pub use system_cas::system_cas;
pub use trust::trusting;
