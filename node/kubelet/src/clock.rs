//! The wall clock may jump at any time, also backwards. API and runtime timestamps use that clock,
//! so a wait that began "in the future" counts as over.

use std::time::Duration;

use jiff::Timestamp;

/// Whether `now` is in the `period` that began at `since`.
pub(crate) fn is_within(since: Timestamp, period: Duration, now: Timestamp) -> bool {
    Duration::try_from(now.duration_since(since)).is_ok_and(|passed| passed < period)
}
