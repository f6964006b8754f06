//! The daemon's long-running loops.

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Loops that are restarted if they panic or end before `stop`.
pub(crate) struct Tasks {
    set: JoinSet<()>,
    stop: CancellationToken,
}

impl Tasks {
    pub(crate) fn new(stop: &CancellationToken) -> Self {
        Self { set: JoinSet::new(), stop: stop.clone() }
    }

    /// `start` creates one run of the loop, which ends when its token is cancelled.
    pub(crate) fn spawn<F: Future + Send>(
        &mut self,
        name: &'static str,
        start: impl Fn(CancellationToken) -> F + Send + Sync + 'static,
    ) {
        let stop = self.stop.clone();
        self.set.spawn(async move { skep_supervisor::supervise(name, &stop, || start(stop.clone())).await });
    }

    /// Stops all loops, and waits until they have ended.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.set.join_all().await;
    }
}
