//! Confines a panic to the worker of one pod.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use skep_supervisor::{Panic, catch_future};
use skep_telemetry::{Component, Counter, Family, Labels};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{Desired, Eviction, Worker, grace_s};
use crate::context::SharedContext;

const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// A worker that ran for longer than this starts again with [`BACKOFF_MIN`].
const BACKOFF_MAX: Duration = Duration::from_secs(300);

static RESTARTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node.registry().counters(
        "skep_pod_worker_restarts",
        "Restarts of pod workers after a panic",
    )
});

/// Runs the worker of a pod until the pod is gone. After a panic, a new one starts; the containers
/// keep running meanwhile.
pub(in super::super) async fn supervise(
    context: SharedContext,
    desired: watch::Receiver<Desired>,
    wake: Arc<Notify>,
    eviction: Arc<OnceLock<Eviction>>,
    is_static: bool,
) {
    let run = |ignores_spec| {
        Worker::new(
            context.clone(),
            desired.clone(),
            wake.clone(),
            eviction.clone(),
            is_static,
            ignores_spec,
        )
        .run()
    };
    let report = |pod: &Pod, panic: &Panic| {
        let text = format!(
            "The pod's worker {panic}. This is a bug in Skep. The worker is restarted with back-off."
        );
        context.recorder.warning(pod, None, "WorkerPanicked", text);
    };
    restart(desired.clone(), run, report).await;
}

/// If a worker panics while its pod is being deleted, the next one is told to ignore the spec.
async fn restart<F: Future<Output = ()>>(
    mut desired: watch::Receiver<Desired>,
    run: impl Fn(bool) -> F,
    report: impl Fn(&Pod, &Panic),
) {
    let mut backoff = BACKOFF_MIN;
    let mut ignores_spec = false;
    loop {
        let started = Instant::now();
        let Err(panic) = catch_future(async { run(ignores_spec).await }).await else {
            return;
        };
        RESTARTS.get_or_create(&Labels::new()).inc();
        let latest = desired.borrow().clone();
        report(latest.pod(), &panic);
        if started.elapsed() > BACKOFF_MAX || (is_deleted(&latest) && !ignores_spec) {
            backoff = BACKOFF_MIN;
        }
        ignores_spec = is_deleted(&latest);
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            true = async { desired.wait_for(is_deleted).await.is_ok() }, if !ignores_spec => {}
        }
        backoff = backoff.saturating_mul(2).min(BACKOFF_MAX);
    }
}

fn is_deleted(desired: &Desired) -> bool {
    matches!(desired, Desired::Gone(_)) || desired.pod().metadata.deletion_timestamp.is_some()
}

/// The fields needed to stop and remove a pod. Its containers and volumes are found on the node.
pub(super) fn without_spec(pod: &Pod) -> Pod {
    let spec = PodSpec {
        termination_grace_period_seconds: Some(grace_s(pod)),
        ..PodSpec::default()
    };
    Pod {
        metadata: pod.metadata.clone(),
        spec: Some(spec),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_panics_is_restarted_with_back_off_and_its_pod_can_be_deleted() {
        let (sender, desired) = watch::channel(Desired::Present(Arc::default()));
        let began = Instant::now();
        let starts = RefCell::new(Vec::new());
        let reports = Cell::new(0);
        let run = |ignores_spec: bool| {
            starts
                .borrow_mut()
                .push((began.elapsed().as_secs(), ignores_spec));
            async move { assert!(ignores_spec, "planted") }
        };
        let delete = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            sender.send_replace(Desired::Gone(Arc::default()));
        };
        tokio::join!(
            restart(desired, run, |_, _| reports.set(reports.get() + 1)),
            delete
        );
        assert_eq!(
            starts.take(),
            [
                (0, false),
                (1, false),
                (3, false),
                (7, false),
                (10, false),
                (11, true)
            ]
        );
        assert_eq!(reports.get(), 5);
        assert!(
            Component::Node
                .registry()
                .encode()
                .contains("skep_pod_worker_restarts_total")
        );
    }
}
