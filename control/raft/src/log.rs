//! Raft's log and vote.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use rocksdb::{Direction, IteratorMode, WriteBatch};
use skep_telemetry::{Component, Histogram, Labels};
use tokio::sync::{mpsc, watch};

use crate::config::{Config, Entry, LogId, NodeId, Vote};
use crate::db::{self, Db, LOG, blocking, decode, encode, io_error};
use crate::state::{State, Tip};

/// The maximum size of one read of entries, for a member that is catching up.
const READ_BYTES_MAX: usize = 4 << 20;
/// The number and size of entries kept in memory, besides those of the last append.
const RECENT_LEN_MAX: usize = 8;
const RECENT_BYTES_MAX: usize = 1 << 20;

/// A smaller append only copies to memory, which takes less time than a switch of threads.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Appends that may wait for a sync. Raft waits beyond this.
const SYNCS_MAX: usize = 64;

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
    /// The appends that wait for a sync. `None` if each append syncs before it returns.
    syncs: Option<mpsc::Sender<IOFlushed<Config>>>,
    /// This member, if it replicates entries before it has synced them.
    leads_unsynced: Option<NodeId>,
}

/// The contiguous tail of the log. Raft reads these entries next, to replicate and apply them.
#[derive(Default)]
struct Recent(VecDeque<Entry>);

impl Recent {
    fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        if self
            .0
            .back()
            .is_some_and(|last| last.log_id.index + 1 != first.log_id.index)
        {
            self.0.clear();
        }
        let mut bytes = 0;
        let kept = self
            .0
            .iter()
            .rev()
            .take(RECENT_LEN_MAX)
            .take_while(|entry| {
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
        Some(
            self.0
                .iter()
                .skip(skipped)
                .take_while(|entry| entry.log_id.index < end)
                .cloned()
                .collect(),
        )
    }
}

impl Log {
    pub(crate) fn new(db: Arc<Db>) -> Log {
        Log {
            db,
            recent: Arc::default(),
            applied: None,
            syncs: None,
            leads_unsynced: None,
        }
    }

    /// The writable log that belongs to this state.
    pub(crate) fn of(state: &State) -> Log {
        Log {
            applied: Some(state.tip()),
            ..Log::new(state.db().clone())
        }
    }

    /// The same log, with a task that syncs appends. The task ends with the last clone.
    pub(crate) fn with_background_sync(self, member: NodeId) -> Log {
        let (syncs, mut queue) = mpsc::channel::<IOFlushed<Config>>(SYNCS_MAX);
        let db = self.db.clone();
        tokio::spawn(async move {
            let mut waiting = Vec::new();
            while queue.recv_many(&mut waiting, SYNCS_MAX).await > 0 {
                let db = db.clone();
                let synced = blocking(move || sync(&db)).await.flatten();
                let copy = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
                waiting.drain(..).for_each(|callback| {
                    callback.io_completed(synced.as_ref().copied().map_err(copy));
                });
            }
        });
        Log {
            syncs: Some(syncs),
            leads_unsynced: Some(member),
            ..self
        }
    }

    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.recent.lock().read(start, end) {
            return Ok(entries);
        }
        self.run(move |db| read(db, start, end, bytes_max)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Db) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let db = self.db.clone();
        blocking(move || work(&db)).await.flatten()
    }
}

impl RaftLogReader<Config> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = half_open(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.run(|db| db.meta(db::VOTE)).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<Config> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Config>> {
        self.run(|db| {
            let last_purged_log_id: Option<LogId> = db.meta(db::PURGED)?;
            let last = match db
                .rocks()
                .iterator_cf(db.family(LOG), IteratorMode::End)
                .next()
            {
                Some(row) => Some(decode::<Entry>(&row.map_err(io_error)?.1)?.log_id),
                None => None,
            };
            Ok(LogState {
                last_purged_log_id,
                last_log_id: last.or(last_purged_log_id),
            })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A leader can lose entries that followers have. After a rollback, openraft 0.9 would
        // resume with a committed vote, and write other entries with the same IDs.
        let vote = Vote {
            committed: vote.committed && Some(vote.leader_id.node_id) != self.leads_unsynced,
            ..*vote
        };
        self.run(move |db| {
            let mut batch = WriteBatch::default();
            db.put_meta(&mut batch, db::VOTE, &vote);
            db.write(batch, true)
        })
        .await
    }

    /// With peers, this returns before the sync, so that Raft replicates the entries meanwhile.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Config>) -> io::Result<()>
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
            batch.put_cf(
                self.db.family(LOG),
                entry.log_id.index.to_be_bytes(),
                encode(entry),
            );
        }
        let Some(syncs) = &self.syncs else {
            self.run(move |db| db.write(batch, false).and_then(|()| sync(db)))
                .await?;
            self.recent.lock().append(entries);
            callback.io_completed(Ok(()));
            return Ok(());
        };
        if batch.size_in_bytes() <= INLINE_BYTES_MAX {
            self.db.write(batch, false)?;
        } else {
            self.run(move |db| db.write(batch, false)).await?;
        }
        self.recent.lock().append(entries);
        syncs
            .send(callback)
            .await
            .map_err(|_| io::Error::other("the task that syncs the log has ended"))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.recent.lock().0.clear();
        let first = last.map_or(0, |last| last.index + 1);
        self.run(move |db| {
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(db.family(LOG), first.to_be_bytes(), u64::MAX.to_be_bytes());
            db.write(batch, true)
        })
        .await
    }

    /// Needs no fsync: in the shared write-ahead log, the purge follows the state that these
    /// entries produced. openraft may purge as soon as it has handed over a received snapshot. A
    /// crash before the installation would lose both the entries and their state, so this waits.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        if let Some(applied) = &mut self.applied {
            let tip = applied
                .wait_for(|tip| tip.index >= log_id.index || tip.failed.is_some())
                .await;
            if !tip.is_ok_and(|tip| tip.index >= log_id.index) {
                return Err(io::Error::other("the snapshot was not installed"));
            }
        }
        self.recent
            .lock()
            .0
            .retain(|entry| entry.log_id.index > log_id.index);
        self.run(move |db| {
            let mut batch = WriteBatch::default();
            db.put_meta(&mut batch, db::PURGED, &log_id);
            batch.delete_range_cf(
                db.family(LOG),
                0u64.to_be_bytes(),
                (log_id.index + 1).to_be_bytes(),
            );
            db.write(batch, false)
        })
        .await
    }
}

fn sync(db: &Db) -> io::Result<()> {
    let began = Instant::now();
    db.rocks().flush_wal(true).map_err(io_error)?;
    SYNC.observe(began.elapsed().as_secs_f64());
    Ok(())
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
    for row in db.rocks().iterator_cf(
        db.family(LOG),
        IteratorMode::From(&from, Direction::Forward),
    ) {
        let (key, value) = row.map_err(io_error)?;
        bytes += value.len();
        if key.as_ref() >= end.to_be_bytes().as_slice()
            || (bytes > bytes_max && !entries.is_empty())
        {
            break;
        }
        entries.push(decode(&value)?);
    }
    Ok(entries)
}
