//! A BGP speaker (RFC 4271) that announces routes and learns none, and BFD.
//!
//! A [`Session`] is one task with one connection to a router, which it opens itself, and again
//! after each failure. It reads the prefixes from a `watch` channel and sends what differs from
//! those that the router has, so it has no queue.
//!
//! The speaker supports IPv4 and IPv6 unicast (RFC 4760), 4-octet ASNs (RFC 6793), communities
//! (RFC 1997, RFC 8092), TCP MD5 signatures (RFC 2385) and graceful restart (RFC 4724).
//!
//! The speaker never listens, so it can share a host with a routing daemon and has no connection
//! collisions to resolve.
//!
//! A [`BfdSession`] (RFC 5880, RFC 5881) is one thread, so that a busy runtime cannot delay its
//! packets. `watch` channels carry its commands and its status. It only lets the router detect a
//! dead node, and never ends a [`Session`]: the node has no learned routes to withdraw, and FRR
//! sends Down where nothing has failed.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod bfd;
mod message;
mod session;
mod settings;
mod socket;

pub use bfd::{BfdSession, BfdState, BfdStatus, BfdTimers};
pub use session::{Session, State, Status};
pub use settings::{Community, CommunityError, Settings};
