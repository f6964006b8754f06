//! Decides whether to believe the wall clock.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// A step of the wall clock up to this size is an ordinary correction, and applies at once.
#[doc(alias = "limit")]
const STEP_MAX: Duration = Duration::from_secs(30);
/// A larger jump of the wall clock applies once it has lasted for as long as the previous time had,
/// and at least this long. A machine that boots with a wrong clock thus recovers soon.
#[doc(alias = "limit")]
const JUMP_WAIT_MIN: Duration = Duration::from_secs(2 * 60);
/// A jump of the wall clock applies at the latest once it has lasted this long.
#[doc(alias = "limit")]
const JUMP_WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// The time of day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The time to use.
    pub now: Timestamp,
    /// How far the wall clock is ahead of `now`. Zero unless it has jumped.
    pub jump: SignedDuration,
    /// How long ago the wall clock was first believed, or last after a jump. Zero during a jump.
    pub steady_for: Duration,
}

/// Ties the time of day to the uptime. All durations are uptimes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Anchor {
    /// The time of day at the uptime zero.
    booted: Timestamp,
    /// When `booted` was adopted.
    since: Duration,
    /// When the wall clock began to disagree.
    jumped: Option<Duration>,
}

impl Reading {
    /// Whether the wall clock agrees with [`Reading::now`].
    #[must_use]
    pub fn is_steady(&self) -> bool {
        self.jump.is_zero()
    }
}

impl Anchor {
    pub(crate) fn new(wall: Timestamp, uptime: Duration) -> Self {
        Self {
            booted: wall.checked_sub(uptime).unwrap_or(wall),
            since: uptime,
            jumped: None,
        }
    }

    pub(crate) fn observe(&mut self, wall: Timestamp, uptime: Duration) -> Reading {
        let current = Self::new(wall, uptime);
        let jump = current.booted.duration_since(self.booted);
        if jump.unsigned_abs() <= STEP_MAX {
            self.booted = current.booted;
            self.jumped = None;
        } else if self.has_jump_lasted(uptime) {
            *self = current;
        } else {
            return Reading {
                now: self.booted.checked_add(uptime).unwrap_or(wall),
                jump,
                steady_for: Duration::ZERO,
            };
        }

        Reading {
            now: wall,
            jump: SignedDuration::ZERO,
            steady_for: uptime.saturating_sub(self.since),
        }
    }

    /// Whether a process that starts from `other` would decide as from this anchor.
    pub(crate) fn is_close_to(&self, other: &Self) -> bool {
        let drift = self.booted.duration_since(other.booted);
        self.since == other.since && self.jumped == other.jumped && drift.as_secs() == 0
    }

    fn has_jump_lasted(&mut self, uptime: Duration) -> bool {
        let jumped = *self.jumped.get_or_insert(uptime);
        let wait = jumped
            .saturating_sub(self.since)
            .clamp(JUMP_WAIT_MIN, JUMP_WAIT_MAX);
        uptime.saturating_sub(jumped) >= wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_S: i64 = 1_800_000_000;
    const YEAR_S: i64 = 365 * 24 * 3_600;

    /// The error of the time to use and `steady_for`, in seconds, if the wall clock is this wrong.
    fn observe(anchor: &mut Anchor, uptime_s: u32, error_s: i64) -> (i64, u64) {
        let true_s = START_S + i64::from(uptime_s);
        let wall = Timestamp::from_second(true_s + error_s).unwrap();
        let reading = anchor.observe(wall, Duration::from_secs(uptime_s.into()));
        (
            reading.now.as_second() - true_s,
            reading.steady_for.as_secs(),
        )
    }

    fn anchor(error_s: i64) -> Anchor {
        let wall = Timestamp::from_second(START_S + error_s).unwrap();
        Anchor::new(wall, Duration::ZERO)
    }

    #[test]
    fn a_short_jump_in_either_direction_changes_nothing() {
        for error_s in [31, -31, 5 * YEAR_S, -5 * YEAR_S] {
            let mut anchor = anchor(0);
            assert_eq!(observe(&mut anchor, 10, error_s), (0, 0));
            assert_eq!(observe(&mut anchor, 129, error_s), (0, 0));
            assert_eq!(observe(&mut anchor, 130, 0), (0, 130));
            // The next jump has to last by itself.
            assert_eq!(observe(&mut anchor, 1_000, error_s), (0, 0));
        }
    }

    #[test]
    fn a_small_step_applies_at_once_and_a_jump_once_it_has_lasted() {
        let mut old = anchor(0);
        assert_eq!(observe(&mut old, 10, 30), (30, 10));
        assert_eq!(observe(&mut old, 10_000, YEAR_S), (30, 0));
        assert_eq!(observe(&mut old, 10_899, YEAR_S), (30, 0));
        assert_eq!(observe(&mut old, 10_900, YEAR_S), (YEAR_S, 0));

        let mut booted_wrong = anchor(-YEAR_S);
        assert_eq!(observe(&mut booted_wrong, 20, 0), (-YEAR_S, 0));
        assert_eq!(observe(&mut booted_wrong, 140, 0), (0, 0));
        assert_eq!(observe(&mut booted_wrong, 150, 0), (0, 10));
    }
}
