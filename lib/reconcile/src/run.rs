//! The dispatcher: takes keys from the queue, starts their reconciles, and requeues them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use skep_clock::InstantExt as _;
use skep_supervisor::Panic;
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info_span, warn};

use crate::metrics::{METRICS, Outcome, count, queue_labels};
use crate::offload::Offload;
use crate::options::Options;
use crate::reconciler::{Key as _, ReconcileError as _, Reconciler, Requeue};
use crate::state::Resync;
use crate::work_queue::WorkQueue;

/// Consecutive failed reconciles of an object. From this number on, the object gets
/// `ReconcileFailed` Events and counts in `skep_reconcile_failing_keys`.
#[doc(alias = "limit")]
const FAILURES_MAX: u32 = 10;

/// How long an object is set aside after its reconcile panicked or timed out. The delay starts at a
/// few milliseconds and doubles with each failure.
#[doc(alias = "limit")]
const SET_ASIDE_MAX: Duration = Duration::from_secs(5 * 60);

/// A key that asks for a longer delay is reconciled early, and asks again. Otherwise the timer of a
/// deleted object could stay in memory for years.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// Runs a controller until `stop` is cancelled. It begins with a resync, so the caches must be
/// synced before. `on_failing` gets the object of a key that keeps failing, and the error.
pub async fn run<R: Reconciler>(
    reconciler: Arc<R>,
    queue: WorkQueue<R::Key>,
    options: Options,
    on_failing: impl Fn(ObjectReference, String) + Send + 'static,
    stop: CancellationToken,
) {
    queue.resync();
    let tasks = JoinSet::new();
    let running = HashMap::new();
    let on_failing = Box::new(on_failing);
    let mut dispatcher = Dispatcher {
        reconciler,
        queue,
        options,
        on_failing,
        tasks,
        running,
        offload: Offload::default(),
    };
    dispatcher.run(&stop).await;
    dispatcher.drain().await;
}

struct Dispatcher<R: Reconciler> {
    reconciler: Arc<R>,
    queue: WorkQueue<R::Key>,
    options: Options,
    on_failing: Box<dyn Fn(ObjectReference, String) + Send>,
    tasks: JoinSet<Result<Requeue, Failure>>,
    running: HashMap<Id, R::Key>,
    offload: Offload,
}

/// Why a reconcile failed, with the message for its object's Event.
enum Failure {
    /// A change of the object or of the cluster may fix it, so the next change is handled at once.
    Error(String),
    /// The reconcile panicked or timed out. Its key is set aside, so that changes cannot cause a
    /// tight loop.
    Aborted(String),
}

impl<R: Reconciler> Dispatcher<R> {
    async fn run(&mut self, stop: &CancellationToken) {
        let resyncs = !self.options.resync.is_zero();
        let period = if resyncs {
            self.options.resync
        } else {
            DELAY_MAX
        };
        let mut resync = tokio::time::interval_at(Instant::now().plus(period), period);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.dispatch();
            let due = self.queue.with(|state| state.next_due());
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(ended) = self.tasks.join_next_with_id(), if !self.tasks.is_empty() => self.end(ended),
                () = self.queue.changed() => {}
                () = sleep_until(due) => {}
                _ = resync.tick(), if resyncs => self.queue.resync(),
            }
        }
    }

    fn dispatch(&mut self) {
        if let Some(resync) = self.queue.with(|state| state.take_resync()) {
            let mut keys = self.reconciler.keys();
            if let Resync::Namespaces(stale) = resync {
                keys.retain(|key| stale.contains(key.namespace()));
            }
            self.queue
                .with(|state| state.set_backlog(keys, Instant::now()));
        }
        while self.tasks.len() < self.options.workers_total() {
            let Some((key, cause, added)) = self.queue.with(|state| state.next(Instant::now()))
            else {
                break;
            };
            METRICS
                .waited
                .get_or_create(&queue_labels(self.queue.name()))
                .observe(added.elapsed().as_secs_f64());
            self.spawn(key, cause);
        }
        let (depth, failing) = self.queue.with(|state| (state.depth(), state.failing()));
        let labels = queue_labels(self.queue.name());
        METRICS
            .depth
            .get_or_create(&labels)
            .set(i64::try_from(depth).unwrap_or(i64::MAX));
        METRICS
            .failing
            .get_or_create(&labels)
            .set(i64::try_from(failing).unwrap_or(i64::MAX));
    }

    fn spawn(&mut self, key: R::Key, cause: &'static str) {
        let kind = self.queue.name();
        let span =
            info_span!("reconcile", kind, key = %key, cause, generation = tracing::field::Empty);
        let reconciler = Arc::clone(&self.reconciler);
        let task_key = key.clone();
        let deadline = self.options.deadline;
        let offload = self.offload.clone();
        let task = async move {
            let began = Instant::now();
            let work = std::pin::pin!(reconcile(&*reconciler, &task_key));
            let result =
                tokio::time::timeout(deadline, offload.run(task_key.namespace(), work)).await;
            METRICS
                .duration
                .get_or_create(&queue_labels(kind))
                .observe(began.elapsed().as_secs_f64());
            match result {
                Ok(Ok(next)) => Ok(next),
                Ok(Err(error)) if error.is_transient() => {
                    debug!(error = %chain(&error), "reconcile will be retried");
                    Ok(Requeue::RateLimited("transient error"))
                }
                Ok(Err(error)) => {
                    let error = chain(&error);
                    warn!(%error, "reconcile failed");
                    Err(Failure::Error(error))
                }
                Err(_) => {
                    warn!(deadline_s = deadline.as_secs(), "reconcile timed out");
                    Err(Failure::Aborted(format!(
                        "timed out after {}s",
                        deadline.as_secs()
                    )))
                }
            }
        };
        let handle = self.tasks.spawn(task.instrument(span));
        self.running.insert(handle.id(), key);
    }

    fn end(&mut self, ended: Result<(Id, Result<Requeue, Failure>), JoinError>) {
        let (id, result) = ended.unwrap_or_else(|join| {
            let id = join.id();
            let message = join
                .try_into_panic()
                .map_or_else(|join| join.to_string(), |it| Panic::from(it).to_string());
            (id, Err(Failure::Aborted(message)))
        });
        let Some(key) = self.running.remove(&id) else {
            return;
        };
        let kind = self.queue.name();
        let now = Instant::now();
        let outcome = match result {
            Ok(Requeue::No) => {
                self.queue.with(|state| state.forget(&key));
                Outcome::Done
            }
            Ok(Requeue::After(delay)) => {
                self.queue.with(|state| {
                    state.forget(&key);
                    state.add_at(key.clone(), now.plus(delay.min(DELAY_MAX)), "requeue");
                });
                Outcome::Requeued
            }
            Ok(Requeue::RateLimited(reason)) => {
                debug!(kind, key = %key, reason, "reconcile will be retried");
                self.retry(&key, now);
                Outcome::Retried
            }
            Err(failure) => {
                self.fail(&key, failure, now);
                Outcome::Failed
            }
        };
        count(kind, outcome);
        self.queue.with(|state| state.done(&key, now));
    }

    /// Queues the key after its backoff. Returns the number of consecutive failures.
    fn retry(&self, key: &R::Key, now: Instant) -> u32 {
        self.queue.with(|state| {
            let failures = state.count_failure(key);
            state.add_at(
                key.clone(),
                now.plus(self.options.backoff(failures)),
                "retry",
            );
            failures
        })
    }

    fn fail(&self, key: &R::Key, failure: Failure, now: Instant) {
        let failures = self.retry(key, now);
        let message = match failure {
            Failure::Error(_) if failures < FAILURES_MAX => return,
            Failure::Error(message) => message,
            Failure::Aborted(message) => {
                let delay = self.options.backoff(failures).min(SET_ASIDE_MAX);
                self.queue
                    .with(|state| state.set_aside(key.clone(), now.plus(delay)));
                message
            }
        };
        self.queue.with(|state| state.mark_failing(key));
        if let Some(object) = self.reconciler.regarding(key) {
            (self.on_failing)(
                object,
                format!(
                    "The {} controller failed and will retry: {message}",
                    self.queue.name()
                ),
            );
        }
    }

    /// Waits for running reconciles, and aborts them after the grace period.
    async fn drain(&mut self) {
        let tasks = &mut self.tasks;
        let drained = tokio::time::timeout(self.options.grace, async {
            while tasks.join_next().await.is_some() {}
        })
        .await;
        if drained.is_err() {
            warn!(
                kind = self.queue.name(),
                in_flight = self.tasks.len(),
                "shutdown grace period expired; aborting reconciles"
            );
            self.tasks.shutdown().await;
        }
    }
}

async fn reconcile<R: Reconciler>(reconciler: &R, key: &R::Key) -> Result<Requeue, R::Error> {
    let Some(observed) = reconciler.observe(key).await? else {
        return Ok(Requeue::No);
    };
    let plan = R::plan(&observed);
    let applied = reconciler.apply(key, &observed, &plan).await;
    let reported = reconciler.report(key, &observed, &plan, &applied).await;
    applied.and(reported)
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// The messages of an error and all its sources.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        source = inner.source();
    }
    text
}

#[cfg(test)]
mod tests;
