//! The storage of versions.

use std::fmt;
use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyValue, Lease, Revision};

/// Revisions from here on are reserved for records that are not part of the history.
const LEASES: Revision = 1 << 63;

/// The position of a change in the store's history: the revision of the transaction, and the index
/// of the change in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The revision of the transaction.
    pub revision: Revision,
    /// 0 for the first change of the transaction.
    pub sub: u32,
}

impl Position {
    /// The length of the encoded form.
    pub const LEN: usize = 12;

    /// The first change of `revision`.
    #[must_use]
    pub const fn first(revision: Revision) -> Position {
        Position { revision, sub: 0 }
    }

    /// Where the cluster's ID is stored.
    pub(crate) const CLUSTER: Position = Position {
        revision: Revision::MAX,
        sub: 0,
    };

    /// Where a lease is stored.
    #[must_use]
    pub const fn of_lease(id: i64) -> Position {
        let id = id.cast_unsigned();
        #[allow(
            clippy::cast_possible_truncation,
            reason = "the other half is in the revision"
        )]
        Position {
            revision: LEASES | id >> 32,
            sub: id as u32,
        }
    }

    /// Encodes a position. Encoded positions sort in the same order.
    #[must_use]
    pub fn encode(self) -> [u8; Position::LEN] {
        let mut out = [0; Position::LEN];
        out[..8].copy_from_slice(&self.revision.to_be_bytes());
        out[8..].copy_from_slice(&self.sub.to_be_bytes());
        out
    }

    /// The reverse of [`Position::encode`]. `None` if the length is wrong.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Position> {
        let (revision, sub) = bytes.split_at_checked(8)?;
        Some(Position {
            revision: Revision::from_be_bytes(revision.try_into().ok()?),
            sub: u32::from_be_bytes(sub.try_into().ok()?),
        })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.revision, self.sub)
    }
}

/// The value stored at a [`Position`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A version of a key.
    Put(KeyValue),
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// A lease. Not part of the history.
    Lease(Lease),
    /// The cluster ID. Not part of the history.
    Cluster(u64),
}

impl Record {
    /// The key that changed. `None` if the record is not part of the history.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Record::Put(kv) => Some(&kv.key),
            Record::Delete { key } => Some(key),
            Record::Lease(_) | Record::Cluster(_) => None,
        }
    }
}

/// Reads records.
pub trait Backend {
    /// The storage error.
    type Error: std::error::Error + Send + Sync + 'static;

    /// The record at a position.
    ///
    /// # Errors
    /// [`Backend::Error`] if the storage fails.
    fn get(&self, at: Position) -> Result<Option<Record>, Self::Error>;

    /// Visits the records in order, starting at a position, until `visit` asks to stop.
    ///
    /// # Errors
    /// [`Backend::Error`] if the storage fails.
    fn scan(
        &self,
        from: Position,
        visit: &mut dyn FnMut(Position, Record) -> ControlFlow<()>,
    ) -> Result<(), Self::Error>;
}

/// A write batch whose reads include its own writes. The owner of the backend stores it atomically.
pub trait BackendMut: Backend {
    /// Stores a record.
    fn put(&mut self, at: Position, record: Record);

    /// Removes a record.
    fn delete(&mut self, at: Position);
}
