use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Position, Revision};

/// A rejected request. Every member rejects it in the same way, and nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The revision was compacted.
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
    /// The transaction changes a key twice.
    #[error(
        "duplicate key {:?} given in txn request",
        String::from_utf8_lossy(key)
    )]
    DuplicateKey {
        /// The key.
        key: Bytes,
    },
    /// A put or a delete has an empty key.
    #[error("key is not provided")]
    EmptyKey,
    /// An update of a key that does not exist.
    #[error("key {:?} not found", String::from_utf8_lossy(key))]
    KeyNotFound {
        /// The key.
        key: Bytes,
    },
    /// The lease does not exist or has expired.
    #[error("requested lease {id:x} not found")]
    LeaseNotFound {
        /// The lease.
        id: i64,
    },
    /// The lease already exists.
    #[error("lease {id:x} already exists")]
    LeaseExists {
        /// The lease.
        id: i64,
    },
}

/// Why a request failed.
#[derive(Debug, Error)]
pub enum Error<E: std::error::Error + 'static> {
    /// The request is invalid.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The backend lacks a record that the index refers to: the state is corrupt.
    #[error("record {0} is missing from the state")]
    Missing(Position),
    /// The backend failed. After a failed write, the state machine must be discarded.
    #[error("failed to read the state")]
    Backend(#[source] E),
}
