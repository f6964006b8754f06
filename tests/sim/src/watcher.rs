//! Watches: each follows all keys or one, at any member, and resumes at another one if that ends.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use skep_store::{Revision, Storage, StoreError, WatchBatch};

use crate::bug::Bug;
use crate::client::KEYS;
use crate::cluster::Cluster;
use crate::invariant::Invariants;

/// A batch that a watch received.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) start: Bytes,
    pub(crate) end: Option<Bytes>,
    /// The first revision that the watch has not received yet.
    pub(crate) next: Revision,
    pub(crate) batch: WatchBatch,
}

/// Watches all keys (`number` 0) or one of them, from the first revision on.
pub(crate) async fn run(cluster: Arc<Cluster>, invariants: Arc<Invariants>, number: usize) {
    let (start, end) = match number.checked_sub(1).and_then(|at| KEYS.get(at)) {
        Some(key) => (Bytes::from_static(key.as_bytes()), None),
        None => (Bytes::new(), Some(Bytes::from_static(b"\0"))),
    };
    let mut next: Revision = 1;
    loop {
        tokio::time::sleep(cluster.random().millis(1..1000)).await;
        let Some(life) = cluster.random().pick(&cluster.running()) else {
            continue;
        };
        let from = match cluster.bug {
            Some(Bug::RepeatedRevision) => next.saturating_sub(1).max(1),
            Some(Bug::SkippedRevision) if next > 1 => next + 1,
            _ => next,
        };
        let mut stream = life.store.watch(start.clone(), end.clone(), from);
        // Clients occasionally reconnect without a cause.
        let patience = tokio::time::sleep(cluster.random().millis(100..20_000));
        tokio::pin!(patience);
        loop {
            let item = tokio::select! {
                biased;
                () = life.end.cancelled() => break,
                () = &mut patience => break,
                item = stream.next() => item,
            };
            match item {
                Some(Ok(batch)) => {
                    let revision = batch.revision;
                    invariants.received(Received {
                        start: start.clone(),
                        end: end.clone(),
                        next,
                        batch,
                    });
                    next = revision + 1;
                }
                Some(Err(StoreError::Compacted { compact_revision })) => {
                    next = next.max(compact_revision + 1);
                    break;
                }
                Some(Err(_)) | None => break,
            }
        }
    }
}
