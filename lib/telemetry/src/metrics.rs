//! Metric families by name, and their text format.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

pub use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::family::MetricConstructor;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::registry::Unit;

use crate::{process, text};

/// A set of labels: fixed names with any values.
pub type Labels = Vec<(&'static str, String)>;
/// A counter. `_total` is appended to its name.
pub type Counter = prometheus_client::metrics::counter::Counter;
/// A gauge.
pub type Gauge = prometheus_client::metrics::gauge::Gauge;
/// A histogram.
pub type Histogram = prometheus_client::metrics::histogram::Histogram;
/// Histograms with the same buckets.
pub type Histograms = Family<Labels, Histogram, Buckets>;

/// The upper bounds of a histogram's buckets. Queries name single bounds, so a metric of upstream
/// needs upstream's.
#[derive(Clone, Debug)]
pub struct Buckets(Arc<[f64]>);

impl Buckets {
    /// These bounds, in rising order.
    #[must_use]
    pub fn of(bounds: impl IntoIterator<Item = f64>) -> Self {
        Self(bounds.into_iter().collect())
    }

    /// Bounds that grow by a factor, with the rounding errors of Go's `ExponentialBuckets`.
    #[must_use]
    pub fn exponential(first: f64, factor: f64, count: usize) -> Self {
        Self::of(
            std::iter::successors(Some(first), |bound: &f64| Some(*bound * factor)).take(count),
        )
    }
}

/// Go's `DefBuckets`.
impl Default for Buckets {
    fn default() -> Self {
        Self::of([
            0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
        ])
    }
}

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

/// Writes metrics that are computed at scrape time.
type Source = Box<dyn Fn(&mut String) + Send + Sync>;

/// Metric families and their text format.
#[derive(Default)]
pub struct Registry {
    inner: Mutex<prometheus_client::registry::Registry>,
    sources: Mutex<Vec<Source>>,
}

impl Registry {
    /// The registry of the process. The endpoints of all components serve it.
    pub fn global() -> &'static Self {
        static GLOBAL: LazyLock<Registry> = LazyLock::new(|| {
            let registry = Registry::default();
            registry.add_source(process::write);
            registry
        });
        &GLOBAL
    }

    /// Adds a function that writes metrics with [`write_metric`](crate::write_metric) on each
    /// scrape. It must be fast, and must not keep alive anything that ends before the process.
    pub fn add_source(&self, source: impl Fn(&mut String) + Send + Sync + 'static) {
        self.sources.lock().push(Box::new(source));
    }

    /// Registers counters, e.g. `skep_reconcile_retries` (exposed as
    /// `skep_reconcile_retries_total`).
    pub fn counters(&self, name: &str, help: &str) -> Family<Labels, Counter> {
        let family = Family::<Labels, Counter>::default();
        self.with(|registry| registry.register(name, help, family.clone()));
        family
    }

    /// Registers gauges. The name includes the unit, e.g. `skep_store_size_bytes`.
    pub fn gauges(&self, name: &str, help: &str) -> Family<Labels, Gauge> {
        let family = Family::<Labels, Gauge>::default();
        self.with(|registry| registry.register(name, help, family.clone()));
        family
    }

    /// Registers histograms from 0.1 ms to 26 s, in steps of a factor of two. `_seconds` is
    /// appended to the name.
    pub fn durations(&self, name: &str, help: &str) -> Family<Labels, Histogram> {
        let family = Family::<Labels, Histogram>::new_with_constructor(duration_histogram);
        self.with(|registry| {
            registry.register_with_unit(name, help, Unit::Seconds, family.clone());
        });
        family
    }

    /// Registers histograms. The name includes the unit.
    pub fn histograms(&self, name: &str, help: &str, buckets: Buckets) -> Histograms {
        let family = Histograms::new_with_constructor(buckets);
        self.with(|registry| registry.register(name, help, family.clone()));
        family
    }

    /// Registers a histogram without labels. It is exposed before its first value.
    pub fn histogram(&self, name: &str, help: &str, buckets: &Buckets) -> Histogram {
        let histogram: Histogram = buckets.new_metric();
        self.with(|registry| registry.register(name, help, histogram.clone()));
        histogram
    }

    /// All metrics, in the format of [`CONTENT_TYPE`](crate::CONTENT_TYPE).
    pub fn encode(&self) -> String {
        let mut open = String::new();
        self.with(|registry| prometheus_client::encoding::text::encode(&mut open, registry))
            .expect("writing to a String does not fail");
        let mut text = text::of_open_metrics(&open);
        for source in &*self.sources.lock() {
            source(&mut text);
        }
        text
    }

    fn with<T>(&self, f: impl FnOnce(&mut prometheus_client::registry::Registry) -> T) -> T {
        f(&mut self.inner.lock())
    }
}

fn duration_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 19))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_bounds_are_written_as_go_writes_them() {
        let registry = Registry::default();
        registry
            .histogram("took_seconds", "Time", &Buckets::exponential(0.5, 2.0, 2))
            .observe(1.0);
        let text = registry.encode();
        let buckets = "took_seconds_bucket{le=\"0.5\"} 0\ntook_seconds_bucket{le=\"1\"} 1\n";
        assert!(text.contains(buckets), "{text}");
    }

    #[test]
    fn families_are_exposed_with_labels_and_units() {
        let registry = Registry::default();
        let retries = registry.counters("skep_retries", "Retries");
        let depth = registry.gauges("skep_depth", "Depth");
        let took = registry.durations("skep_took", "Time");
        retries
            .get_or_create(&vec![("kind", "Pod".to_owned())])
            .inc();
        depth
            .get_or_create(&vec![("kind", "Pod".to_owned())])
            .set(3);
        took.get_or_create(&vec![("kind", "Pod".to_owned())])
            .observe(0.2);
        registry.add_source(|text| text.push_str("own 1\n"));
        let text = registry.encode();
        assert!(
            text.contains("# TYPE skep_retries_total counter\n"),
            "{text}"
        );
        assert!(
            text.contains("skep_retries_total{kind=\"Pod\"} 1\n"),
            "{text}"
        );
        assert!(text.contains("skep_depth{kind=\"Pod\"} 3\n"), "{text}");
        assert!(
            text.contains("skep_took_seconds_count{kind=\"Pod\"} 1\n"),
            "{text}"
        );
        assert!(
            text.contains("# TYPE skep_took_seconds histogram\n"),
            "{text}"
        );
        assert!(!text.contains("EOF") && text.ends_with("own 1\n"), "{text}");
    }
}
