//! The read index: the last entry that a linearizable read must include. Only the leader knows it,
//! and only after a majority has confirmed its leadership.

use std::sync::Arc;

use skep_store::StoreError;
use tokio::sync::{mpsc, oneshot};

use crate::message::Order;
use crate::running::Running;

/// The capacity of the reader queue.
pub(crate) const QUEUE_LEN_MAX: usize = 1024;

/// A read that waits for its index.
pub(crate) type Reader = oneshot::Sender<Result<u64, StoreError>>;

/// Serves readers. All waiting readers share one request to the leader; readers that arrive
/// meanwhile share the next one.
pub(crate) async fn run(running: Arc<Running>, mut queue: mpsc::Receiver<Reader>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, QUEUE_LEN_MAX).await > 0 {
        let index = running
            .ask_leader(Order::ReadIndex)
            .await
            .map(|done| done.index);
        for reader in waiting.drain(..) {
            // The reader may have gone.
            let _ = reader.send(index.clone());
        }
    }
}
