//! The replicated state machine, with etcd's data model: multi-version keys, one revision for each
//! transaction, a watch log and compaction. The crate is pure: no Raft, disk or clock.
//!
//! [`StateMachine`] is the entry type. Its index (key to versions) is in memory. The versions are
//! [`Record`]s in a [`Backend`], sorted by [`Position`]. The backend is both the store and its
//! history: a watcher that falls behind the in-memory log reads the records from its revision on.
//!
//! [`Storage`] is the client interface of any store. [`Replica`] is the interface for administering
//! a member and for serving it to others.
//!
//! * Each transaction that changes something has a revision. Revisions have no gaps.
//! * A key changes at most once in a revision.
//! * After a compaction at revision C, reads at C or later and watches from C + 1 or later still
//!   work.
//! * A lease's keys are deleted with it, in one revision. Leases expire only on request, since the
//!   caller owns the clock.
//! * Only the requests determine the results. Members that apply the same requests have the same
//!   records.

#![forbid(unsafe_code)]

mod backend;
mod error;
mod index;
mod lease;
mod machine;
mod memory;
mod replica;
mod storage;
mod txn;
mod types;
mod watch_log;

pub use backend::{Backend, BackendMut, Position, Record};
pub use error::{Error, Refusal};
pub use lease::{Lease, LeaseOp};
pub use machine::{Header, StateMachine};
pub use memory::Memory;
pub use replica::{LeaseState, Member, Replica, ReplicaStatus, Visit};
pub use storage::{Statistics, Storage, StoreError};
pub use txn::Urgency;
pub use types::{
    Compare, CompareOp, CompareTarget, Event, KeyValue, Op, OpResult, Range, RangeResult, Revision,
    Txn, TxnResult,
};
pub use watch_log::{WatchBatch, WatchLogLimits};
