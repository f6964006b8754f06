//! The metrics of upstream's scheduler.

use std::sync::LazyLock;

use skep_telemetry::{Counter, Family, Gauge, Histogram, Labels, Registry};
use tokio::time::Instant;

static ATTEMPTS: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("scheduler_schedule_attempts", "Attempts to schedule a pod"));
static DURATION: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    Registry::global()
        .durations("scheduler_scheduling_attempt_duration", "Latency of a scheduling attempt, including binding")
});
static PENDING: LazyLock<Family<Labels, Gauge>> =
    LazyLock::new(|| Registry::global().gauges("scheduler_pending_pods", "Pending pods, by queue"));
static PREEMPTIONS: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("scheduler_preemption_attempts", "Preemption attempts"));

/// The outcome of an attempt: the `result` label.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Scheduled,
    Unschedulable,
    Error,
}

/// Records an attempt, given its start time.
pub(super) fn observe(scheduler: &str, outcome: Outcome, began: Instant) {
    let result = match outcome {
        Outcome::Scheduled => "scheduled",
        Outcome::Unschedulable => "unschedulable",
        Outcome::Error => "error",
    };
    let labels = vec![("result", result.to_owned()), ("profile", scheduler.to_owned())];
    ATTEMPTS.get_or_create(&labels).inc();
    DURATION.get_or_create(&labels).observe(began.elapsed().as_secs_f64());
}

/// Counts a preemption attempt.
pub(super) fn count_preemption() {
    PREEMPTIONS.get_or_create(&Labels::new()).inc();
}

/// Sets the lengths of the queues, by their names.
pub(super) fn set_pending(lengths: [(&'static str, usize); 4]) {
    for (queue, length) in lengths {
        let labels = vec![("queue", queue.to_owned())];
        PENDING.get_or_create(&labels).set(i64::try_from(length).unwrap_or(i64::MAX));
    }
}
