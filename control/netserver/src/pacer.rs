//! The pauses between the updates of one stream.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pauses by which urgent updates may be early. A Service has a slice for each IP family.
const EARLY_PAUSES_MAX: u32 = 2;
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Adds the time that an urgent update saves to the next pause, so the average rate is the same.
#[derive(Default)]
pub(crate) struct Pacer {
    /// The start and the full length of the last pause.
    last: Option<(Instant, Duration)>,
}

impl Pacer {
    /// Waits after an update. `urgent` ends the wait early.
    pub(crate) async fn wait(&mut self, pause: Duration, urgent: &Notify) {
        if pause < TIMER_RESOLUTION {
            return;
        }
        let owed = self.last.map_or(Duration::ZERO, |(start, length)| {
            length.saturating_sub(start.elapsed())
        });
        let length = owed.saturating_add(pause);
        self.last = Some((Instant::now(), length));
        let required = length.saturating_sub(pause.saturating_mul(EARLY_PAUSES_MAX));
        if !required.is_zero() {
            sleep(required).await;
        }
        let _either = timeout(length.saturating_sub(required), urgent.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn urgent_updates_are_early_but_keep_the_average_rate() {
        let mut pacer = Pacer::default();
        let urgent = Notify::new();
        let start = Instant::now();
        for (is_urgent, at_s) in [
            (false, 1),
            (true, 1),
            (true, 1),
            (true, 2),
            (true, 3),
            (false, 6),
            (true, 6),
        ] {
            if is_urgent {
                urgent.notify_one();
            }
            pacer.wait(Duration::from_secs(1), &urgent).await;
            assert_eq!(start.elapsed().as_secs(), at_s);
        }
    }
}
