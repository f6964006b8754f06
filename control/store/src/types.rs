//! Requests and responses, like those of etcd's v3 `KV` service.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A counter for the whole store. Each transaction that changes something gets the next revision. 0
/// means none.
pub type Revision = u64;

/// A version of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The revision of this version.
    pub mod_revision: Revision,
    /// 1 at creation, and one more with each put.
    pub version: u64,
    /// The lease to which the key is attached. 0 means none.
    pub lease: i64,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The key was created (`kv.version == 1`) or changed.
    Put {
        /// The new version.
        kv: KeyValue,
        /// The previous version, if any.
        prev: Option<KeyValue>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the deletion.
        revision: Revision,
        /// The last version.
        prev: Option<KeyValue>,
    },
}

/// Keys to read: a single key, or the range from `start` up to `end` (exclusive).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The first key.
    pub start: Bytes,
    /// The end of the range, exclusive. `None` reads only the key `start`. A single zero byte reads
    /// up to the last key.
    pub end: Option<Bytes>,
    /// The revision to read. 0 means the newest.
    pub revision: Revision,
    /// The maximum number of pairs. 0 means no limit.
    pub limit: usize,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
}

/// The result of a [`Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The pairs, sorted by key.
    pub kvs: Vec<KeyValue>,
    /// Whether `limit` left out some pairs.
    pub more: bool,
    /// The number of pairs in the range, regardless of the limit.
    pub count: usize,
    /// The store's revision at the time of the read.
    pub revision: Revision,
}

/// The field to compare. For a missing key all numbers are 0, and value comparisons fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The number of puts since the key was created.
    Version(u64),
    /// The revision at which the key was created.
    CreateRevision(Revision),
    /// The revision of the last change.
    ModRevision(Revision),
    /// The value.
    Value(Bytes),
    /// The lease.
    Lease(i64),
    /// Compares each key from the comparison's key up to `end` (exclusive, as in [`Range`]). An
    /// empty range is treated like a missing key.
    Each {
        /// The end of the range.
        end: Bytes,
        /// The field to compare, and the expected value.
        target: Box<CompareTarget>,
    },
}

/// The operator between the stored and the given value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `>`
    Greater,
    /// `<`
    Less,
}

/// A condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// The field to compare, and the expected value.
    pub target: CompareTarget,
    /// The operator.
    pub op: CompareOp,
}

/// A step of a transaction. A transaction can change each key only once. The encoding is on disk,
/// so new variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a pair.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// The lease to attach. 0 means none.
        lease: i64,
    },
    /// Deletes a single key or a range.
    Delete {
        /// The first key.
        start: Bytes,
        /// The end of the range, exclusive. `None` deletes only the key `start`. A single zero byte
        /// deletes up to the last key.
        end: Option<Bytes>,
    },
    /// Reads a range.
    Range(Range),
    /// Writes a pair whose key exists. `None` keeps the value or the lease.
    Update {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Option<Bytes>,
        /// The new lease. 0 means none.
        lease: Option<i64>,
    },
    /// A nested transaction. All comparisons are evaluated before the first step.
    Txn(Box<Txn>),
}

/// Runs `success` if all of `compare` hold, and otherwise `failure`, at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// The steps if the conditions hold.
    pub success: Vec<Op>,
    /// The steps if they do not.
    pub failure: Vec<Op>,
}

/// The result of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// The result of a put or an update.
    Put {
        /// The previous version, if any.
        prev: Option<KeyValue>,
    },
    /// The result of a deletion.
    Delete {
        /// The deleted versions, sorted by key.
        prev: Vec<KeyValue>,
    },
    /// The result of a read.
    Range(RangeResult),
    /// The result of a nested transaction.
    Txn(TxnResult),
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// Whether the conditions held.
    pub succeeded: bool,
    /// One result for each step.
    pub results: Vec<OpResult>,
}
