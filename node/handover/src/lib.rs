//! Child processes that outlive the node's daemon, and hand their sockets to a successor: the DNS
//! server (ADR 73) and the ingress proxy (ADR 325).
//!
//! The daemon starts its own binary with [`spawn`], and writes JSON lines to it. The child finds
//! the running process with [`connect`], and gets its sockets with [`receive_sockets`]. What
//! follows the sockets is up to each server.
//!
//! Invariants:
//! * the format of the sockets never changes, since a predecessor may be of any version;
//! * no call waits for a process that hangs, beyond its timeout;
//! * a [`Peer`] is named by the kernel, and gets no signal after its ID was reused.
//!
//! Tasks: one for each child copies its log.

#![forbid(unsafe_code)]

mod child;
mod peer;
mod sockets;

pub use child::{detach, own_binary, send_line, spawn};
pub use peer::{Peer, connect};
pub use sockets::{Deadline, TIMEOUT, receive_sockets, send_sockets};
