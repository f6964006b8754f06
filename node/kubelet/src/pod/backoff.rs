//! Exponential back-off by key, for crash loops and image pulls.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use skep_clock::TimestampExt as _;

use crate::clock::is_within;

const INITIAL: Duration = Duration::from_secs(10);
const MAX: Duration = Duration::from_secs(300);
/// An entry that is unused for this long is reset.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// Delays that double from 10 s to 300 s and start over after ten minutes without a failure.
#[derive(Debug, Default, Clone)]
pub(crate) struct Backoffs(BTreeMap<String, Entry>);

#[derive(Debug, Clone, Copy)]
struct Entry {
    delay: Duration,
    updated: Timestamp,
}

impl Entry {
    fn expired(self, event: Timestamp) -> bool {
        event.saturating_duration_since(self.updated) > RESET_AFTER
    }
}

impl Backoffs {
    /// The current delay and its end, if `now` is within the delay that began at `event`.
    pub(crate) fn waiting(
        &self,
        key: &str,
        event: Timestamp,
        now: Timestamp,
    ) -> Option<(Duration, Timestamp)> {
        let entry = self.0.get(key)?;
        (!entry.expired(event) && is_within(event, entry.delay, now))
            .then_some((entry.delay, event.plus(entry.delay)))
    }

    /// Records another attempt at `now` after `event`, and returns the delay after the next
    /// failure.
    pub(crate) fn step(&mut self, key: &str, event: Timestamp, now: Timestamp) -> Duration {
        let delay = match self.0.get(key) {
            Some(entry) if !entry.expired(event) => entry.delay.saturating_mul(2).min(MAX),
            _ => INITIAL,
        };
        self.0.insert(
            key.to_owned(),
            Entry {
                delay,
                updated: now,
            },
        );
        delay
    }

    /// Removes the keys that would start over, such as those of deleted pods.
    pub(crate) fn remove_expired(&mut self, now: Timestamp) {
        self.0.retain(|_, entry| !entry.expired(now));
    }

    /// Removes a key after a success.
    pub(crate) fn reset(&mut self, key: &str) {
        self.0.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).unwrap()
    }

    #[test]
    fn doubles_to_the_ceiling_and_starts_over() {
        let mut backoffs = Backoffs::default();
        assert!(
            backoffs.waiting("a", at(0), at(0)).is_none(),
            "the first crash restarts at once"
        );
        let mut now = 0;
        let mut seen = Vec::new();
        for _ in 0..7 {
            let delay = backoffs.step("a", at(now), at(now)).as_secs().cast_signed();
            seen.push(delay);
            let (current, end) = backoffs.waiting("a", at(now + 1), at(now + 2)).unwrap();
            assert_eq!(
                (current.as_secs().cast_signed(), end),
                (delay, at(now + 1 + delay))
            );
            now += 1 + delay;
        }
        assert_eq!(seen, [10, 20, 40, 80, 160, 300, 300]);
        let later = at(now + 1000);
        assert!(backoffs.waiting("a", later, later).is_none());
        assert_eq!(backoffs.step("a", later, later).as_secs(), 10);
    }
}
