//! Keeps CPU-heavy reconciles from blocking the async workers that all namespaces share.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

/// How long a reconcile may compute without yielding. After a longer one, that controller runs the
/// namespace's reconciles on threads of their own for a minute.
#[doc(alias = "limit")]
const POLL_TIME_MAX: Duration = Duration::from_millis(10);
const OFFLOAD_DURATION: Duration = Duration::from_secs(60);

/// When each namespace last exceeded [`POLL_TIME_MAX`].
#[derive(Clone, Default)]
pub(crate) struct Offload(Arc<Mutex<HashMap<String, Instant>>>);

impl Offload {
    pub(crate) async fn run<F: Future>(&self, namespace: &str, mut work: Pin<&mut F>) -> F::Output {
        let poll = std::future::poll_fn(|context| {
            let is_slow = self.0.lock().get(namespace).is_some_and(is_recent);
            let began = Instant::now();
            let polled =
                match is_slow && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
                    true => tokio::task::block_in_place(|| work.as_mut().poll(context)),
                    false => work.as_mut().poll(context),
                };
            self.record(namespace, began.elapsed());
            polled
        });
        poll.await
    }

    fn record(&self, namespace: &str, poll_time: Duration) {
        if poll_time > POLL_TIME_MAX {
            let mut slow = self.0.lock();
            slow.retain(|_, at| is_recent(at));
            slow.insert(namespace.to_owned(), Instant::now());
        }
    }
}

fn is_recent(at: &Instant) -> bool {
    at.elapsed() < OFFLOAD_DURATION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_slow_namespace_computes() {
        let offload = Offload::default();
        let (sender, receiver) = std::sync::mpsc::channel();
        offload.record("a", POLL_TIME_MAX + Duration::from_nanos(1));
        let work = async move {
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        };
        tokio::spawn(async move { offload.run("a", std::pin::pin!(work)).await })
            .await
            .unwrap()
            .unwrap();
    }
}
