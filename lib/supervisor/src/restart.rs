//! Restarting long-running tasks.

use std::sync::LazyLock;
use std::time::Duration;

use skep_telemetry::{Counter, Family, Labels, Registry};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::panic::catch_future;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// A task that ran for longer than this restarts with [`BACKOFF_MIN`].
const BACKOFF_MAX: Duration = Duration::from_secs(30);

static RESTARTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Registry::global().counters(
        "skep_task_restarts",
        "Restarts of controllers and other long-running tasks",
    )
});

/// Runs the task that `start` creates until `stop` is cancelled and the task has ended. If it
/// panics or ends before that, it is started again after an exponential backoff.
pub async fn supervise<F: Future>(
    task: &'static str,
    stop: &CancellationToken,
    mut start: impl FnMut() -> F,
) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let started = Instant::now();
        let panicked = catch_future(async { drop(start().await) }).await.is_err();
        if stop.is_cancelled() {
            return;
        }
        if started.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        tracing::error!(
            task,
            panicked,
            ?backoff,
            "task ended unexpectedly; restarting it"
        );
        RESTARTS
            .get_or_create(&vec![("task", task.to_owned())])
            .inc();
        if stop
            .run_until_cancelled(tokio::time::sleep(backoff))
            .await
            .is_none()
        {
            return;
        }
        backoff = backoff.saturating_mul(2).min(BACKOFF_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_or_ends_is_restarted_with_back_off() {
        let stop = CancellationToken::new();
        let began = Instant::now();
        let mut starts_ms = Vec::new();
        supervise("planted", &stop, || {
            starts_ms.push(began.elapsed().as_millis());
            let start = starts_ms.len();
            let stop = &stop;
            async move {
                match start {
                    1 | 3 => panic!("planted"),
                    2 => {}
                    _ => stop.cancel(),
                }
            }
        })
        .await;
        assert_eq!(starts_ms, [0, 100, 300, 700]);
        assert!(
            Registry::global()
                .encode()
                .contains("skep_task_restarts_total{task=\"planted\"} 3")
        );
    }
}
