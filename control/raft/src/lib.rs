//! The store, based on openraft and RocksDB. [`Store`] is the handle.
//!
//! * A transaction is acknowledged after its log entry is fsynced and applied. Transactions that
//!   arrive during an fsync share the next entry.
//! * Log and state are column families of one database with one write-ahead log. The state is
//!   written without fsync, in one batch with the index of the last applied entry. After a crash
//!   the state is a prefix, and the log has the rest.
//! * Reads and watches see everything that was acknowledged, and nothing that could still be lost.
//! * Watches pull changes. They have no queues, and never delay a writer.
//! * Any member serves any request. Writes go to the leader, and return once this member has
//!   applied them. Reads get a read index from the leader, and are then served locally.
//! * A write is retried only if it is known not to have happened.
//! * A lease never expires early. The leader's clock decides on expiry, which has no effect if the
//!   lease was renewed in between: renewals are in the log too.
//!
//! Tasks: Raft's own, and those of `open::run`. One submits proposals to Raft (queue of 1024) and
//! requests snapshots, one fetches read indexes (1024), one sends heartbeats and starts elections,
//! one expires leases and enforces the quota, and one forwards writes to the leader (1024). With
//! peers, one serves their requests, one reconciles the membership, and one syncs the log (64).
//! Disk work runs on tokio's blocking threads.

#![forbid(unsafe_code)]

mod ballast;
mod config;
mod db;
mod election;
mod error;
#[cfg(test)]
mod format;
mod forward;
mod import;
mod inspect;
mod log;
mod machine;
mod members;
mod message;
mod network;
mod open;
mod propose;
mod read_index;
mod records;
mod replica;
mod retention;
mod running;
mod service;
mod snapshot;
mod space;
mod state;
#[cfg(test)]
mod storage_suite;
mod store;
mod tls;
mod transport;
mod upkeep;
mod watch;

pub use config::{NodeId, Timing};
pub use error::OpenError;
pub use import::import;
pub use inspect::{EntryId, LogEntry, MemberState, Replay};
pub use members::Member;
pub use retention::{Compactor, Retention};
pub use store::{Options, Store};
pub use tls::{SERVER_NAME, Tls};
pub use transport::{Handler, Peers, Transport, TransportError};
