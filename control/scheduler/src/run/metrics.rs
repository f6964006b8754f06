//! The metrics of upstream's scheduler.

use std::sync::{LazyLock, OnceLock};

use skep_telemetry::{Buckets, Component, Counter, Family, Gauge, Histogram, Histograms, Labels};
use tokio::time::Instant;

static ATTEMPTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Scheduler
        .registry()
        .counters("scheduler_schedule_attempts", "Attempts to schedule a pod")
});
static DURATION: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Latency of a scheduling attempt, including binding";
    let buckets = Buckets::exponential(0.001, 2.0, 15);
    Component::Scheduler.registry().histograms(
        "scheduler_scheduling_attempt_duration_seconds",
        help,
        buckets,
    )
});
static ALGORITHM: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Latency of choosing a node";
    let buckets = Buckets::exponential(0.001, 2.0, 15);
    Component::Scheduler.registry().histogram(
        "scheduler_scheduling_algorithm_duration_seconds",
        help,
        &buckets,
    )
});
static POD_DURATION: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Time from a pod's first attempt to its binding";
    let buckets = Buckets::exponential(0.01, 2.0, 20);
    Component::Scheduler.registry().histograms(
        "scheduler_pod_scheduling_sli_duration_seconds",
        help,
        buckets,
    )
});
static PENDING: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Component::Scheduler
        .registry()
        .gauges("scheduler_pending_pods", "Pending pods, by queue")
});
static PREEMPTIONS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Scheduler
        .registry()
        .counters("scheduler_preemption_attempts", "Preemption attempts")
});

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
    let labels = vec![
        ("result", result.to_owned()),
        ("profile", scheduler.to_owned()),
    ];
    ATTEMPTS.get_or_create(&labels).inc();
    DURATION
        .get_or_create(&labels)
        .observe(began.elapsed().as_secs_f64());
}

/// Records the search for a node, given its start time.
pub(super) fn observe_algorithm(began: Instant) {
    ALGORITHM.observe(began.elapsed().as_secs_f64());
}

/// Records a pod that was bound, given the number of its attempts and the time of the first.
pub(super) fn observe_pod((attempts, first): (u32, Instant)) {
    let attempts = if attempts < 15 {
        attempts.to_string()
    } else {
        "15+".to_owned()
    };
    POD_DURATION
        .get_or_create(&vec![("attempts", attempts)])
        .observe(first.elapsed().as_secs_f64());
}

/// Counts a preemption attempt.
pub(super) fn count_preemption() {
    PREEMPTIONS.get_or_create(&Labels::new()).inc();
}

/// Sets the lengths of the queues, whose names are always in the same order.
pub(super) fn set_pending(lengths: [(&'static str, usize); 4]) {
    static GAUGES: OnceLock<[Gauge; 4]> = OnceLock::new();
    let find = || {
        lengths.map(|(queue, _)| {
            PENDING
                .get_or_create(&vec![("queue", queue.to_owned())])
                .clone()
        })
    };
    for (gauge, (_, length)) in GAUGES.get_or_init(find).iter().zip(lengths) {
        gauge.set(i64::try_from(length).unwrap_or(i64::MAX));
    }
}
