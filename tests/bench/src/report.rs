//! Prints metrics as JSON lines.

use std::time::Duration;

use skep_benchmark::{Row, Unit};

/// Prints a metric with its samples.
pub(crate) fn row(subject: &str, metric: &str, unit: Unit, samples: &[f64]) {
    Row::new(subject, metric, unit, samples.to_vec()).print();
}

/// The cost of many requests.
pub(crate) struct LoadResult {
    /// The duration of each request.
    pub each: Vec<Duration>,
    /// The time from the first to the last.
    pub all: Duration,
    /// The server's CPU time.
    pub cpu: Duration,
}

impl LoadResult {
    /// Requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.each.len() as f64 / self.all.as_secs_f64()
    }

    /// Prints the rate, percentiles, and the server's CPU time per request.
    pub(crate) fn report(mut self, subject: &str, what: &str) {
        row(subject, &format!("{what}_rate"), Unit::PerSecond, &[self.rate()]);
        let count = self.each.len().max(1) as f64;
        row(subject, &format!("{what}_cpu"), Unit::Microseconds, &[self.cpu.as_secs_f64() * 1e6 / count]);
        for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
            row(subject, &format!("{what}_{name}"), Unit::Milliseconds, &[percentile_ms(&mut self.each, share)]);
        }
    }
}

/// A percentile in milliseconds.
pub(crate) fn percentile_ms(times: &mut [Duration], share: f64) -> f64 {
    times.sort_unstable();
    let at = (times.len() as f64 * share) as usize;
    times.get(at.min(times.len().saturating_sub(1))).map_or(0.0, Duration::as_secs_f64) * 1e3
}
