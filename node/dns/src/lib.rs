//! The node's DNS server.
//!
//! [`Zone`] has the cluster's names, as Kubernetes' DNS specification 1.1 defines them. The node
//! fills it from its watches. [`spawn`] starts the server, which answers from the zone and forwards
//! all other queries to the node's own DNS servers, or to those of a stub domain.
//!
//! Invariants:
//! * The zone is in memory, so cluster names resolve while the API server is down, and without
//!   waiting for an upstream server.
//! * An empty non-terminal exists, and has no records. Resolvers try the next domain of their
//!   search list only if a name does not exist.
//! * No name fails before all Services are known, and a query for IPv6 addresses never fails if the
//!   name has IPv4 addresses.
//! * Each pod has its own sockets, so that it cannot starve other pods. The server cannot be
//!   reached from outside the node.
//! * A panic costs one query.
//!
//! Tasks: one thread for the server, with a task for each interface, each TCP connection, and each
//! query that waits for upstream servers. All are limited per interface.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod answer_cache;
mod link;
mod message;
mod outbox;
mod resolver;
mod server;
mod upstream;
mod zone;

/// The default DNS port.
pub const PORT: u16 = 53;

pub use hickory_proto::rr::Name;
pub use link::reserve;
pub use server::{Options, PodLink, spawn};
pub use upstream::Stub;
pub use zone::Zone;
