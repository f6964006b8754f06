//! A BGP speaker (RFC 4271) that announces host routes, and learns none.
//!
//! A [`Session`] is one task with one connection to a router, which it opens itself, and again
//! after each failure. It reads the addresses from a `watch` channel and sends what differs from
//! those that the router has, so it has no queue.
//!
//! It speaks IPv4 and IPv6 unicast (RFC 4760), AS numbers of four octets (RFC 6793), communities
//! (RFC 1997, RFC 8092), TCP MD5 signatures (RFC 2385) and graceful restart (RFC 4724).
//!
//! It never listens, so it can share a host with a routing daemon and has no connection collisions
//! to resolve.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod message;
mod session;
mod settings;
mod socket;

pub use session::{Session, State, Status};
pub use settings::{Community, CommunityError, Settings};
