//! The handle of a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::BoxStream;
use openraft::async_runtime::WatchReceiver as _;
use skep_store::{
    Range, RangeResult, Revision, Statistics, Storage, StoreError, Txn, TxnResult, WatchBatch,
    WatchLogLimits,
};
use tokio::sync::Mutex;
use tokio_util::sync::DropGuard;

use crate::config::{Command, Response, Timing};
use crate::message::Order;
use crate::propose::unexpected;
use crate::running::{Closing, Running};
use crate::space::dir_size_bytes;
use crate::transport::Peers;
use crate::watch::Watcher;
use crate::{NodeId, OpenError, open};

/// The size of one store transaction. A larger one is rejected.
#[doc(alias = "limit")]
pub(crate) const TXN_BYTES_MAX: usize = 3 << 20;
/// How long [`Store::shutdown`] waits for reads in progress before it gives up closing the
/// database.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings of a store.
#[derive(Clone, Debug)]
pub struct Options {
    /// The store's directory. It is created if missing, and must have no other use.
    pub dir: PathBuf,
    /// The ID of this member. It must be the same at every start.
    pub node_id: NodeId,
    /// Disk space to keep free, in bytes. Below it, writes are rejected.
    pub reserve_bytes: u64,
    /// Disk space to hold in a file until something else has filled the disk, in bytes.
    pub ballast_bytes: u64,
    /// The maximum data size in bytes. Above it, writes are rejected. 0 means no limit.
    pub quota_bytes: u64,
    /// How much recent history is kept in memory for watches.
    pub watch_log: WatchLogLimits,
    /// Peer settings. `None` for a single-member store.
    pub peers: Option<Peers>,
    /// Heartbeat interval and election timeout. Should be the same on all members.
    pub timing: Timing,
}

impl Options {
    /// Default settings for a single-member store in a directory.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, node_id: NodeId) -> Options {
        Options {
            dir: dir.into(),
            node_id,
            reserve_bytes: 96 << 20,
            ballast_bytes: 0,
            quota_bytes: 0,
            watch_log: WatchLogLimits::default(),
            peers: None,
            timing: Timing::default(),
        }
    }
}

/// A handle of the replicated store. Clones share one store.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    /// `None` after the store was shut down.
    running: parking_lot::RwLock<Option<Arc<Running>>>,
    /// Taken by the first shutdown. Later ones wait for it.
    closing: Mutex<Option<Closing>>,
    /// Closes a store whose handles are all gone.
    _stop: DropGuard,
}

impl Store {
    /// Opens the store in a directory. A single member is ready on return. A member with peers has
    /// only started to take part in the cluster: see [`Store::ready`].
    ///
    /// # Errors
    /// An [`OpenError`], whose message names the directory and the remedy.
    pub async fn open(options: Options) -> Result<Store, OpenError> {
        let (running, closing) = open::open(&options).await?;
        let _stop = closing.stop.clone().drop_guard();
        let inner = Inner {
            running: parking_lot::RwLock::new(Some(running)),
            closing: Mutex::new(Some(closing)),
            _stop,
        };
        Ok(Store {
            inner: Arc::new(inner),
        })
    }

    /// Waits, without a timeout, until requests can be served: this member belongs to a cluster
    /// that has a leader, and has caught up with earlier writes.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] if the store has failed.
    pub async fn ready(&self) -> Result<(), StoreError> {
        loop {
            match self.read_index().await {
                Err(StoreError::Unavailable { reason }) => {
                    tracing::info!(%reason, "waiting for the store");
                }
                outcome => return outcome.map(|_| ()),
            }
        }
    }

    /// Waits until the store fails, for example on a disk error, and returns the cause. The store
    /// then rejects all requests until it is reopened.
    pub async fn failed(&self) -> StoreError {
        let mut tip = match self.running() {
            Ok(running) => running.state.tip(),
            Err(error) => return error,
        };
        let failed = tip
            .wait_for(|tip| tip.failed.is_some())
            .await
            .ok()
            .and_then(|tip| tip.failed.clone());
        failed.unwrap_or(StoreError::Stopped)
    }

    /// Finishes pending writes, closes the database and ends all watches. A leader first transfers
    /// leadership. Further calls only wait for the first.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the database could not be closed in time.
    pub async fn shutdown(&self) -> Result<(), StoreError> {
        if let Ok(running) = self.running()
            && running.leads()
            && !running.is_alone()
        {
            match running.hand_over(None).await {
                // Serve the peers that still send requests to this member.
                Ok(()) => tokio::time::sleep(running.timing.heartbeat).await,
                Err(error) => tracing::debug!(?error, "failed to transfer leadership"),
            }
        }
        drop(self.inner.running.write().take());
        let mut closing = self.inner.closing.lock().await;
        let Some(Closing { task, closed, stop }) = closing.take() else {
            return Ok(());
        };
        stop.cancel();
        let failed = |reason: String| StoreError::Failed { reason };
        task.await.map_err(|source| failed(source.to_string()))?;
        // The sender is never used. It is dropped with the database.
        match tokio::time::timeout(CLOSE_TIMEOUT, closed).await {
            Ok(_) => Ok(()),
            Err(_) => Err(failed("the database is still in use".to_owned())),
        }
    }

    pub(crate) fn running(&self) -> Result<Arc<Running>, StoreError> {
        let running = self.inner.running.read().clone();
        let running = running.ok_or(StoreError::Stopped)?;
        running.state.check()?;
        Ok(running)
    }
}

impl Storage for Store {
    fn txn(&self, txn: Txn) -> BoxFuture<'_, Result<TxnResult, StoreError>> {
        async {
            txn.check()?;
            let bytes = txn.bytes();
            if bytes > TXN_BYTES_MAX {
                return Err(StoreError::TooLarge {
                    bytes,
                    bytes_max: TXN_BYTES_MAX,
                });
            }
            let running = self.running()?;
            if !running.leads() {
                return running.forward(txn).await;
            }
            match running.lead(Order::Write(Command::Txns(vec![txn]))).await? {
                Response::Txns(mut results) => {
                    Ok(results.pop().ok_or_else(|| unexpected("a transaction"))??)
                }
                _ => Err(unexpected("a transaction")),
            }
        }
        .boxed()
    }

    fn range(&self, range: Range) -> BoxFuture<'_, Result<RangeResult, StoreError>> {
        async {
            let running = self.running()?;
            running.linearize().await?;
            running.state.clone().range(range).await
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Revision, StoreError>> {
        async {
            let running = self.running()?;
            running.linearize().await?;
            Ok(running.state.revision())
        }
        .boxed()
    }

    fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>> {
        match self.running() {
            Ok(running) => Watcher::new(&running.state, start, end, from).stream(),
            Err(error) => Box::pin(futures::stream::once(async { Err(error) })),
        }
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), StoreError>> {
        async move {
            match self
                .running()?
                .lead(Order::Write(Command::Compact(revision)))
                .await?
            {
                Response::Compact(result) => Ok(result?),
                _ => Err(unexpected("a compaction")),
            }
        }
        .boxed()
    }

    fn statistics(&self) -> Option<Statistics> {
        let running = self.running().ok()?;
        let machine = running.state.machine();
        let header = machine.header();
        let keys = machine.key_count();
        drop(machine);
        let metrics = running.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(Statistics {
            revision: header.revision,
            compacted: header.compact_revision,
            keys,
            size_bytes: dir_size_bytes(running.space.dir()),
            is_leader: metrics.state.is_leader(),
            has_leader: metrics.current_leader.is_some(),
        })
    }
}
