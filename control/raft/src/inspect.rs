//! Access to a member's stored state, for tests that compare members.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use rocksdb::{Direction, IteratorMode};
use skep_store::{
    Error, Header, Memory, Range, RangeResult, StateMachine, StoreError, WatchBatch, WatchLogLimits,
};

use crate::config::{Entry, LogId, Vote};
use crate::db::{self, LOG, decode, io_error};
use crate::machine::execute;
use crate::records::Records;
use crate::state::Applied;
use crate::{NodeId, Store};

/// The ID of a log entry. Entries with the same ID are the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The ID of that leader.
    pub leader: NodeId,
    /// The position in the log.
    pub index: u64,
}

impl EntryId {
    fn of(id: LogId) -> EntryId {
        EntryId {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "entry {} of leader {} in term {}",
            self.index, self.leader, self.term
        )
    }
}

/// An entry of a member's log.
#[derive(Clone, Debug)]
pub struct LogEntry {
    /// The entry's ID.
    pub id: EntryId,
    /// The encoded entry, including the ID.
    pub bytes: Vec<u8>,
    payload: openraft::type_config::alias::EntryPayloadOf<crate::config::Config>,
}

/// A member's view of the cluster, and its applied state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberState {
    /// The term and the candidate that the member last voted for or accepted as leader.
    pub vote: (u64, NodeId),
    /// Whether that candidate was elected.
    pub is_elected: bool,
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// The known voters. A joint configuration has the old and the new set, and needs a majority of
    /// each.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The position of the last entry in the log.
    pub last_index: Option<u64>,
    /// The last applied entry.
    pub applied: Option<EntryId>,
    /// The revision, and the last compaction.
    pub header: Header,
}

impl Store {
    /// The member's state as it is stored.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] on a disk error.
    pub fn inspect(&self) -> Result<MemberState, StoreError> {
        let running = self.running()?;
        let database = running.state.db();
        let vote = database
            .meta(db::VOTE)
            .map_err(failed)?
            .unwrap_or_else(|| Vote::new(0, 0));
        let applied: Applied = database
            .meta(db::APPLIED)
            .map_err(failed)?
            .unwrap_or_default();
        let metrics = running.raft.metrics();
        let metrics = metrics.borrow_watched();
        Ok(MemberState {
            vote: (vote.leader_id.term, vote.leader_id.node_id),
            // A leader stores its own vote as not committed.
            is_elected: vote.committed
                || (metrics.state.is_leader() && metrics.vote.leader_id == vote.leader_id),
            is_leader: metrics.state.is_leader(),
            voters: metrics
                .membership_config
                .membership()
                .get_joint_config()
                .clone(),
            last_index: metrics.last_log_index,
            applied: applied.log_id.map(EntryId::of),
            header: applied.header,
        })
    }

    /// Reads a range from the member's local state, which may be stale.
    ///
    /// # Errors
    /// [`StoreError::Stopped`], [`StoreError::Failed`], or a compacted or future revision.
    pub fn stored_range(&self, range: &Range) -> Result<RangeResult, StoreError> {
        let running = self.running()?;
        let state = &running.state;
        state
            .machine()
            .range(range, &Records(state.db()))
            .map_err(|error| match error {
                Error::Refused(refusal) => refusal.into(),
                error => StoreError::Failed {
                    reason: error.to_string(),
                },
            })
    }

    /// Requests a snapshot, and purges the entries that the previous one covers. This also happens
    /// automatically as the log grows.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] if the store has failed.
    pub fn request_snapshot(&self) -> Result<(), StoreError> {
        self.running()?.state.snapshot_due.notify_one();
        Ok(())
    }

    /// The entries of the member's log, starting at an index.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] on a disk error.
    pub fn log_from(&self, index: u64) -> Result<Vec<LogEntry>, StoreError> {
        let running = self.running()?;
        let database = running.state.db();
        let start = index.to_be_bytes();
        let rows = database.rocks().iterator_cf(
            database.family(LOG),
            IteratorMode::From(&start, Direction::Forward),
        );
        let entries = rows.map(|row| {
            let bytes = row.map_err(io_error)?.1.into_vec();
            let entry: Entry = decode(&bytes)?;
            Ok(LogEntry {
                id: EntryId::of(entry.log_id),
                bytes,
                payload: entry.payload,
            })
        });
        entries.collect::<io::Result<_>>().map_err(failed)
    }
}

fn failed(source: io::Error) -> StoreError {
    StoreError::Failed {
        reason: source.to_string(),
    }
}

/// Replays a log in memory. Every member must reach the same state from the same log.
#[derive(Debug, Default)]
pub struct Replay {
    machine: StateMachine,
    records: Memory,
}

impl Replay {
    /// An empty state.
    #[must_use]
    pub fn new() -> Replay {
        let limits = WatchLogLimits {
            revisions_max: usize::MAX,
            bytes_max: usize::MAX,
        };
        Replay {
            machine: StateMachine::new(limits),
            records: Memory::default(),
        }
    }

    /// Applies the next entry. Returns its changes.
    ///
    /// # Errors
    /// Fails if the entry refers to a version that does not exist.
    pub fn apply(&mut self, entry: &LogEntry) -> io::Result<Vec<Arc<WatchBatch>>> {
        let before = self.machine.header().revision;
        if let EntryPayload::Normal(payload) = &entry.payload {
            execute(&mut self.machine, &payload.command, &mut self.records)
                .map_err(io::Error::other)?;
        }
        Ok(self
            .machine
            .recent_changes(before + 1, usize::MAX)
            .unwrap_or_default())
    }

    /// The revision, and the last compaction.
    #[must_use]
    pub fn header(&self) -> Header {
        self.machine.header()
    }
}
