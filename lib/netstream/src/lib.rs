//! The network stream between servers and nodes (ADR 314): its protocol, and the node's side.
//!
//! A server reduces each Service, EndpointSlice, Node, Namespace, Pod and policy to an entry
//! with the fields that the network depends on ([`Streamed`]). A node's [`Client`] keeps a
//! [`Replica`] of the entries that concern it. The node's loops read the replica as watch events of
//! the usual types, and mark the revisions that they have written to the kernel. The client
//! acknowledges the lowest of these.
//!
//! Invariants:
//! * an update is applied whole or not at all;
//! * a revision is acknowledged only after every [`Reader`] has marked it, or was not affected;
//! * no reader blocks the stream or another reader. A slow one sees only the last version of an
//!   entry;
//! * a changed slice is decoded once, for all readers (ADR 369);
//! * a replica whose digest differs from the server's is loaded again.
//!
//! Tasks: none; the caller runs [`Client::run`]. Channels: `watch` channels hold the revisions to
//! acknowledge.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod backlog;
mod client;
mod codec;
mod entry;
mod fallback;
mod object;
mod partial;
mod patch;
mod reader;
mod replica;
mod tombstones;

pub use backlog::{Backlog, pause_after};
pub use client::{Client, Diverged, Sink, Transport, WAIT_MAX, WAKES_MAX, Waited};
pub use entry::{Key, hash};
pub use fallback::{Addressing, Watched, follow_watches};
pub use object::slice::{decode_slice, slice_entry};
pub use object::{
    PEER_ADDRESSES_MAX, Streamed, host_ports, namespace_value, peer_addresses, set_pod_ranges,
};
pub use partial::BEHIND_NAMESPACES_MAX;
pub use reader::{Item, Mark, Reader};
pub use replica::Replica;
pub use tombstones::{TOMBSTONE_TTL, Tombstones};

/// The feature that a Node declares (KEP-5328) if its daemon acknowledges revisions.
pub const NODE_FEATURE: &str = "SkepNetworkStream";

/// The gRPC service and its messages.
#[allow(
    missing_docs,
    clippy::all,
    clippy::arithmetic_side_effects,
    reason = "generated"
)]
pub mod v1 {
    tonic::include_proto!("skep.network.v1");
}
