//! The kubelet's metrics of calls to the runtime.

use std::sync::LazyLock;
use std::time::Duration;

use skep_telemetry::{Counter, Family, Histogram, Labels, Registry};

static CALLS: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("kubelet_runtime_operations", "Calls to the container runtime"));
static ERRORS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Registry::global().counters("kubelet_runtime_operations_errors", "Calls to the container runtime that failed")
});
static DURATION: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    Registry::global().durations("kubelet_runtime_operations_duration", "Duration of calls to the container runtime")
});

pub(crate) fn observe(operation: &str, took: Duration, succeeded: bool) {
    let labels = vec![("operation_type", operation.to_owned())];
    CALLS.get_or_create(&labels).inc();
    DURATION.get_or_create(&labels).observe(took.as_secs_f64());
    if !succeeded {
        ERRORS.get_or_create(&labels).inc();
    }
}
