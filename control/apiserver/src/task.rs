//! Background tasks, which are restarted after a panic.

use skep_supervisor::supervise;
use tokio_util::sync::CancellationToken;

/// Spawns [`restarting`], which is dropped at `stop`.
pub(crate) fn spawn<F>(
    name: &'static str,
    stop: &CancellationToken,
    start: impl FnMut() -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(
        stop.clone()
            .run_until_cancelled_owned(restarting(name, start)),
    );
}

/// Runs the task that `start` creates until it has ended without a panic.
pub(crate) async fn restarting<F: Future<Output = ()>>(
    name: &'static str,
    mut start: impl FnMut() -> F,
) {
    let done = CancellationToken::new();
    let start = || {
        let task = start();
        let done = done.clone();
        async move {
            task.await;
            done.cancel();
        }
    };
    supervise(name, &done, start).await;
}
