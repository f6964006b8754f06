//! Exponential backoff per key.

use std::collections::HashMap;
use std::hash::Hash;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

/// Records the last attempt for each key. The delay doubles with each attempt, and is reset after a
/// long pause.
pub(crate) struct Backoff<K> {
    min: SignedDuration,
    max: SignedDuration,
    attempts: Mutex<HashMap<K, Attempt>>,
}

#[derive(Clone, Copy)]
struct Attempt {
    at: Timestamp,
    /// The time until the next attempt.
    delay: SignedDuration,
}

impl<K: Eq + Hash> Backoff<K> {
    pub(crate) fn new(min: SignedDuration, max: SignedDuration) -> Self {
        Self {
            min,
            max,
            attempts: Mutex::default(),
        }
    }

    /// The time until the next attempt; zero if it is due.
    pub(crate) fn left(&self, key: &K, now: Timestamp) -> SignedDuration {
        let attempts = self.attempts.lock();
        let left = attempts
            .get(key)
            .map(|last| last.delay.saturating_sub(now.duration_since(last.at)));
        left.unwrap_or_default().max(SignedDuration::ZERO)
    }

    pub(crate) fn record(&self, key: K, now: Timestamp) {
        let mut attempts = self.attempts.lock();
        attempts.retain(|_, last| now.duration_since(last.at) <= self.max.saturating_mul(2));
        let delay = attempts
            .get(&key)
            .map_or(self.min, |last| last.delay.saturating_mul(2).min(self.max));
        attempts.insert(key, Attempt { at: now, delay });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit_and_resets_after_a_pause() {
        let second = SignedDuration::from_secs(1);
        let backoff = Backoff::new(second, 5 * second);
        let mut now = Timestamp::UNIX_EPOCH;
        assert_eq!(backoff.left(&"a", now), SignedDuration::ZERO);
        for seconds in [1, 2, 4, 5, 5] {
            backoff.record("a", now);
            assert_eq!(backoff.left(&"a", now), seconds * second);
            assert_eq!(backoff.left(&"b", now), SignedDuration::ZERO);
            now += seconds * second;
            assert_eq!(backoff.left(&"a", now), SignedDuration::ZERO);
        }
        backoff.record("a", now + 11 * second);
        assert_eq!(backoff.left(&"a", now + 11 * second), second);
    }
}
