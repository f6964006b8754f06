//! The interface of all stores: the embedded one and an external etcd.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Range, RangeResult, Refusal, Revision, Txn, TxnResult, WatchBatch};

/// A store with etcd's data model. Its reads and watches include every write that was acknowledged
/// before, by any server.
pub trait Storage: Send + Sync + 'static {
    /// Applies a transaction. On return it is durable, and every read and watch sees it. Dropping
    /// the future does not cancel the transaction.
    ///
    /// After [`StoreError::InvalidTxn`], [`StoreError::TooLarge`], [`StoreError::DiskFull`],
    /// [`StoreError::QuotaExceeded`], [`StoreError::Compacted`] and [`StoreError::FutureRevision`]
    /// nothing has changed. After other errors, the transaction may still be applied.
    fn txn(&self, txn: Txn) -> BoxFuture<'_, Result<TxnResult, StoreError>>;

    /// Reads a range.
    fn range(&self, range: Range) -> BoxFuture<'_, Result<RangeResult, StoreError>>;

    /// The revision that a linearizable read must include. A read from a cache that has this
    /// revision is linearizable.
    fn read_index(&self) -> BoxFuture<'_, Result<Revision, StoreError>>;

    /// Watches the keys from `start` up to `end` (as in [`Range`]), starting at a revision. 0 means
    /// the next revision.
    ///
    /// Each revision that changes the range arrives as one batch, in order, exactly once. A batch
    /// without events says that nothing in the range changed up to its revision. The stream ends
    /// after its first error: [`StoreError::Compacted`] if `from` was compacted, or the revision
    /// that a slow reader has reached.
    fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>>;

    /// Removes versions that were superseded at or before a revision. That revision can still be
    /// read. [`StoreError::Compacted`] says that it was compacted already.
    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Stats for metrics. `None` if the store has none, or was shut down.
    fn statistics(&self) -> Option<Statistics>;
}

impl Storage for Arc<dyn Storage> {
    fn txn(&self, txn: Txn) -> BoxFuture<'_, Result<TxnResult, StoreError>> {
        (**self).txn(txn)
    }

    fn range(&self, range: Range) -> BoxFuture<'_, Result<RangeResult, StoreError>> {
        (**self).range(range)
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Revision, StoreError>> {
        (**self).read_index()
    }

    fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>> {
        (**self).watch(start, end, from)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), StoreError>> {
        (**self).compact(revision)
    }

    fn statistics(&self) -> Option<Statistics> {
        (**self).statistics()
    }
}

/// Store stats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub compacted: Revision,
    /// Keys at the newest revision.
    pub keys: usize,
    /// The size of the database's files, with the log.
    pub size_bytes: u64,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// Whether this member knows the leader. Without a leader, nothing can be written.
    pub has_leader: bool,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StoreError {
    /// The revision was compacted: read the current state, and watch from there.
    #[error(
        "required revision has been compacted: the oldest that can be read is {compact_revision}"
    )]
    Compacted {
        /// The last compacted revision. Reads at it and watches after it still work.
        compact_revision: Revision,
    },
    /// The revision is in the future.
    #[error("required revision {revision} is a future revision: the newest is {current}")]
    FutureRevision {
        /// The requested revision.
        revision: Revision,
        /// The store's revision.
        current: Revision,
    },
    /// The transaction is invalid.
    #[error("invalid transaction")]
    InvalidTxn(#[source] Refusal),
    /// The transaction has too many bytes of keys and values.
    #[error("request is too large: {bytes} bytes, limit is {bytes_max}")]
    TooLarge {
        /// The transaction's size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The disk is nearly full. Writes are refused until there is space. Reads, deletes and
    /// compactions still work.
    #[error("no space: {} has {bytes_free} bytes free and the store needs {bytes_needed} to write safely", dir.display())]
    DiskFull {
        /// The store's directory.
        dir: PathBuf,
        /// The free space.
        bytes_free: u64,
        /// The required space.
        bytes_needed: u64,
    },
    /// The store has reached its quota. Writes are refused until there is space. Reads, deletes and
    /// compactions still work.
    #[error("database space exceeded: {reason}")]
    QuotaExceeded {
        /// The size and its limit.
        reason: String,
    },
    /// The store is unreachable or has no quorum. Retry.
    #[error("the store is unavailable: {reason}")]
    Unavailable {
        /// The cause.
        reason: String,
    },
    /// The store was shut down.
    #[error("the store is shut down")]
    Stopped,
    /// The store's disk failed. Nothing is written until the process restarts. Writes in progress
    /// may or may not have been stored.
    #[error("the store failed: {reason}")]
    Failed {
        /// The cause.
        reason: String,
    },
    /// The request is invalid. Nothing has changed.
    #[error("invalid request: {reason}")]
    Invalid {
        /// The reason.
        reason: String,
    },
}

impl From<Refusal> for StoreError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Compacted { compact_revision } => StoreError::Compacted { compact_revision },
            Refusal::FutureRevision { revision, current } => {
                StoreError::FutureRevision { revision, current }
            }
            refusal => StoreError::InvalidTxn(refusal),
        }
    }
}
