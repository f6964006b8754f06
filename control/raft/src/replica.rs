//! The `Replica` implementation, for administration, backups and the etcd API.

use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, FutureExt};
use openraft::async_runtime::WatchReceiver as _;
use rocksdb::IteratorMode;
use skep_store::{
    Header, Lease, LeaseOp, LeaseState, Member, Replica, ReplicaStatus, Revision, StoreError,
    Urgency, Visit,
};

use crate::Store;
use crate::config::{Command, Response};
use crate::db::{self, Db, LOG, META, STATE, blocking, decode, io_error};
use crate::message::Order;
use crate::propose::unexpected;
use crate::records::visit_rows;
use crate::space::{SpaceUse, dir_size_bytes};
use crate::state::Applied;
use crate::upkeep::{rewrite, used_bytes};

impl Replica for Store {
    fn revision(&self) -> Revision {
        self.running().map_or(0, |running| running.state.revision())
    }

    fn term(&self) -> u64 {
        self.running()
            .map_or(0, |running| running.metrics(|it| it.current_term))
    }

    fn found(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        async {
            let running = self.running()?;
            // Never 0, which means none.
            let id = rand::random::<u64>() | 1;
            running
                .lead(Order::Write(Command::Found(id)))
                .await
                .map(|_| ())
        }
        .boxed()
    }

    fn change_lease(&self, op: LeaseOp) -> BoxFuture<'_, Result<Option<Lease>, StoreError>> {
        async move {
            match self
                .running()?
                .lead(Order::Write(Command::Lease(op)))
                .await?
            {
                Response::Lease(result) => Ok(result?),
                _ => Err(unexpected("a lease")),
            }
        }
        .boxed()
    }

    fn lease(&self, id: i64) -> Result<Option<LeaseState>, StoreError> {
        let running = self.running()?;
        let found = running.state.machine().lease(id);
        Ok(found.map(|(lease, keys)| LeaseState {
            lease,
            left: running.state.deadlines.left(&lease),
            keys,
        }))
    }

    fn leases(&self) -> Result<Vec<i64>, StoreError> {
        Ok(self
            .running()?
            .state
            .machine()
            .leases()
            .map(|lease| lease.id)
            .collect())
    }

    fn status(&self) -> BoxFuture<'_, Result<ReplicaStatus, StoreError>> {
        async {
            let running = self.running()?;
            let state = running.state.clone();
            let space = running.space.clone();
            let measure =
                move || used_bytes(state.db()).map(|used| (used, dir_size_bytes(space.dir())));
            let (used_bytes, size_bytes) = blocking(measure).await.flatten().map_err(failed)?;
            running
                .space
                .used_bytes
                .store(used_bytes, Ordering::Relaxed);
            let metrics = running.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let learners: Vec<_> = membership.non_write_voter_ids().collect();
            Ok(ReplicaStatus {
                cluster_id: running.state.machine().cluster_id(),
                id: running.node_id,
                leader: metrics.current_leader,
                term: metrics.current_term,
                log_index: metrics.last_log_index.unwrap_or(0),
                applied_index: metrics.last_applied.map_or(0, |id| id.index),
                size_bytes,
                used_bytes,
                quota_bytes: running.space.quota_bytes,
                no_space: running
                    .space
                    .check(SpaceUse::Grow(0, Urgency::Ordinary))
                    .err(),
                members: membership
                    .nodes()
                    .map(|(id, node)| Member {
                        id: *id,
                        address: node.addr.clone(),
                        is_learner: learners.contains(id),
                    })
                    .collect(),
            })
        }
        .boxed()
    }

    fn add_member(&self, id: u64, address: String) -> BoxFuture<'_, Result<(), StoreError>> {
        async move { Store::add_member(self, id, &address).await }.boxed()
    }

    fn remove_member(&self, id: u64) -> BoxFuture<'_, Result<(), StoreError>> {
        Store::remove_member(self, id).boxed()
    }

    fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, Result<(), StoreError>> {
        Store::transfer_leadership(self, Some(to)).boxed()
    }

    fn scan(&self, visit: Visit) -> BoxFuture<'_, Result<Header, StoreError>> {
        async {
            let running = self.running()?;
            running.linearize().await?;
            blocking(move || scan(running.state.db(), visit))
                .await
                .flatten()
                .map_err(failed)
        }
        .boxed()
    }

    fn defragment(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        async {
            let running = self.running()?;
            running.space.check(SpaceUse::Free)?;
            blocking(move || rewrite(running.state.db(), &[STATE, LOG, META]))
                .await
                .flatten()
                .map_err(failed)
        }
        .boxed()
    }
}

fn scan(db: &Db, mut visit: Visit) -> std::io::Result<Header> {
    let view = db.rocks().snapshot();
    let applied = view
        .get_cf(db.family(META), db::APPLIED.name())
        .map_err(io_error)?;
    let applied: Applied = applied
        .map(|bytes| decode(&bytes))
        .transpose()?
        .unwrap_or_default();
    visit_rows(
        view.iterator_cf(db.family(STATE), IteratorMode::Start),
        &mut visit,
    )?;
    Ok(applied.header)
}

fn failed(source: std::io::Error) -> StoreError {
    StoreError::Failed {
        reason: source.to_string(),
    }
}
