//! CPU usage in nanocores, from the samples of earlier requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A rate covers at least this long if samples allow it, as with cAdvisor's housekeeping.
const WINDOW_MIN: Duration = Duration::from_secs(10);
/// An older sample says too little about the current usage.
const WINDOW_MAX: Duration = Duration::from_secs(90);

/// CPU time by cgroup.
pub(super) type CpuTimes = BTreeMap<String, u64>;

/// The last two samples of all cgroups that are at least `WINDOW_MIN` apart.
#[derive(Default)]
pub(super) struct Rates {
    older: Option<Arc<Sample>>,
    newer: Option<Arc<Sample>>,
}

pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) cpu_ns: CpuTimes,
}

impl Rates {
    /// The sample to compare with at this time.
    pub(super) fn baseline(&self, now: Instant) -> Option<Arc<Sample>> {
        let age = |sample: &Arc<Sample>| now.duration_since(sample.at);
        let older = self.older.as_ref().filter(|it| age(it) <= WINDOW_MAX);
        let newer = self.newer.as_ref().filter(|it| age(it) <= WINDOW_MAX);
        let old_enough = newer.filter(|it| age(it) >= WINDOW_MIN);
        old_enough.or(older).or(newer).cloned()
    }

    pub(super) fn add(&mut self, sample: Sample) {
        let is_recent = |newer: &Arc<Sample>| sample.at.duration_since(newer.at) < WINDOW_MIN;
        if !self.newer.as_ref().is_some_and(is_recent) {
            self.older = self.newer.replace(Arc::new(sample));
        }
    }
}

impl Sample {
    /// The usage of a cgroup since this sample, or during its `age` if it is younger.
    pub(super) fn nanocores(&self, cgroup: &str, cpu_ns: u64, age: Duration, now: Instant) -> u64 {
        let before = self.cpu_ns.get(cgroup).filter(|before| **before <= cpu_ns);
        let (used_ns, window) = match before {
            Some(before) => (cpu_ns - before, now.duration_since(self.at)),
            None => (cpu_ns, age),
        };
        if window.is_zero() {
            return 0;
        }
        (used_ns as f64 / window.as_secs_f64()) as u64
    }
}

#[cfg(test)]
mod tests {
    use skep_clock::InstantExt as _;

    use super::*;

    #[test]
    fn frequent_requests_do_not_shorten_the_window() {
        let start = Instant::now();
        let at = |seconds: u64| start.plus(Duration::from_secs(seconds));
        let mut rates = Rates::default();
        let windows = [0, 1, 9, 10, 11, 19, 20, 50, 141].map(|seconds| {
            let baseline = rates.baseline(at(seconds));
            rates.add(Sample {
                at: at(seconds),
                cpu_ns: CpuTimes::new(),
            });
            baseline.map_or(0, |it| at(seconds).duration_since(it.at).as_secs())
        });
        assert_eq!(windows, [0, 1, 9, 10, 11, 19, 10, 30, 0]);
    }

    #[test]
    fn a_new_cgroup_is_measured_since_its_start() {
        let sample = Sample {
            at: Instant::now(),
            cpu_ns: [("old".to_owned(), 1000)].into(),
        };
        let now = sample.at.plus(Duration::from_secs(10));
        let rate = |cgroup, cpu_ns| sample.nanocores(cgroup, cpu_ns, Duration::from_secs(2), now);
        assert_eq!(
            [rate("old", 3000), rate("new", 3000), rate("old", 500)],
            [200, 1500, 250]
        );
    }
}
