//! Metrics per controller.

use std::sync::LazyLock;

use skep_telemetry::{Buckets, Component, Counter, Family, Gauge, Histograms, Labels};

pub(crate) struct Metrics {
    pub(crate) depth: Family<Labels, Gauge>,
    pub(crate) duration: Histograms,
    pub(crate) waited: Histograms,
    pub(crate) failing: Family<Labels, Gauge>,
    adds: Family<Labels, Counter>,
    retries: Family<Labels, Counter>,
    results: Family<Labels, Counter>,
}

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let registry = Component::ControllerManager.registry();
    let buckets = Buckets::exponential(1e-8, 10.0, 10);
    Metrics {
        depth: registry.gauges("workqueue_depth", "Keys waiting for a worker"),
        duration: registry.histograms(
            "workqueue_work_duration_seconds",
            "Reconcile duration",
            buckets.clone(),
        ),
        waited: registry.histograms(
            "workqueue_queue_duration_seconds",
            "Time that keys waited for a worker",
            buckets,
        ),
        failing: registry.gauges(
            "skep_reconcile_failing_keys",
            "Keys that keep failing, or are set aside",
        ),
        adds: registry.counters("workqueue_adds", "Keys that were added and reconciled"),
        retries: registry.counters("workqueue_retries", "Reconcile retries"),
        results: registry.counters("skep_reconcile_results", "Reconciles by result"),
    }
});

/// How a reconcile ended: the `result` label.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Done,
    Requeued,
    Retried,
    Failed,
}

impl Outcome {
    fn label(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Requeued => "requeued",
            Self::Retried => "retried",
            Self::Failed => "failed",
        }
    }
}

/// Counts a reconcile that ended.
pub(crate) fn count(kind: &'static str, outcome: Outcome) {
    let labels = vec![
        ("name", kind.to_owned()),
        ("result", outcome.label().to_owned()),
    ];
    METRICS.results.get_or_create(&labels).inc();
    METRICS.adds.get_or_create(&queue_labels(kind)).inc();
    if matches!(outcome, Outcome::Retried | Outcome::Failed) {
        METRICS.retries.get_or_create(&queue_labels(kind)).inc();
    }
}

pub(crate) fn queue_labels(kind: &'static str) -> Labels {
    vec![("name", kind.to_owned())]
}
