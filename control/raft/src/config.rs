//! Type parameters and configuration for openraft.

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use skep_store::{Lease, LeaseOp, Refusal, Revision, Txn, TxnResult};

/// A member ID, unique in the cluster and never reused.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// Raft with [`Command`]s as entries.
    pub(crate) Config:
        D = Payload,
        R = Response,
        NodeId = NodeId,
        Node = openraft::BasicNode,
);

pub(crate) type Entry = alias::EntryOf<Config>;
pub(crate) type LogId = alias::LogIdOf<Config>;
pub(crate) type Vote = alias::VoteOf<Config>;
pub(crate) type Membership = alias::StoredMembershipOf<Config>;
pub(crate) type Snapshot = alias::SnapshotOf<Config, File>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Config>;
pub(crate) type Metrics = openraft::RaftMetrics<Config>;

/// The data of a Raft entry. Only the command is stored and sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Payload {
    /// Shared by the log cache, the state machine and peer messages.
    pub(crate) command: Arc<Command>,
    #[serde(skip)]
    logged: Logged,
}

impl Payload {
    /// The returned [`Logged`] tells later whether the entry reached the log.
    pub(crate) fn new(command: Command) -> (Payload, Logged) {
        let logged = Logged(Some(Arc::default()));
        (
            Payload {
                command: Arc::new(command),
                logged: logged.clone(),
            },
            logged,
        )
    }

    /// Must be called before the entry is written.
    pub(crate) fn set_logged(&self) {
        if let Some(logged) = &self.logged.0 {
            logged.store(true, Ordering::Release);
        }
    }
}

/// openraft logs entries. Their values may be secrets.
impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.command.bytes())
    }
}

/// Whether an entry was ever in this member's log. If not, no member can apply it, and it may be
/// proposed again. If so, other members may apply it even after this one has truncated it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logged(Option<Arc<AtomicBool>>);

impl Logged {
    pub(crate) fn get(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|logged| logged.load(Ordering::Acquire))
    }
}

/// A replicated log entry. The encoding is stored on disk, so new variants go at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Independent transactions that share an entry, and so an fsync.
    Txns(Vec<Txn>),
    /// Compaction up to a revision.
    Compact(Revision),
    /// A lease operation.
    Lease(LeaseOp),
    /// Sets the cluster ID, unless it is already set.
    Found(u64),
}

impl Command {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Command::Txns(txns) => txns.iter().map(Txn::bytes).sum(),
            Command::Compact(_) | Command::Lease(_) | Command::Found(_) => size_of::<LeaseOp>(),
        }
    }
}

/// The result of applying an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// For Raft's own entries.
    None,
    /// One result per transaction.
    Txns(Vec<Result<TxnResult, Refusal>>),
    /// The result of a compaction.
    Compact(Result<(), Refusal>),
    /// The result of a lease operation: the lease, unless it is gone.
    Lease(Result<Option<Lease>, Refusal>),
}

/// Failure detection timing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The election timeout. The actual value varies by member and attempt, to make split votes
    /// rare.
    pub election: Range<Duration>,
}

impl Default for Timing {
    fn default() -> Self {
        let election = Duration::from_secs(1)..Duration::from_secs(2);
        Timing {
            heartbeat: Duration::from_millis(250),
            election,
        }
    }
}

impl Timing {
    /// The leader lease: how long after a heartbeat a member refuses to vote for others.
    pub(crate) fn lease(&self) -> Duration {
        skep_clock::fraction(self.election.start, 3, 4)
    }
}

/// Builds the Raft configuration. `is_alone` means that the store will never have peers.
pub(crate) fn raft_config(timing: &Timing, is_alone: bool) -> openraft::Config {
    let lease_ms = u64::try_from(timing.lease().as_millis())
        .unwrap_or(u64::MAX)
        .max(4);
    openraft::Config {
        cluster_name: "skep".to_owned(),
        // The `election` module sends heartbeats and starts elections.
        enable_heartbeat: false,
        enable_elect: false,
        // Without a pre-vote, a restarted leader would depose its successor.
        enable_leader_restore: Some(false),
        // Followers get an entry while the leader syncs it.
        broadcast_submitted_on_append: Some(true),
        // openraft uses this as the leader lease.
        election_timeout_max: lease_ms,
        election_timeout_min: lease_ms - 1,
        // openraft uses this as the append timeout. A follower responds after its fsync, which on a
        // busy disk can take longer than a heartbeat may be delayed.
        heartbeat_interval: lease_ms - 2,
        // `Machine` requests snapshots by size.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // With peers, `propose` purges old entries, and keeps more of them.
        max_in_snapshot_log_to_keep: if is_alone { 256 } else { u64::MAX },
        purge_batch_size: 64,
        ..openraft::Config::default()
    }
}
