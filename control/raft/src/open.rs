//! Opens a store: opens the database, recovers from a crash, and starts Raft. A single member waits
//! until it is the leader.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rocksdb::WriteBatch;
use serde::{Deserialize, Serialize};
use skep_supervisor::fail_stop_future;
use tokio::sync::{RwLock, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::ballast::Ballast;
use crate::config::raft_config;
use crate::db::{self, Db, blocking};
use crate::election::{self, Contact};
use crate::forward::{self, Forwarded};
use crate::log::Log;
use crate::machine::Machine;
use crate::network::Network;
use crate::propose::{self, Proposal};
use crate::read_index::{self, Reader};
use crate::running::{Closing, FORWARDED_MAX, Raft, Running};
use crate::service::Service;
use crate::snapshot::Snapshots;
use crate::space::Space;
use crate::state::State;
use crate::{NodeId, OpenError, Options, members, upkeep};

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The version of the disk format. `format.txt` has examples.
const FORMAT: u32 = 1;

/// The member that owns the database, and the format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    format: u32,
    node_id: NodeId,
}

pub(crate) struct Opened {
    pub(crate) state: Arc<State>,
    snapshots: Arc<Snapshots>,
    pub(crate) machine: Machine,
    closed: oneshot::Receiver<()>,
}

/// The receiving ends of the queues in [`Running`].
struct Queues {
    proposals: mpsc::Receiver<Proposal>,
    readers: mpsc::Receiver<Reader>,
    forwards: mpsc::Receiver<Forwarded>,
}

#[inline(never)]
pub(crate) fn open(options: &Options) -> BoxFuture<'_, Result<(Arc<Running>, Closing), OpenError>> {
    // An async function is compiled in each crate that polls it, and this one contains all of
    // openraft. A boxed one is compiled here.
    Box::pin(open_member(options))
}

async fn open_member(options: &Options) -> Result<(Arc<Running>, Closing), OpenError> {
    let for_database = options.clone();
    let Opened {
        state,
        snapshots,
        machine,
        closed,
    } = blocking(move || open_database(&for_database))
        .await
        .map_err(|source| disk_error(&options.dir, &source))??;
    let not_ready = |reason| OpenError::NotReady {
        dir: options.dir.clone(),
        reason,
    };
    let raft = start(options, Log::of(&state), machine)
        .await
        .map_err(not_ready)?;
    let (proposals, proposed) = mpsc::channel(propose::QUEUE_LEN_MAX);
    let (readers, reading) = mpsc::channel(read_index::QUEUE_LEN_MAX);
    let (forwards, forwarded) = mpsc::channel(forward::QUEUE_LEN_MAX);
    let running = Arc::new(Running {
        node_id: options.node_id,
        raft,
        state,
        space: Arc::new(Space::new(
            options.dir.clone(),
            options.reserve_bytes,
            options.quota_bytes,
        )),
        ballast: Ballast::of(options),
        peers: options.peers.clone(),
        timing: options.timing.clone(),
        contact: Contact::new(),
        proposals,
        readers,
        forwards,
        forwarded: Semaphore::new(FORWARDED_MAX),
        writing: RwLock::new(()),
    });
    let queues = Queues {
        proposals: proposed,
        readers: reading,
        forwards: forwarded,
    };
    let stop = CancellationToken::new();
    let task = tokio::spawn(fail_stop_future(
        "store",
        run(running.clone(), snapshots, queues, stop.clone()),
    ));
    let closing = Closing { task, closed, stop };
    if let Err(reason) = wait_for_leadership(&running).await {
        closing.stop.cancel();
        drop(running);
        // Report the original failure, not the task's.
        let _ = closing.task.await;
        return Err(not_ready(reason));
    }
    Ok((running, closing))
}

pub(crate) fn open_database(options: &Options) -> Result<Opened, OpenError> {
    let dir = &options.dir;
    create_directory(dir)?;
    Ballast::of(options).adjust();
    let failed = |source: io::Error| disk_error(dir, &source);
    let (db, closed) = Db::open(dir, &dir.join("db"))?;
    check_identity(&db, dir, options.node_id)?;
    let snapshots = Arc::new(
        Snapshots::open(dir.join("snapshots"), options.reserve_bytes / 4 * 3).map_err(failed)?,
    );
    snapshots.resume(&db).map_err(failed)?;
    let state = Arc::new(State::restore(Arc::new(db), options.watch_log).map_err(failed)?);
    let machine =
        Machine::new(state.clone(), snapshots.clone(), options.watch_log).map_err(failed)?;
    Ok(Opened {
        state,
        snapshots,
        machine,
        closed,
    })
}

pub(crate) fn create_directory(dir: &Path) -> Result<(), OpenError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|source| match source.kind() {
            io::ErrorKind::StorageFull => OpenError::DiskFull {
                dir: dir.to_owned(),
            },
            _ => OpenError::Directory {
                dir: dir.to_owned(),
                source,
            },
        })
}

fn check_identity(db: &Db, dir: &Path, node_id: NodeId) -> Result<(), OpenError> {
    let wanted = Identity {
        format: FORMAT,
        node_id,
    };
    let found = db
        .meta::<Identity>(db::IDENTITY)
        .map_err(|source| disk_error(dir, &source))?;
    let mismatch = |reason| {
        Err(OpenError::Mismatch {
            dir: dir.to_owned(),
            reason,
        })
    };
    match found {
        None => {
            let mut batch = WriteBatch::default();
            db.put_meta(&mut batch, db::IDENTITY, &wanted);
            db.write(batch, true)
                .map_err(|source| disk_error(dir, &source))
        }
        Some(found) if found.format != FORMAT => mismatch(format!(
            "data format is {}, but this version supports {FORMAT}",
            found.format
        )),
        Some(found) if found.node_id != node_id => mismatch(format!(
            "it belongs to member {}, but this is member {node_id}",
            found.node_id
        )),
        Some(_) => Ok(()),
    }
}

pub(crate) fn disk_error(dir: &Path, source: &io::Error) -> OpenError {
    let dir = dir.to_owned();
    match source.kind() {
        io::ErrorKind::StorageFull => OpenError::DiskFull { dir },
        io::ErrorKind::InvalidData => OpenError::Corrupt {
            dir,
            reason: source.to_string(),
        },
        _ => OpenError::Io {
            dir,
            reason: source.to_string(),
        },
    }
}

/// Starts Raft. A new store bootstraps a cluster, unless it is to join one.
async fn start(options: &Options, log: Log, machine: Machine) -> Result<Raft, String> {
    let peers = options.peers.clone();
    let (address, join) = peers.as_ref().map_or_else(Default::default, |peers| {
        (peers.advertise.clone(), peers.join)
    });
    let config = raft_config(&options.timing, peers.is_none())
        .validate()
        .map_err(|error| error.to_string())?;
    let log = if peers.is_some() {
        log.with_background_sync(options.node_id)
    } else {
        log
    };
    let network = Network {
        peers,
        pause: options.timing.heartbeat,
    };
    let raft = Raft::new(options.node_id, Arc::new(config), network, log, machine)
        .await
        .map_err(|error| error.to_string())?;
    if !join
        && !raft
            .is_initialized()
            .await
            .map_err(|error| error.to_string())?
    {
        let members = BTreeMap::from([(options.node_id, openraft::BasicNode::new(address))]);
        raft.initialize(members)
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(raft)
}

/// Waits until a single member has applied its whole log. Members with peers do not wait.
async fn wait_for_leadership(running: &Running) -> Result<(), String> {
    let node_id = running.node_id;
    let state = running.raft.with_raft_state(move |state| {
        (
            state.membership_state.effective().voter_ids().eq([node_id]),
            state.server_state.is_follower(),
        )
    });
    let (is_alone, is_follower) = state.await.map_err(|error| error.to_string())?;
    if !is_alone {
        return Ok(());
    }
    if is_follower {
        running
            .raft
            .trigger()
            .elect(false)
            .await
            .map_err(|error| error.to_string())?;
    }
    let wait = running.raft.wait(Some(READY_TIMEOUT));
    wait.current_leader(node_id, "lead")
        .await
        .map_err(|error| error.to_string())?;
    running
        .raft
        .ensure_linearizable(openraft::ReadPolicy::ReadIndex)
        .await
        .map(|_| ())
        .map_err(|error| error.to_string())
}

/// Runs the tasks of a store until `stop`. Then finishes pending writes, stops Raft and syncs the
/// database.
async fn run(
    running: Arc<Running>,
    snapshots: Arc<Snapshots>,
    queues: Queues,
    stop: CancellationToken,
) {
    let mut tasks = JoinSet::new();
    if let Some(peers) = &running.peers {
        let service = Service::new(running.clone(), snapshots);
        tasks.spawn(peers.transport.serve(Arc::new(service)));
        tasks.spawn(fail_stop_future("store", members::run(running.clone())));
    }
    tasks.spawn(fail_stop_future("store", election::run(running.clone())));
    tasks.spawn(fail_stop_future(
        "store",
        read_index::run(running.clone(), queues.readers),
    ));
    tasks.spawn(fail_stop_future(
        "store",
        forward::run(running.clone(), queues.forwards),
    ));
    tasks.spawn(fail_stop_future("store", upkeep::run(running.clone())));
    propose::run(&running, queues.proposals, &stop).await;
    tasks.shutdown().await;
    if let Err(error) = running.raft.shutdown().await {
        tracing::warn!(%error, "failed to stop Raft");
    }
    let flushed = blocking(move || running.state.db().flush()).await.flatten();
    if let Err(error) = flushed {
        tracing::warn!(
            %error,
            "failed to flush the store; the last writes will be replayed from the log"
        );
    }
}
