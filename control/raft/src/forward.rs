//! The task that forwards a follower's transactions to the leader. Transactions that arrive while
//! others are in flight are batched into the next message.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_clock::InstantExt as _;
use skep_store::{StoreError, Txn, TxnResult};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::config::{Command, Response};
use crate::message::Order;
use crate::propose::unexpected;
use crate::running::{FORWARDED_MAX, Running};

/// The capacity of the transaction queue.
pub(crate) const QUEUE_LEN_MAX: usize = 1024;
const BATCH_LEN_MAX: usize = 256;
/// A larger transaction is sent in its own message.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The number of messages in flight before further transactions wait.
const PIPELINE_LEN: usize = 2;
/// The timeout for that wait, since a dead leader never responds.
const WAIT_MAX: Duration = Duration::from_millis(5);

/// A transaction, and the channel for its result.
pub(crate) struct Forwarded {
    txn: Txn,
    reply: oneshot::Sender<Result<TxnResult, StoreError>>,
}

impl Running {
    /// Like [`Running::lead`], but batched with other transactions.
    pub(crate) async fn forward(&self, txn: Txn) -> Result<TxnResult, StoreError> {
        let (reply, result) = oneshot::channel();
        self.forwards
            .send(Forwarded { txn, reply })
            .await
            .map_err(|_| self.ended())?;
        result.await.unwrap_or_else(|_| Err(self.ended()))
    }
}

pub(crate) async fn run(running: Arc<Running>, mut queue: mpsc::Receiver<Forwarded>) {
    let mut waiting = Vec::new();
    let mut sent = FuturesUnordered::new();
    let mut due = Instant::now();
    loop {
        let has_room = sent.len() < FORWARDED_MAX;
        let is_due = sent.len() < PIPELINE_LEN || due <= Instant::now();
        tokio::select! {
            biased;
            Some(()) = sent.next() => {}
            () = sleep_until(due), if has_room && !is_due => {}
            received = queue.recv_many(&mut waiting, BATCH_LEN_MAX), if has_room && is_due => {
                if received == 0 {
                    return;
                }
                due = Instant::now().plus(WAIT_MAX);
                sent.extend(group(waiting.drain(..)).into_iter().map(|batch| send(&running, batch)));
            }
        }
    }
}

/// Groups transactions into messages. A leader that is out of space rejects a whole message, so
/// delete-only transactions are sent separately.
fn group(forwarded: impl Iterator<Item = Forwarded>) -> Vec<Vec<Forwarded>> {
    let mut batches = Vec::new();
    let mut open: [(usize, Vec<Forwarded>); 2] = Default::default();
    for one in forwarded {
        let (bytes, batch) = &mut open[usize::from(one.txn.puts())];
        let size = one.txn.bytes();
        if *bytes + size > BATCH_BYTES_MAX {
            batches.push(std::mem::take(batch));
            *bytes = 0;
        }
        *bytes += size;
        batch.push(one);
    }
    batches.extend(open.map(|(_, batch)| batch));
    batches.retain(|batch| !batch.is_empty());
    batches
}

/// Sends one message and delivers the results.
async fn send(running: &Running, batch: Vec<Forwarded>) {
    let (txns, replies): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|one| (one.txn, one.reply)).unzip();
    let results = match running.lead(Order::Write(Command::Txns(txns))).await {
        Ok(Response::Txns(results)) if results.len() == replies.len() => {
            results.into_iter().map(|result| Ok(result?)).collect()
        }
        outcome => {
            vec![Err(outcome.err().unwrap_or_else(|| unexpected("transactions"))); replies.len()]
        }
    };
    for (reply, result) in replies.into_iter().zip(results) {
        // The caller may have gone.
        let _ = reply.send(result);
    }
}

#[cfg(test)]
mod tests {
    use skep_store::Op;

    use super::*;

    #[test]
    fn deletes_and_large_transactions_are_sent_separately() {
        let put = |len| Op::Put {
            key: "k".into(),
            value: vec![0; len].into(),
            lease: 0,
        };
        let delete = || Op::Delete {
            start: "k".into(),
            end: None,
        };
        let forwarded =
            [put(1), delete(), put(2), put(2 << 20), delete(), put(3)].map(|op| Forwarded {
                txn: Txn {
                    success: vec![op],
                    ..Txn::default()
                },
                reply: oneshot::channel().0,
            });
        let ops = |batch: Vec<Forwarded>| {
            batch
                .into_iter()
                .flat_map(|one| one.txn.success)
                .collect::<Vec<_>>()
        };
        let batches: Vec<_> = group(forwarded.into_iter()).into_iter().map(ops).collect();
        assert!(
            batches
                == [
                    vec![put(1), put(2)],
                    vec![put(2 << 20)],
                    vec![delete(), delete()],
                    vec![put(3)]
                ]
        );
    }
}
