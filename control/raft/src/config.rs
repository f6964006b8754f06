//! The types that parametrize Raft.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_store::{Lease, LeaseOp, Refusal, Revision, Txn, TxnResult};

/// The ID of a member. It is unique in the cluster and never reused.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// Raft with [`Command`]s as entries.
    pub(crate) Config:
        D = Payload,
        R = Response,
        NodeId = NodeId,
        Node = openraft::BasicNode,
        SnapshotData = std::fs::File,
);

pub(crate) type Raft = openraft::Raft<Config>;
pub(crate) type Entry = openraft::Entry<Config>;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type Vote = openraft::Vote<NodeId>;
pub(crate) type Membership = openraft::StoredMembership<NodeId, openraft::BasicNode>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<NodeId, openraft::BasicNode>;
pub(crate) type Metrics = openraft::RaftMetrics<NodeId, openraft::BasicNode>;
pub(crate) type StorageError = openraft::StorageError<NodeId>;

/// What Raft gets as the data of an entry. Only the command is stored and sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Payload {
    /// Shared by the log's memory, the state machine and the messages to other members.
    pub(crate) command: Arc<Command>,
    #[serde(skip)]
    logged: Logged,
}

impl Payload {
    /// The second value tells later whether the log got the entry.
    pub(crate) fn new(command: Command) -> (Payload, Logged) {
        let logged = Logged(Some(Arc::default()));
        (Payload { command: Arc::new(command), logged: logged.clone() }, logged)
    }

    /// To be called before the entry is written.
    pub(crate) fn set_logged(&self) {
        if let Some(logged) = &self.logged.0 {
            logged.store(true, Ordering::Release);
        }
    }
}

/// Whether an entry was ever in this member's log. If not, no member can apply it, and it may be
/// proposed again. If it was, even a leader that removed it from its log cannot know what others
/// make of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logged(Option<Arc<AtomicBool>>);

impl Logged {
    pub(crate) fn get(&self) -> bool {
        self.0.as_ref().is_some_and(|logged| logged.load(Ordering::Acquire))
    }
}

/// An entry of the replicated log. Its encoding is on disk, so new variants go at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Independent transactions that share an entry, and so an fsync.
    Txns(Vec<Txn>),
    /// Compaction up to a revision.
    Compact(Revision),
    /// A change of a lease.
    Lease(LeaseOp),
    /// An ID for the cluster, unless it has one.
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
    /// One for each transaction.
    Txns(Vec<Result<TxnResult, Refusal>>),
    /// For a compaction.
    Compact(Result<(), Refusal>),
    /// For a change of a lease: the lease, unless it has ended.
    Lease(Result<Option<Lease>, Refusal>),
}

/// How soon members notice that another one is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval at which the leader shows that it is alive.
    pub heartbeat: Duration,
    /// How long a member waits for a sign of the leader before it starts an election. The time is
    /// another one for each member and each attempt, so that they rarely compete.
    pub election: Range<Duration>,
}

impl Default for Timing {
    fn default() -> Self {
        let election = Duration::from_secs(1)..Duration::from_secs(2);
        Timing { heartbeat: Duration::from_millis(250), election }
    }
}

impl Timing {
    /// For how long after a sign of the leader a member votes for nobody else.
    pub(crate) fn lease(&self) -> Duration {
        skep_clock::fraction(self.election.start, 3, 4)
    }
}

/// Raft's configuration. `is_alone` says that the store will never have other members.
pub(crate) fn raft_config(timing: &Timing, is_alone: bool) -> openraft::Config {
    let lease_ms = u64::try_from(timing.lease().as_millis()).unwrap_or(u64::MAX).max(4);
    openraft::Config {
        cluster_name: "skep".to_owned(),
        // The module `election` sends heartbeats and starts elections.
        enable_heartbeat: false,
        enable_elect: false,
        // This is the lease.
        election_timeout_max: lease_ms,
        election_timeout_min: lease_ms - 1,
        // This is the time limit of a message with entries. A follower answers after its fsync,
        // which takes longer on a busy disk than a heartbeat may be late.
        heartbeat_interval: lease_ms - 2,
        // `Machine` requests snapshots by size.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // For others, `propose` removes old entries, and leaves more of them.
        max_in_snapshot_log_to_keep: if is_alone { 256 } else { u64::MAX },
        purge_batch_size: 64,
        ..openraft::Config::default()
    }
}

/// Converts a disk error for Raft.
pub(crate) fn storage_error(
    subject: openraft::ErrorSubject<NodeId>,
    verb: openraft::ErrorVerb,
    source: io::Error,
) -> StorageError {
    StorageError::from_io_error(subject, verb, source)
}
