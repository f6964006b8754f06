//! Estimates the remaining time of a run.

use std::fmt;
use std::time::{Duration, Instant};

/// The remaining time of a run, from the estimated and the actual durations of its worlds.
#[derive(Debug)]
pub struct Progress {
    expected: Vec<Duration>,
    /// How many worlds were done, and how many of these in this process.
    done: usize,
    /// The estimated and the actual duration of the worlds that this process measured.
    measured: Duration,
    took: Duration,
    since: Instant,
}

impl Progress {
    /// Starts, with an estimate for each world.
    pub fn start(expected: impl IntoIterator<Item = Duration>) -> Progress {
        let expected = expected.into_iter().collect();
        Progress {
            expected,
            done: 0,
            measured: Duration::ZERO,
            took: Duration::ZERO,
            since: Instant::now(),
        }
    }

    /// Skips a world that was measured before the run was interrupted.
    pub fn pass(&mut self) {
        self.done += 1;
        self.since = Instant::now();
    }

    /// Records that the next world has been measured.
    pub fn finish(&mut self) {
        self.finish_after(self.since.elapsed());
        self.since = Instant::now();
    }

    fn finish_after(&mut self, took: Duration) {
        self.measured += self.expected.get(self.done).copied().unwrap_or_default();
        self.took += took;
        self.done += 1;
    }

    /// The estimates of the remaining worlds, scaled by the error so far.
    pub fn left(&self) -> Duration {
        let left: Duration = self.expected.iter().skip(self.done).sum();
        if self.measured.is_zero() {
            return left;
        }
        left.mul_f64(self.took.as_secs_f64() / self.measured.as_secs_f64())
    }
}

/// E.g. `world 3 of 12, about 14 min left`.
impl fmt::Display for Progress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let world = (self.done + 1).min(self.expected.len());
        write!(
            formatter,
            "world {world} of {}, about {} left",
            self.expected.len(),
            rough(self.left())
        )
    }
}

/// A duration rounded to about a tenth.
pub(crate) fn rough(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    match seconds {
        ..100.0 => format!("{seconds:.0} s"),
        ..6_000.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3_600.0),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Progress, rough};

    #[test]
    fn estimates_are_corrected_by_what_was_measured() {
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        let mut progress = Progress::start([1, 2, 4].map(minutes));
        assert_eq!(progress.to_string(), "world 1 of 3, about 7 min left");
        progress.pass();
        assert_eq!(progress.left(), minutes(6));
        // Half as long again as expected.
        progress.finish_after(minutes(3));
        assert_eq!(progress.to_string(), "world 3 of 3, about 6 min left");
    }

    #[test]
    fn long_durations_are_rounded() {
        assert_eq!(
            [40, 130, 9_000].map(|seconds| rough(Duration::from_secs(seconds))),
            ["40 s", "2 min", "2.5 h"]
        );
    }
}
