//! Schedules relists: after a container exits, and rarely otherwise, so that idle pods cost
//! nothing. A runtime without events is polled every second.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const WITHOUT_EVENTS: Duration = Duration::from_secs(1);
/// A list may lag behind the exit event, so relists repeat with a growing interval.
const SOON: Duration = Duration::from_millis(50);
const RARELY: Duration = Duration::from_secs(60);

/// Notifies `due` whenever a relist is due. Never returns.
pub(super) async fn pace(cri: skep_cri::Client, due: Arc<Notify>) {
    let ended = Notify::new();
    loop {
        let after_ends = async {
            let mut wait = SOON;
            loop {
                if timeout(wait, ended.notified()).await.is_ok() {
                    wait = SOON;
                    sleep(SOON).await;
                } else {
                    wait = wait.saturating_mul(4).min(RARELY);
                }
                due.notify_one();
            }
        };
        tokio::select! {
            closed = cri.follow_ends(|| ended.notify_one()) => tracing::trace!(
                ?closed,
                "the runtime sends no events"
            ),
            () = after_ends => {}
        }
        due.notify_one();
        sleep(WITHOUT_EVENTS).await;
    }
}
