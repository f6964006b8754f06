//! Leases: sets of keys that are deleted together unless they are renewed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease ID. Never 0.
    pub id: i64,
    /// The TTL in seconds, counted from the grant or the last renewal.
    pub ttl_s: u64,
    /// Identifies the grant or the last renewal.
    pub renewal: u64,
}

/// A lease operation. Grants and renewals carry a random number, by which members see that the TTL
/// restarted. The encoding is stored on disk, so new variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseOp {
    /// Creates a lease.
    Grant {
        /// The ID.
        id: i64,
        /// See [`Lease::ttl_s`].
        ttl_s: u64,
        /// A random number.
        renewal: u64,
    },
    /// Restarts the TTL.
    Renew {
        /// The ID.
        id: i64,
        /// A random number.
        renewal: u64,
    },
    /// Removes the lease and deletes its keys.
    Revoke {
        /// The ID.
        id: i64,
    },
    /// Revokes an expired lease, unless it was renewed meanwhile.
    Expire {
        /// The ID.
        id: i64,
        /// The renewal that expired.
        renewal: u64,
    },
}

/// All leases with their keys.
#[derive(Debug, Default)]
pub(crate) struct Leases(BTreeMap<i64, (Lease, BTreeSet<Bytes>)>);

impl Leases {
    pub(crate) fn get(&self, id: i64) -> Option<(Lease, &BTreeSet<Bytes>)> {
        self.0.get(&id).map(|(lease, keys)| (*lease, keys))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.0.values().map(|(lease, _)| *lease)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a lease, or replaces it and keeps its keys.
    pub(crate) fn insert(&mut self, lease: Lease) {
        self.0.entry(lease.id).or_insert((lease, BTreeSet::new())).0 = lease;
    }

    /// Returns the lease's keys.
    pub(crate) fn remove(&mut self, id: i64) -> BTreeSet<Bytes> {
        self.0.remove(&id).map(|(_, keys)| keys).unwrap_or_default()
    }

    pub(crate) fn attach(&mut self, id: i64, key: &Bytes) {
        if let Some((_, keys)) = self.0.get_mut(&id) {
            // Copied, because it may be a slice of a larger buffer.
            keys.insert(Bytes::copy_from_slice(key));
        }
    }

    pub(crate) fn detach(&mut self, id: i64, key: &Bytes) {
        if let Some((_, keys)) = self.0.get_mut(&id) {
            keys.remove(key);
        }
    }
}
