//! State shared by all controllers.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Client, Resource};
use skep_informer::{EventType, Informers, Recorder, reference};
use skep_reconcile::{CancellationToken, Options, ReconcileError as _, Reconciler, WorkQueue};

use crate::error::Error;

#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) informers: Informers,
    pub(crate) reconcile: Options,
    pub(crate) stop: CancellationToken,
}

impl Context {
    /// Creates an event recorder for a controller.
    pub(crate) fn recorder(&self, component: &'static str) -> Recorder {
        Recorder::spawn(self.client.clone(), component, self.stop.clone())
    }

    pub(crate) fn queue<R: Reconciler>(&self, name: &'static str) -> WorkQueue<R::Key> {
        WorkQueue::new(name, &self.reconcile)
    }

    /// Runs a controller after the caches are synced.
    pub(crate) async fn run<R: Reconciler>(&self, reconciler: R, queue: WorkQueue<R::Key>) {
        self.run_with(reconciler, queue, self.reconcile.clone())
            .await;
    }

    /// Like [`Context::run`], with other settings.
    pub(crate) async fn run_with<R: Reconciler>(
        &self,
        reconciler: R,
        queue: WorkQueue<R::Key>,
        options: Options,
    ) {
        if self.informers.synced().await {
            let recorder = self.recorder("kube-controller-manager");
            let on_failing =
                move |object, message| warning(&recorder, object, "ReconcileFailed", message);
            skep_reconcile::run(
                Arc::new(reconciler),
                queue,
                options,
                on_failing,
                self.stop.clone(),
            )
            .await;
        }
    }
}

/// The current time in whole seconds, as the API stores it, so that it survives a round trip. A
/// short jump of the wall clock does not change it, and so expires nothing.
pub(crate) fn now() -> Timestamp {
    let now = skep_wallclock::now();
    Timestamp::from_second(now.as_second()).unwrap_or(now)
}

/// Converts a delay for [`skep_reconcile::Requeue::After`]; at least a millisecond.
pub(crate) fn wait(duration: jiff::SignedDuration) -> Duration {
    Duration::try_from(duration)
        .unwrap_or(Duration::ZERO)
        .max(Duration::from_millis(1))
}

/// Records an event of type Normal.
pub(crate) fn normal(
    recorder: &Recorder,
    regarding: ObjectReference,
    reason: &'static str,
    message: String,
) {
    recorder.event(EventType::Normal, regarding, reason, message);
}

/// Records an event of type Warning.
pub(crate) fn warning(
    recorder: &Recorder,
    regarding: ObjectReference,
    reason: &'static str,
    message: String,
) {
    recorder.event(EventType::Warning, regarding, reason, message);
}

/// Records a failure as a warning, unless it was a race with another writer.
pub(crate) fn report(
    recorder: &Recorder,
    object: &impl Resource<DynamicType = ()>,
    reason: &'static str,
    error: &Error,
) {
    if !error.is_transient() && !error.is_namespace_terminating() {
        warning(recorder, reference(object), reason, error.answer());
    }
}
