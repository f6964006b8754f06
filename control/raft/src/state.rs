//! The state that a member's tasks share: the database, the state machine, and the newest revision.

use std::io;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde::{Deserialize, Serialize};
use skep_store::{
    Error, Header, Range, RangeResult, Revision, StateMachine, StoreError, WatchBatch,
    WatchLogLimits,
};
use tokio::sync::{Notify, watch};

use crate::config::{LogId, Membership};
use crate::db::{self, Db, blocking};
use crate::records::{Cached, Records};
use crate::upkeep::Deadlines;

/// The last applied entry of Raft's log. Stored together with the state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) header: Header,
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: Membership,
}

/// The newest visible state, and whether the store has failed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tip {
    pub(crate) revision: Revision,
    /// The index of the last applied entry.
    pub(crate) index: u64,
    pub(crate) failed: Option<StoreError>,
}

pub(crate) struct State {
    db: Arc<Db>,
    machine: RwLock<StateMachine>,
    tip: watch::Sender<Tip>,
    /// Notified when the log has grown enough for a snapshot.
    pub(crate) snapshot_due: Notify,
    /// Lease expiry deadlines.
    pub(crate) deadlines: Deadlines,
}

impl State {
    /// Rebuilds the index from the database, in time proportional to the size of the state.
    pub(crate) fn restore(db: Arc<Db>, limits: WatchLogLimits) -> io::Result<State> {
        let applied = db.meta::<Applied>(db::APPLIED)?.unwrap_or_default();
        let machine = StateMachine::restore(applied.header, limits, &Records(&db))?;
        let index = applied.log_id.map_or(0, |id| id.index);
        let tip = watch::Sender::new(Tip {
            revision: applied.header.revision,
            index,
            failed: None,
        });
        Ok(State {
            db,
            machine: RwLock::new(machine),
            tip,
            snapshot_due: Notify::new(),
            deadlines: Deadlines::default(),
        })
    }

    pub(crate) fn db(&self) -> &Arc<Db> {
        &self.db
    }

    /// A panic while the lock is held is a bug, which Raft reports as fatal. Readers still get the
    /// old state.
    pub(crate) fn machine(&self) -> RwLockReadGuard<'_, StateMachine> {
        self.machine.read()
    }

    pub(crate) fn machine_mut(&self) -> RwLockWriteGuard<'_, StateMachine> {
        self.machine.write()
    }

    pub(crate) fn tip(&self) -> watch::Receiver<Tip> {
        self.tip.subscribe()
    }

    pub(crate) fn revision(&self) -> Revision {
        self.tip.borrow().revision
    }

    /// Makes changes up to an applied entry visible to reads and watches.
    pub(crate) fn publish(&self, applied: &Applied) {
        self.tip.send_modify(|tip| {
            tip.revision = applied.header.revision;
            tip.index = applied.log_id.map_or(0, |id| id.index);
        });
    }

    /// Waits until the entry at `index` is visible.
    pub(crate) async fn wait_for(&self, index: u64) -> Result<(), StoreError> {
        if self.tip.borrow().index >= index {
            return Ok(());
        }
        let mut tip = self.tip();
        let tip = tip
            .wait_for(|tip| tip.index >= index || tip.failed.is_some())
            .await;
        tip.map_err(|_| StoreError::Stopped)?
            .failed
            .clone()
            .map_or(Ok(()), Err)
    }

    /// Ends all watches and fails all later requests.
    pub(crate) fn fail(&self, reason: &str) {
        self.tip.send_modify(|tip| {
            tip.failed = Some(StoreError::Failed {
                reason: reason.to_owned(),
            });
        });
    }

    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.tip.borrow().failed.clone().map_or(Ok(()), Err)
    }

    pub(crate) async fn range(self: Arc<Self>, range: Range) -> Result<RangeResult, StoreError> {
        // Reading one cached key is faster than a switch to another thread.
        if range.end.is_none()
            && let Some(machine) = self.machine.try_read()
            && let Ok(result) = machine.range(&range, &Cached(&self.db))
        {
            return Ok(result);
        }
        blocking(move || {
            self.machine()
                .range(&range, &Records(&self.db))
                .map_err(read_error)
        })
        .await
        .map_err(|source| StoreError::Failed {
            reason: source.to_string(),
        })?
    }

    /// Up to `limit` revisions starting at `from`. Empty if `from` is in the future.
    pub(crate) async fn changes(
        self: Arc<Self>,
        from: Revision,
        limit: usize,
    ) -> Result<Vec<Arc<WatchBatch>>, StoreError> {
        // The lock is held while changes are written. If it is taken, wait for it on a blocking
        // thread.
        if let Some(batches) = self
            .machine
            .try_read()
            .and_then(|machine| machine.recent_changes(from, limit))
        {
            return Ok(batches);
        }
        blocking(move || {
            self.machine()
                .changes(from, limit, &Records(&self.db))
                .map_err(read_error)
        })
        .await
        .map_err(|source| StoreError::Failed {
            reason: source.to_string(),
        })?
    }
}

fn read_error(error: Error<io::Error>) -> StoreError {
    match error {
        Error::Refused(refusal) => refusal.into(),
        Error::Missing(_) => StoreError::Failed {
            reason: error.to_string(),
        },
        Error::Backend(source) => StoreError::Failed {
            reason: format!("failed to read the state: {source}"),
        },
    }
}
