//! Periodic maintenance: expires leases, and reclaims space when the disk or the quota is full.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use skep_clock::InstantExt as _;
use skep_store::{Lease, LeaseOp, Revision, StoreError};
use tokio::time::Instant;

use crate::config::Command;
use crate::db::{Db, STATE, blocking, io_error};
use crate::message::Order;
use crate::running::Running;

/// Leases expire up to this much after their deadline.
const INTERVAL: Duration = Duration::from_millis(500);

/// Lease deadlines by this member's clock: the TTL after it learned of the last renewal. Leases
/// thus never expire early, whichever member is the leader.
#[derive(Default)]
pub(crate) struct Deadlines(Mutex<HashMap<i64, (u64, Instant)>>);

impl Deadlines {
    /// Syncs with the current leases. Returns the expired ones.
    fn update(&self, leases: impl Iterator<Item = Lease>) -> Vec<Lease> {
        let mut known = self.0.lock();
        let now = Instant::now();
        let mut before = std::mem::take(&mut *known);
        let mut over = Vec::new();
        for lease in leases {
            let deadline = match before.remove(&lease.id) {
                Some((renewal, deadline)) if renewal == lease.renewal => deadline,
                _ => now.plus(Duration::from_secs(lease.ttl_s)),
            };
            if deadline <= now {
                over.push(lease);
            }
            known.insert(lease.id, (lease.renewal, deadline));
        }
        over
    }

    /// The remaining TTL of a lease.
    pub(crate) fn left(&self, lease: &Lease) -> Duration {
        let known = self.0.lock();
        match known.get(&lease.id) {
            Some((renewal, deadline)) if *renewal == lease.renewal => {
                deadline.duration_since(Instant::now())
            }
            _ => Duration::from_secs(lease.ttl_s),
        }
    }
}

pub(crate) async fn run(running: Arc<Running>) {
    let mut every = tokio::time::interval(INTERVAL);
    // The compaction after which the database was last rewritten.
    let mut rewritten = 0;
    loop {
        every.tick().await;
        running.ballast.adjust();
        let over = running
            .state
            .deadlines
            .update(running.state.machine().leases());
        let is_leader = running.leads();
        if is_leader && let Err(error) = end(&running, over).await {
            tracing::warn!(%error, "failed to expire leases; will retry");
        }
        if running.space.quota_bytes > 0
            && let Err(error) = reclaim_space(&running, is_leader, &mut rewritten).await
        {
            tracing::warn!(%error, "failed to reclaim store space; will retry");
        }
    }
}

async fn end(running: &Running, over: Vec<Lease>) -> Result<(), StoreError> {
    for Lease { id, renewal, .. } in over {
        running
            .lead(Order::Write(Command::Lease(LeaseOp::Expire {
                id,
                renewal,
            })))
            .await?;
    }
    Ok(())
}

/// Measures the data. At the quota, compacts the history and then reclaims the space.
async fn reclaim_space(
    running: &Running,
    is_leader: bool,
    rewritten: &mut Revision,
) -> Result<(), StoreError> {
    let Running { state, space, .. } = running;
    let failed = |source: io::Error| StoreError::Failed {
        reason: source.to_string(),
    };
    let used = used_bytes(state.db()).map_err(failed)?;
    let before = space.used_bytes.swap(used, Ordering::Relaxed);
    if used < space.quota_bytes {
        if before >= space.quota_bytes {
            tracing::info!(
                used,
                quota = space.quota_bytes,
                "store is below its quota again; accepting writes"
            );
        }
        return Ok(());
    }
    if before < space.quota_bytes {
        tracing::warn!(
            used,
            quota = space.quota_bytes,
            "store quota reached; rejecting writes"
        );
    }
    let header = state.machine().header();
    if is_leader && header.revision > header.compact_revision {
        running
            .lead(Order::Write(Command::Compact(header.revision)))
            .await?;
    }
    let compacted = state.machine().header().compact_revision;
    if compacted > *rewritten {
        *rewritten = compacted;
        let state = state.clone();
        blocking(move || rewrite(state.db(), &[STATE]))
            .await
            .flatten()
            .map_err(failed)?;
    }
    Ok(())
}

/// The size of the state, in memory and on disk.
pub(crate) fn used_bytes(db: &Db) -> io::Result<u64> {
    use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};
    let property = |name| {
        db.rocks()
            .property_int_value_cf(db.family(STATE), name)
            .map_err(io_error)
    };
    Ok(property(CUR_SIZE_ALL_MEM_TABLES)?.unwrap_or(0)
        + property(LIVE_SST_FILES_SIZE)?.unwrap_or(0))
}

/// Rewrites the files of these column families without deleted data.
pub(crate) fn rewrite(db: &Db, families: &[&str]) -> io::Result<()> {
    for family in families {
        db.rocks().flush_cf(db.family(family)).map_err(io_error)?;
        db.rocks()
            .compact_range_cf(db.family(family), None::<&[u8]>, None::<&[u8]>);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_renewal_restarts_the_ttl() {
        let deadlines = Deadlines::default();
        let lease = Lease {
            id: 1,
            ttl_s: 5,
            renewal: 7,
        };
        assert_eq!(deadlines.update([lease].into_iter()), []);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(deadlines.left(&lease), Duration::from_secs(1));
        let renewed = Lease {
            renewal: 8,
            ..lease
        };
        assert_eq!(deadlines.left(&renewed), Duration::from_secs(5));
        assert_eq!(deadlines.update([renewed].into_iter()), []);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(deadlines.update([renewed].into_iter()), []);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(deadlines.update([renewed].into_iter()), [renewed]);
    }
}
