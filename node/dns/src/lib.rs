//! The node's DNS server.
//!
//! The server is a process of its own, which outlives the daemon (ADR 73). The daemon starts it
//! with [`Process::start`], and sends it a [`Change`] for each event of its watches. The server
//! answers for the cluster's names, as Kubernetes' DNS specification 1.1 defines them. It forwards
//! all other queries to the node's own DNS servers, or to those of a stub domain.
//!
//! Invariants:
//! * No query is lost when the daemon exits, or when a new server takes over from the running one.
//! * The zone is in memory, so cluster names resolve while the API server is down, and without
//!   waiting for an upstream server. A copy on disk outlives a reboot.
//! * The server follows a client's search list only as far as every resolver would.
//! * No name fails before all Services are known, and a query for IPv6 addresses never fails if the
//!   name has IPv4 addresses.
//! * Each pod has its own sockets, so that it cannot starve other pods. The server cannot be
//!   reached from outside the node.
//! * Each namespace has its own caches, and its own share of the queries to upstream servers.
//! * An address that a policy allows by its name is in the kernel before a pod gets it.
//! * No pod can displace another pod's stats.
//! * A panic costs one query, or one change.
//!
//! Tasks: the server has one thread, with a task for each interface, each TCP connection, and each
//! query that waits for upstream servers. All are limited per interface. Blocking tasks write the
//! zone to disk and to the next server, and answer [`ask`]. In the daemon, two tasks read the
//! server's output.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod answer_cache;
mod control;
mod handover;
mod health;
mod interface;
mod interfaces;
mod message;
mod metrics;
mod outbox;
mod policy;
mod pressure;
mod process;
mod query_log;
mod resolver;
mod server;
mod tally;
mod upstream;
mod zone;
mod zone_file;

/// The default DNS port.
pub const PORT: u16 = 53;

pub use control::{Request, Verb, ask, write_metrics};
pub use handover::stop;
pub use hickory_proto::rr::Name;
pub use interface::reserve;
pub use interfaces::PodInterface;
pub use pressure::cache_pressure;
pub use process::{Options, Process, is_server};
pub use server::server_main;
pub use upstream::Stub;
pub use zone::Change;
