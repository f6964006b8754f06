//! Raft's log and vote.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use openraft::storage::{LogFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, ErrorSubject, ErrorVerb, OptionalSend};
use rocksdb::{Direction, IteratorMode, WriteBatch};
use skep_telemetry::{Component, Histogram, Labels};
use tokio::sync::watch;

use crate::config::{Config, Entry, LogId, StorageError, Vote, storage_error};
use crate::db::{self, Db, LOG, blocking, decode, encode, io_error};
use crate::state::{State, Tip};

/// The maximum size of one read of entries, for a member that is catching up.
const READ_BYTES_MAX: usize = 4 << 20;
/// The number and size of entries kept in memory, besides those of the last append.
const RECENT_LEN_MAX: usize = 8;
const RECENT_BYTES_MAX: usize = 1 << 20;

/// Uses etcd's metric name, so that existing alerts work.
static SYNC: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Latency of syncing Raft log entries to disk";
    Component::ApiServer
        .registry()
        .durations("etcd_disk_wal_fsync_duration", help)
        .get_or_create(&Labels::new())
        .clone()
});

/// The log in a [`Db`]. Acknowledged entries are on disk.
#[derive(Clone)]
pub(crate) struct Log {
    db: Arc<Db>,
    recent: Arc<Mutex<Recent>>,
    /// The applied state. Entries are purged only after they are applied.
    applied: Option<watch::Receiver<Tip>>,
}

/// The contiguous tail of the log. Raft reads these entries next, to replicate and apply them.
#[derive(Default)]
struct Recent(VecDeque<Entry>);

impl Recent {
    fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        if self.0.back().is_some_and(|last| last.log_id.index + 1 != first.log_id.index) {
            self.0.clear();
        }
        let mut bytes = 0;
        let kept = self.0.iter().rev().take(RECENT_LEN_MAX).take_while(|entry| {
            if let EntryPayload::Normal(payload) = &entry.payload {
                bytes += payload.command.bytes();
            }
            bytes <= RECENT_BYTES_MAX
        });
        let old = self.0.len() - kept.count();
        self.0.drain(..old);
        self.0.extend(entries);
    }

    /// The entries from `start` up to `end`. `None` if older ones are needed.
    fn read(&self, start: u64, end: u64) -> Option<Vec<Entry>> {
        let skipped = usize::try_from(start.checked_sub(self.0.front()?.log_id.index)?).ok()?;
        Some(self.0.iter().skip(skipped).take_while(|entry| entry.log_id.index < end).cloned().collect())
    }
}

impl Log {
    pub(crate) fn new(db: Arc<Db>) -> Log {
        Log { db, recent: Arc::default(), applied: None }
    }

    /// The writable log that belongs to this state.
    pub(crate) fn of(state: &State) -> Log {
        Log { applied: Some(state.tip()), ..Log::new(state.db().clone()) }
    }

    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        if let Some(entries) = self.recent().read(start, end) {
            return Ok(entries);
        }
        self.run(ErrorSubject::Logs, ErrorVerb::Read, move |db| read(db, start, end, bytes_max)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        subject: ErrorSubject<u64>,
        verb: ErrorVerb,
        work: impl FnOnce(&Db) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        let db = self.db.clone();
        blocking(move || work(&db)).await.flatten().map_err(|source| storage_error(subject, verb, source))
    }
}

impl RaftLogReader<Config> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let (start, end) = half_open(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start, end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<Config> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Config>, StorageError> {
        self.run(ErrorSubject::Logs, ErrorVerb::Read, |db| {
            let last_purged_log_id: Option<LogId> = db.meta(db::PURGED)?;
            let last = match db.rocks().iterator_cf(db.family(LOG), IteratorMode::End).next() {
                Some(row) => Some(decode::<Entry>(&row.map_err(io_error)?.1)?.log_id),
                None => None,
            };
            Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = *vote;
        self.run(ErrorSubject::Vote, ErrorVerb::Write, move |db| {
            let mut batch = WriteBatch::default();
            db.put_meta(&mut batch, db::VOTE, &vote);
            db.write(batch, true)
        })
        .await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.run(ErrorSubject::Vote, ErrorVerb::Read, |db| db.meta(db::VOTE)).await
    }

    /// Raft runs one append at a time, so this may wait for the disk. The proposer has already
    /// grouped the transactions that share an fsync.
    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Config>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut batch = WriteBatch::default();
        for entry in &entries {
            if let EntryPayload::Normal(payload) = &entry.payload {
                payload.set_logged();
            }
            batch.put_cf(self.db.family(LOG), entry.log_id.index.to_be_bytes(), encode(entry));
        }
        let began = Instant::now();
        self.run(ErrorSubject::Logs, ErrorVerb::Write, move |db| db.write(batch, true)).await?;
        SYNC.observe(began.elapsed().as_secs_f64());
        self.recent().append(entries);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.recent().0.clear();
        self.run(ErrorSubject::Log(log_id), ErrorVerb::Delete, move |db| {
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(db.family(LOG), log_id.index.to_be_bytes(), u64::MAX.to_be_bytes());
            db.write(batch, true)
        })
        .await
    }

    /// Needs no fsync: in the shared write-ahead log, the purge follows the state that these
    /// entries produced. openraft 0.9 purges as soon as it has handed over a received snapshot. A
    /// crash before the installation would lose both the entries and their state, so this waits.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        if let Some(applied) = &mut self.applied {
            let tip = applied.wait_for(|tip| tip.index >= log_id.index || tip.failed.is_some()).await;
            if !tip.is_ok_and(|tip| tip.index >= log_id.index) {
                let source = io::Error::other("the snapshot was not installed");
                return Err(storage_error(ErrorSubject::Log(log_id), ErrorVerb::Delete, source));
            }
        }
        self.recent().0.retain(|entry| entry.log_id.index > log_id.index);
        self.run(ErrorSubject::Log(log_id), ErrorVerb::Delete, move |db| {
            let mut batch = WriteBatch::default();
            db.put_meta(&mut batch, db::PURGED, &log_id);
            batch.delete_range_cf(db.family(LOG), 0u64.to_be_bytes(), (log_id.index + 1).to_be_bytes());
            db.write(batch, false)
        })
        .await
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// Reads entries from `start` up to `end`. Returns at least one if there is one, and stops at
/// `bytes_max`.
fn read(db: &Db, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
    let from = start.to_be_bytes();
    let mut entries = Vec::new();
    let mut bytes = 0;
    for row in db.rocks().iterator_cf(db.family(LOG), IteratorMode::From(&from, Direction::Forward)) {
        let (key, value) = row.map_err(io_error)?;
        bytes += value.len();
        if key.as_ref() >= end.to_be_bytes().as_slice() || (bytes > bytes_max && !entries.is_empty()) {
            break;
        }
        entries.push(decode(&value)?);
    }
    Ok(entries)
}
