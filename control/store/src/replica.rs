//! The administrative interface of a member of Skep's store, for the etcd API, backups and
//! operators.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{Header, Lease, LeaseOp, Position, Record, Revision, Storage, StoreError};

/// A visitor that gets records in position order until it breaks.
pub type Visit = Box<dyn FnMut(Position, Record) -> ControlFlow<()> + Send>;

/// A member of a replicated store.
pub trait Replica: Storage {
    /// The newest revision that this member knows. 0 if the store was shut down.
    fn revision(&self) -> Revision;

    /// Raft's term. 0 if the store was shut down.
    fn term(&self) -> u64;

    /// Sets the cluster ID if it is unset, and ensures that the revision is not 0.
    fn found(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Applies a lease operation durably. Returns the lease, or `None` if it is gone.
    fn change_lease(&self, op: LeaseOp) -> BoxFuture<'_, Result<Option<Lease>, StoreError>>;

    /// A lease, as this member knows it.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] if the store has failed.
    fn lease(&self, id: i64) -> Result<Option<LeaseState>, StoreError>;

    /// The IDs of all leases that this member knows.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] if the store has failed.
    fn leases(&self) -> Result<Vec<i64>, StoreError>;

    /// This member and its view of the others.
    fn status(&self) -> BoxFuture<'_, Result<ReplicaStatus, StoreError>>;

    /// Adds a member with the peer address `HOST:PORT`. The member votes once it has caught up.
    fn add_member(&self, id: u64, address: String) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Removes a member, which may be unreachable.
    fn remove_member(&self, id: u64) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Makes another member the leader.
    fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Passes a consistent view of all records to `visit`, while writes continue. Returns the
    /// view's revisions.
    fn scan(&self, visit: Visit) -> BoxFuture<'_, Result<Header, StoreError>>;

    /// Rewrites the database without deleted data. Other requests continue, more slowly.
    fn defragment(&self) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// A lease with its remaining TTL and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseState {
    /// The lease.
    pub lease: Lease,
    /// The remaining TTL, by this member's clock.
    pub left: Duration,
    /// The attached keys.
    pub keys: Vec<Bytes>,
}

/// A member's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The cluster's ID. 0 before [`Replica::found`].
    pub cluster_id: u64,
    /// This member's ID.
    pub id: u64,
    /// The leader, as far as this member knows.
    pub leader: Option<u64>,
    /// Raft's term.
    pub term: u64,
    /// The last entry in this member's log.
    pub log_index: u64,
    /// The last applied entry.
    pub applied_index: u64,
    /// The size of the database's files, with the log.
    pub size_bytes: u64,
    /// The part of `size_bytes` that is data.
    pub used_bytes: u64,
    /// The maximum data size. 0 means no limit.
    pub quota_bytes: u64,
    /// Why writes are currently rejected, if they are.
    pub no_space: Option<StoreError>,
    /// All members.
    pub members: Vec<Member>,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// The peer address, as `HOST:PORT`. Empty for a single member.
    pub address: String,
    /// Whether the member is a learner, which does not vote yet.
    pub is_learner: bool,
}
