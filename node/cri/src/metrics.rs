//! The kubelet's metrics of calls to the runtime.

use std::sync::LazyLock;
use std::time::Duration;

use skep_telemetry::{Buckets, Component, Counter, Family, Histograms, Labels};

static CALLS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node.registry().counters(
        "kubelet_runtime_operations",
        "Calls to the container runtime",
    )
});
static ERRORS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node.registry().counters(
        "kubelet_runtime_operations_errors",
        "Calls to the container runtime that failed",
    )
});
static DURATION: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Duration of calls to the container runtime";
    let buckets = Buckets::exponential(0.005, 2.5, 14);
    Component::Node.registry().histograms(
        "kubelet_runtime_operations_duration_seconds",
        help,
        buckets,
    )
});

pub(crate) fn observe(call: &str, took: Duration, succeeded: bool) {
    // Upstream's names differ from those of the calls in these two ways.
    let operation = call
        .trim_end_matches("_resources")
        .replace("pod_sandbox", "podsandbox");
    let labels = vec![("operation_type", operation)];
    CALLS.get_or_create(&labels).inc();
    DURATION.get_or_create(&labels).observe(took.as_secs_f64());
    if !succeeded {
        ERRORS.get_or_create(&labels).inc();
    }
}
