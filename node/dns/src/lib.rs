//! The name server of a node.
//!
//! [`Zone`] has the cluster's names, as Kubernetes' DNS specification 1.1 defines them. The node
//! fills it from its watches. [`spawn`] starts the server, which answers from the zone and
//! forwards all other questions to the node's own name servers, or to those of a stub domain.
//!
//! Invariants:
//! * The zone is in memory, so the cluster's names are answered while the API server is away, and
//!   without waiting for another name server.
//! * A name that has only names below it exists, and has no records. Resolvers go on with the next
//!   domain of their search list only if a name does not exist.
//! * No name fails before all Services are known, and a question for IPv6 addresses never fails if
//!   the name has IPv4 addresses.
//! * Each pod has sockets of its own, so that it cannot use up what others need. The server cannot
//!   be reached from outside the node.
//! * A panic costs one query.
//!
//! Tasks: one thread for the server, with a task for each link, for each TCP connection, and for
//! each question that waits for other servers. All are limited in number by link.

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

/// The port of every name server, unless it says otherwise.
pub const PORT: u16 = 53;

pub use hickory_proto::rr::Name;
pub use link::reserve;
pub use server::{Options, PodLink, spawn};
pub use upstream::Stub;
pub use zone::Zone;
