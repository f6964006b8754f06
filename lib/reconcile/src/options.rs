//! Settings of a control loop.

use std::time::Duration;

/// Settings of a control loop. The defaults are those of kube-controller-manager.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many reconciles of one namespace may run at once. All together may run twice as many,
    /// except that 1 means one at a time.
    pub workers: usize,
    /// How many keys of one namespace may be queued. An overflow causes a resync.
    pub queue_len_max: usize,
    /// Delay after the first failure of a key. It doubles with each further failure.
    pub backoff_min: Duration,
    /// The longest delay.
    pub backoff_max: Duration,
    /// The interval at which all keys are reconciled. Zero means never.
    pub resync: Duration,
    /// A reconcile that takes longer is aborted and counts as failed.
    pub deadline: Duration,
    /// How long running reconciles may continue after a stop.
    pub grace: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            workers: 5,
            queue_len_max: 16 * 1024,
            backoff_min: Duration::from_millis(5),
            backoff_max: Duration::from_secs(1000),
            resync: Duration::ZERO,
            deadline: Duration::from_secs(120),
            grace: Duration::from_secs(5),
        }
    }
}

impl Options {
    /// How many reconciles of all namespaces may run at once.
    pub(crate) fn workers_total(&self) -> usize {
        if self.workers > 1 {
            self.workers.saturating_mul(2)
        } else {
            1
        }
    }

    /// The delay after this number of failures in a row.
    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        let doubled = 1u32
            .checked_shl(failures.saturating_sub(1))
            .and_then(|factor| self.backoff_min.checked_mul(factor));
        doubled.map_or(self.backoff_max, |delay| delay.min(self.backoff_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_bound() {
        let options = Options::default();
        assert_eq!(options.backoff(1), Duration::from_millis(5));
        assert_eq!(options.backoff(2), Duration::from_millis(10));
        assert_eq!(options.backoff(11), Duration::from_millis(5120));
        assert_eq!(options.backoff(18), Duration::from_millis(655_360));
        for failures in 19..70 {
            assert_eq!(options.backoff(failures), Duration::from_secs(1000));
        }
    }
}
