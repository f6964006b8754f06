//! The state machine for Raft: applies committed entries, and creates and installs snapshots.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use skep_store::{BackendMut, Error, StateMachine, WatchLogLimits};
use skep_supervisor::fail_stop;

use crate::config::{Command, Config, Entry, LogId, Membership, Response, Snapshot, SnapshotMeta};
use crate::db::{self, Db, blocking};
use crate::records::{Changes, Records};
use crate::snapshot::Snapshots;
use crate::state::{Applied, State};

/// A snapshot is created when the log has grown by the size of the last snapshot, and by at least
/// this many bytes. Snapshots thus write no more than the log does. A restart needs no snapshot,
/// because the state is on disk.
const LOG_BYTES_MIN: u64 = 8 << 20;
/// Also limits the number of entries, which may be small.
const LOG_ENTRIES_MAX: u64 = 20_000;

/// The state machine, as Raft uses it.
pub(crate) struct Machine {
    state: Arc<State>,
    snapshots: Arc<Snapshots>,
    limits: WatchLogLimits,
    applied: Applied,
    bytes_since_snapshot: u64,
    entries_since_snapshot: u64,
}

impl Machine {
    pub(crate) fn new(
        state: Arc<State>,
        snapshots: Arc<Snapshots>,
        limits: WatchLogLimits,
    ) -> io::Result<Machine> {
        let applied: Applied = state.db().meta(db::APPLIED)?.unwrap_or_default();
        let snapshot = snapshots
            .current()
            .and_then(|(meta, _)| meta.last_log_id)
            .map_or(0, |id| id.index);
        let entries = applied
            .log_id
            .map_or(0, |id| id.index)
            .saturating_sub(snapshot);
        // Counting from 0, a member that restarts often would never make a snapshot.
        let start = snapshot.saturating_add(1).to_be_bytes();
        let end = u64::MAX.to_be_bytes();
        let db = state.db();
        let sizes = db
            .rocks()
            .get_approximate_sizes_cf(db.family(db::LOG), &[rocksdb::Range::new(&start, &end)]);
        let bytes = sizes.iter().sum();
        Ok(Machine {
            state,
            snapshots,
            limits,
            applied,
            bytes_since_snapshot: bytes,
            entries_since_snapshot: entries,
        })
    }

    /// Applies entries, and makes the result visible.
    pub(crate) async fn apply_all(&mut self, entries: Vec<Entry>) -> io::Result<Vec<Response>> {
        self.count(&entries);
        let state = self.state.clone();
        let mut applied = self.applied.clone();
        let work = move || {
            fail_stop("store", || apply(&state, &mut applied, entries))
                .map(|responses| (applied, responses))
        };
        let (applied, responses) = blocking(work).await.flatten()?;
        self.applied = applied;
        self.state.publish(&self.applied);
        Ok(responses)
    }

    /// Creates the file for a snapshot from the leader. No installation is in progress then.
    pub(crate) async fn begin_receiving_snapshot(&mut self) -> io::Result<File> {
        let snapshots = self.snapshots.clone();
        blocking(move || snapshots.receive()).await.flatten()
    }

    fn count(&mut self, entries: &[Entry]) {
        self.entries_since_snapshot += entries.len() as u64;
        let mut shrinks = false;
        for entry in entries {
            if let EntryPayload::Normal(payload) = &entry.payload {
                self.bytes_since_snapshot += payload.command.bytes() as u64;
                shrinks |= matches!(*payload.command, Command::Compact(_));
            }
        }
        let enough = self.snapshots.bytes().max(LOG_BYTES_MIN);
        let may_fit_now = shrinks && self.snapshots.is_owed.load(Ordering::Relaxed);
        if may_fit_now
            || self.bytes_since_snapshot >= enough
            || self.entries_since_snapshot >= LOG_ENTRIES_MAX
        {
            (self.bytes_since_snapshot, self.entries_since_snapshot) = (0, 0);
            self.state.snapshot_due.notify_one();
        }
    }
}

impl RaftStateMachine<Config> for Machine {
    type SnapshotBuilder = Builder;
    type SnapshotData = File;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied.log_id, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Config>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<Entry>, Vec<_>) = entries.try_collect().await?;
        let responses = self.apply_all(entries).await?;
        for (responder, response) in responders.into_iter().zip(responses) {
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            db: self.state.db().clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: File) -> io::Result<()> {
        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        let limits = self.limits;
        let meta = meta.clone();
        let work = move || {
            snapshots.store_received(file)?;
            fail_stop("store", || install(&state, &snapshots, limits, &meta))
        };
        // Log purging waits for this, and so does Raft.
        let installed = blocking(work)
            .await
            .flatten()
            .inspect_err(|error| self.state.fail(&error.to_string()));
        self.applied = installed?;
        (self.bytes_since_snapshot, self.entries_since_snapshot) = (0, 0);
        self.state.publish(&self.applied);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshots = self.snapshots.clone();
        let current = blocking(move || snapshots.current()).await?;
        Ok(current.map(|(meta, file)| Snapshot {
            meta,
            snapshot: file,
        }))
    }
}

/// Applies entries in order. Writes their changes and the index of the last entry in one batch. The
/// batch is not synced: after a power failure, the synced log has whatever is missing.
fn apply(state: &State, applied: &mut Applied, entries: Vec<Entry>) -> io::Result<Vec<Response>> {
    let mut machine = state.machine_mut();
    let mut changes = Changes::new(state.db());
    let mut responses = Vec::with_capacity(entries.len());
    for entry in entries {
        applied.log_id = Some(entry.log_id);
        responses.push(match entry.payload {
            EntryPayload::Blank => Response::None,
            EntryPayload::Membership(membership) => {
                applied.membership = Membership::new(Some(entry.log_id), membership);
                Response::None
            }
            EntryPayload::Normal(payload) => {
                execute(&mut machine, &payload.command, &mut changes).map_err(backend_error)?
            }
        });
    }
    applied.header = machine.header();
    let mut batch = changes.into_batch();
    state.db().put_meta(&mut batch, db::APPLIED, applied);
    state.db().write(batch, false)?;
    Ok(responses)
}

/// Executes a command. A rejected request becomes the client's response. After an error, the state
/// machine must be discarded.
pub(crate) fn execute<B: BackendMut>(
    machine: &mut StateMachine,
    command: &Command,
    backend: &mut B,
) -> Result<Response, Error<B::Error>> {
    match command {
        Command::Txns(txns) => {
            let results = txns.iter().map(|txn| match machine.apply(txn, backend) {
                Ok((result, _)) => Ok(Ok(result)),
                Err(Error::Refused(refusal)) => Ok(Err(refusal)),
                Err(error) => Err(error),
            });
            results.collect::<Result<_, _>>().map(Response::Txns)
        }
        Command::Compact(revision) => Ok(Response::Compact(machine.compact(*revision, backend))),
        Command::Lease(op) => match machine.apply_lease(*op, backend) {
            Ok(lease) => Ok(Response::Lease(Ok(lease))),
            Err(Error::Refused(refusal)) => Ok(Response::Lease(Err(refusal))),
            Err(error) => Err(error),
        },
        Command::Found(id) => {
            machine.found(*id, backend);
            Ok(Response::None)
        }
    }
}

/// Converts a fatal backend error.
fn backend_error(error: Error<io::Error>) -> io::Error {
    match error {
        Error::Backend(source) => source,
        error => io::Error::new(io::ErrorKind::InvalidData, error),
    }
}

fn install(
    state: &State,
    snapshots: &Snapshots,
    limits: WatchLogLimits,
    meta: &SnapshotMeta,
) -> io::Result<Applied> {
    snapshots.accept(meta)?;
    let mut machine = state.machine_mut();
    let applied = snapshots.load(state.db())?;
    *machine = StateMachine::restore(applied.header, limits, &Records(state.db()))?;
    Ok(applied)
}

/// Creates a snapshot of the current state. Writes continue meanwhile.
pub(crate) struct Builder {
    db: Arc<Db>,
    snapshots: Arc<Snapshots>,
}

impl RaftSnapshotBuilder<Config> for Builder {
    type SnapshotData = File;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let db = self.db.clone();
        let snapshots = self.snapshots.clone();
        let (meta, file) = blocking(move || snapshots.build_if_room(&db))
            .await
            .flatten()?;
        Ok(Snapshot {
            meta,
            snapshot: file,
        })
    }
}
