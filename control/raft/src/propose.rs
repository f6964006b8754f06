//! The task that submits writes to Raft. Each entry needs an fsync.
//! Transactions that arrive meanwhile are batched into the next entry.

use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_store::{StoreError, Txn, Urgency};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::config::{Command, Response};
use crate::message::{Done, Failure};
use crate::running::Running;
use crate::space::SpaceUse;

/// The capacity of the proposal queue.
pub(crate) const QUEUE_LEN_MAX: usize = 1024;
const BATCH_LEN_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Transactions, and the channel for their results.
pub(crate) struct Proposal {
    pub(crate) txns: Vec<Txn>,
    pub(crate) reply: oneshot::Sender<Result<Done, Failure>>,
}

/// Submits proposals to Raft until `stop` or until Raft fails. After `stop`, drains the queue.
/// Requests snapshots when they are due.
pub(crate) async fn run(
    running: &Arc<Running>,
    mut queue: mpsc::Receiver<Proposal>,
    stop: &CancellationToken,
) {
    let mut waiting = Vec::with_capacity(BATCH_LEN_MAX);
    let mut ended = std::pin::pin!(ended(running));
    let mut writes = FuturesUnordered::new();
    loop {
        // While other members write an entry to their disks, this one can write the next.
        let writes_max = if running.is_alone() { 1 } else { 2 };
        tokio::select! {
            biased;
            reason = &mut ended => {
                tracing::error!(%reason, "the store failed");
                running.state.fail(&reason);
                // Raft's task caught its own panic. Propagate it, so that the daemon restarts.
                let ended = running.raft.with_raft_state(|_| ()).await;
                assert!(!matches!(ended, Err(openraft::errors::Fatal::Panicked)), "the Raft task panicked");
                return;
            }
            () = stop.cancelled(), if !queue.is_closed() => queue.close(),
            () = running.state.snapshot_due.notified() => compact_log(running).await,
            Some(()) = writes.next() => {}
            received = queue.recv_many(&mut waiting, BATCH_LEN_MAX), if writes.len() < writes_max => {
                if received == 0 {
                    break;
                }
                writes.extend(group(running, waiting.drain(..)).into_iter().map(|batch| write(running, batch)));
            }
        }
    }
    while writes.next().await.is_some() {}
}

/// Waits until Raft stops by itself. Returns the reason.
async fn ended(running: &Running) -> String {
    let _closed = running
        .raft
        .wait(None)
        .metrics(|metrics| metrics.running_state.is_err(), "a failure")
        .await;
    let reason = running.metrics(|metrics| {
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    });
    reason.unwrap_or_else(|| "raft has stopped".to_owned())
}

/// Requests a snapshot, and purges the entries that the previous one covers. The log thus always
/// reaches back to a snapshot, and a member that was briefly down needs none. Snapshots are
/// triggered by the size and number of entries, which also bounds the log.
async fn compact_log(running: &Running) {
    let previous = running.metrics(|metrics| metrics.snapshot);
    if let Some(previous) = previous
        && let Err(error) = running.raft.trigger().purge_log(previous.index).await
    {
        tracing::warn!(%error, "failed to purge old log entries");
    }
    if let Err(error) = running.raft.trigger().snapshot().await {
        tracing::warn!(%error, "failed to create a snapshot");
    }
}

/// Groups proposals into entries, in order. Rejects proposals for which there is no space.
fn group(running: &Running, proposals: impl Iterator<Item = Proposal>) -> Vec<Vec<Proposal>> {
    let mut batches = vec![Vec::new()];
    let mut bytes = 0;
    let bytes_free = running.space.free_bytes();
    for proposal in proposals {
        let size: usize = proposal.txns.iter().map(Txn::bytes).sum();
        let grows = proposal.txns.iter().any(Txn::puts);
        let wanted = if grows {
            let urgency = proposal
                .txns
                .first()
                .map_or(Urgency::Ordinary, Txn::urgency);
            SpaceUse::Grow((bytes + size) as u64, urgency)
        } else {
            SpaceUse::Free
        };
        if let Err(error) = running.space.check_with(wanted, bytes_free) {
            // The caller may have gone.
            let _ = proposal.reply.send(Err(Failure::Final(error)));
            continue;
        }
        if bytes + size > BATCH_BYTES_MAX {
            batches.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        batches
            .last_mut()
            .expect("there is always a batch")
            .push(proposal);
    }
    batches.retain(|batch| !batch.is_empty());
    batches
}

/// Writes one entry and delivers the results.
async fn write(running: &Running, batch: Vec<Proposal>) {
    let mut txns = Vec::with_capacity(batch.len());
    let mut replies = Vec::with_capacity(batch.len());
    for proposal in batch {
        replies.push((proposal.txns.len(), proposal.reply));
        txns.extend(proposal.txns);
    }
    let len = txns.len();
    match running.write(Command::Txns(txns)).await {
        Ok(Done {
            index,
            response: Response::Txns(results),
        }) if results.len() == len => {
            let mut results = results.into_iter();
            for (len, reply) in replies {
                let response = Response::Txns(results.by_ref().take(len).collect());
                let _ = reply.send(Ok(Done { index, response }));
            }
        }
        outcome => {
            let failure = outcome
                .err()
                .unwrap_or_else(|| Failure::Final(unexpected("transactions")));
            for (_, reply) in replies {
                let _ = reply.send(Err(failure.clone()));
            }
        }
    }
}

pub(crate) fn unexpected(what: &str) -> StoreError {
    StoreError::Failed {
        reason: format!("unexpected response from the log to {what}"),
    }
}
