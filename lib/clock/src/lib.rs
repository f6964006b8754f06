//! Saturating arithmetic on instants, timestamps and durations.
//!
//! The operators of these types panic on overflow, and API objects carry durations of up to
//! `i64::MAX` seconds. Clippy therefore bans the operators (`clippy.toml`). Use [`InstantExt`] and
//! [`TimestampExt`] instead, and the `saturating_*` methods of [`Duration`]. Convert a field of an
//! object with [`seconds`].
//!
//! This crate does not read a clock.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use jiff::Timestamp;

/// The longest timeout, delay or grace period. Longer ones in an object are accepted, and are
/// treated as this long.
#[doc(alias = "limit")]
pub const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Converts a field such as `activeDeadlineSeconds`, clamped to `0..=`[`DURATION_MAX`].
pub fn seconds(seconds: impl Into<i128>) -> Duration {
    u64::try_from(seconds.into().max(0))
        .map_or(DURATION_MAX, Duration::from_secs)
        .min(DURATION_MAX)
}

/// Converts fractional seconds, clamped to `0..=`[`DURATION_MAX`]. NaN is zero.
pub fn seconds_f64(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0))
        .map_or(DURATION_MAX, |duration| duration.min(DURATION_MAX))
}

/// `duration` times `numerator / denominator`; zero if the denominator is.
pub fn fraction(duration: Duration, numerator: u32, denominator: u32) -> Duration {
    duration
        .saturating_mul(numerator)
        .checked_div(denominator)
        .unwrap_or_default()
}

/// Saturating arithmetic for the `Instant` of the standard library and of tokio.
pub trait InstantExt: From<Instant> + Into<Instant> {
    /// The instant `duration` later, at most [`DURATION_MAX`].
    #[must_use]
    fn plus(self, duration: Duration) -> Self {
        let instant: Instant = self.into();
        instant
            .checked_add(duration.min(DURATION_MAX))
            .unwrap_or(instant)
            .into()
    }

    /// The instant `duration` earlier, at most [`DURATION_MAX`].
    #[must_use]
    fn minus(self, duration: Duration) -> Self {
        let instant: Instant = self.into();
        instant
            .checked_sub(duration.min(DURATION_MAX))
            .unwrap_or(instant)
            .into()
    }
}

impl<T: From<Instant> + Into<Instant>> InstantExt for T {}

/// Saturating arithmetic for wall-clock time.
pub trait TimestampExt {
    /// The time `duration` later, at most [`Timestamp::MAX`].
    #[must_use]
    fn plus(self, duration: Duration) -> Self;

    /// The time `duration` earlier, at least [`Timestamp::MIN`].
    #[must_use]
    fn minus(self, duration: Duration) -> Self;

    /// The time that has passed since `earlier`; zero if `earlier` is later.
    fn saturating_duration_since(self, earlier: Self) -> Duration;
}

impl TimestampExt for Timestamp {
    fn plus(self, duration: Duration) -> Self {
        self.checked_add(duration).unwrap_or(Self::MAX)
    }

    fn minus(self, duration: Duration) -> Self {
        self.checked_sub(duration).unwrap_or(Self::MIN)
    }

    fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.duration_since(earlier).try_into().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn fields_are_clamped() {
        assert_eq!(
            [seconds(-1), seconds(0), seconds(1)],
            [Duration::ZERO, Duration::ZERO, SECOND]
        );
        assert_eq!(
            [seconds(DURATION_MAX.as_secs() + 1), seconds(i64::MAX)],
            [DURATION_MAX; 2]
        );
        assert_eq!(
            [seconds_f64(f64::NAN), seconds_f64(-1.0)],
            [Duration::ZERO; 2]
        );
        assert_eq!(
            [seconds_f64(1.0), seconds_f64(f64::INFINITY)],
            [SECOND, DURATION_MAX]
        );
    }

    #[test]
    fn instants_saturate() {
        let now = Instant::now();
        assert_eq!(now.plus(SECOND).duration_since(now), SECOND);
        assert_eq!(now.plus(Duration::MAX).duration_since(now), DURATION_MAX);
        assert_eq!(now.duration_since(now.minus(Duration::MAX)), DURATION_MAX);
    }

    #[test]
    fn timestamps_saturate() {
        let epoch = Timestamp::UNIX_EPOCH;
        assert_eq!(epoch.plus(SECOND).saturating_duration_since(epoch), SECOND);
        assert_eq!(
            epoch.saturating_duration_since(epoch.plus(SECOND)),
            Duration::ZERO
        );
        assert_eq!(
            [Timestamp::MAX.plus(SECOND), epoch.plus(Duration::MAX)],
            [Timestamp::MAX; 2]
        );
        assert_eq!(epoch.minus(Duration::MAX), Timestamp::MIN);
    }
}
