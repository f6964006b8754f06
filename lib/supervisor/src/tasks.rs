//! A daemon's long-running loops.

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::restart::supervise;

/// Loops that are restarted if they panic or end before `stop`.
pub struct Tasks {
    set: JoinSet<()>,
    stop: CancellationToken,
}

impl Tasks {
    /// An empty set. [`Tasks::stop`] cancels `stop`.
    #[must_use]
    pub fn new(stop: &CancellationToken) -> Self {
        Self {
            set: JoinSet::new(),
            stop: stop.clone(),
        }
    }

    /// `start` creates one run of the loop, which ends when its token is cancelled.
    pub fn spawn<F: Future + Send>(
        &mut self,
        name: &'static str,
        start: impl Fn(CancellationToken) -> F + Send + Sync + 'static,
    ) {
        let stop = self.stop.clone();
        self.set
            .spawn(async move { supervise(name, &stop, || start(stop.clone())).await });
    }

    /// Stops all loops, and waits until they have ended.
    pub async fn stop(self) {
        self.stop.cancel();
        self.set.join_all().await;
    }
}
