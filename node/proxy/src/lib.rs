//! The unprivileged process that serves Gateways and Ingresses (ADR 325).
//!
//! The node's daemon starts a [`Process`], and sends it the parts of the routing table and the
//! endpoints of their Services. The process runs [`server_main`]. It keeps serving when the daemon
//! exits, until the process of the next daemon takes over its listening sockets.
//!
//! Invariants:
//! * it reads nothing from a client or a predecessor before it is confined;
//! * a request keeps the rule that it matched, and no change closes a connection that is in use;
//! * no two requests use a backend connection at the same time, so none can stall another;
//! * a request is sent again only if no backend has processed it, or if it is idempotent;
//! * no request waits for a change of the table, or behind the queued work of another namespace;
//! * the daemon trusts nothing that the process writes.
//!
//! Tasks: each worker thread has one for each listening socket, and for each of its connections,
//! HTTP/2 streams and mirrored requests. The main thread answers successors and expires idle state.
//! One thread follows the daemon, and another writes the access log. Blocking threads hash
//! passwords, resolve names, match expensive rules, and write and read buffered bodies. In the
//! daemon, one thread for each replaced proxy waits for its end.

#![forbid(unsafe_code)]

mod accept;
mod access;
mod access_log;
mod basic_auth;
mod confine;
mod connection;
mod download;
mod endpoints;
mod exchange;
mod external_auth;
mod forward;
mod handover;
mod headers;
mod implicit;
mod joined;
mod limiter;
mod names;
mod process;
mod protocol;
mod raw_query;
mod server;
mod sockets;
mod spool;
mod state;
mod tables;
mod tls;
mod trace;
mod upload;
mod upstream;
mod watched;
mod worker;

pub use confine::USER;
pub use handover::stop;
pub use process::{Process, is_server};
pub use protocol::{
    ClusterAddress, DURATION_BOUNDS_MS, Input, Options, Ports, REFUSALS, RouteStats, SetAside,
    Stats, Synced,
};
pub use server::server_main;
