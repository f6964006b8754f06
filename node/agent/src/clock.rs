//! The machine's clock may be set at any time, also back. Times of the API and of the runtime are
//! on that clock, so a wait that began "in the future" is over.

use jiff::{SignedDuration, Timestamp};

/// Whether `now` is in the `period` that began at `since`.
pub(crate) fn is_within(since: Timestamp, period: SignedDuration, now: Timestamp) -> bool {
    (SignedDuration::ZERO..period).contains(&now.duration_since(since))
}
