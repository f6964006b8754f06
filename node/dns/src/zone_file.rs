//! The zone on disk, for a start without a running server and without the API server.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::Change;
use crate::zone::Zone;

/// The shortest interval between two writes.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// A large zone is written less often, so that changes cost no more than this on average.
const BYTES_PER_SECOND_MAX: u64 = 64 << 10;

/// A snapshot of the zone, which follows it with a delay.
pub(crate) struct ZoneFile {
    path: PathBuf,
    changed: Notify,
    /// Canceled once no more changes can come.
    settled: CancellationToken,
}

impl ZoneFile {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            path: dir.join("zone.json"),
            changed: Notify::new(),
            settled: CancellationToken::new(),
        }
    }

    /// The saved snapshot. Empty if there is none.
    pub(crate) fn load(&self) -> Vec<Change> {
        let loaded =
            std::fs::read(&self.path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        loaded.unwrap_or_else(|error| {
            // A new node has no file.
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "failed to read the saved DNS zone; ignoring it"
                );
            }
            Vec::new()
        })
    }

    /// Schedules a write.
    pub(crate) fn mark_changed(&self) {
        self.changed.notify_one();
    }

    /// Writes the last changes without delay.
    pub(crate) fn flush(&self) {
        self.settled.cancel();
    }

    /// Writes the zone after changes, if it is complete.
    pub(crate) async fn follow(&self, zone: &RwLock<Zone>) -> Infallible {
        loop {
            self.changed.notified().await;
            let snapshot = {
                let zone = zone.read();
                // A partial zone must not replace the complete one of the last run.
                zone.is_complete().then(|| zone.snapshot())
            };
            let Some(snapshot) = snapshot else { continue };

            match self.write(snapshot).await {
                Ok(len) => {
                    let interval =
                        INTERVAL_MIN.max(Duration::from_secs(len / BYTES_PER_SECOND_MAX));
                    self.settled
                        .run_until_cancelled(tokio::time::sleep(interval))
                        .await;
                }
                Err(error) => {
                    tracing::warn!(
                        path = %self.path.display(),
                        %error,
                        "failed to save the DNS zone; retrying"
                    );
                    tokio::time::sleep(INTERVAL_MIN).await;
                    self.mark_changed();
                }
            }
        }
    }

    /// Returns the length of the file.
    async fn write(&self, snapshot: Vec<Change>) -> io::Result<u64> {
        let path = self.path.clone();
        let write = move || {
            let bytes = serde_json::to_vec(&snapshot)?;
            skep_durable::write(&path, &bytes, 0o600).map(|()| bytes.len() as u64)
        };
        tokio::task::spawn_blocking(write).await?
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_complete_zone_is_saved_and_not_for_each_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = ZoneFile::new(dir.path());
        let zone = RwLock::new(Zone::new("a.".parse().unwrap(), Vec::new()));
        let service =
            |name| Change::service(&from_value(json!({"metadata": {"name": name}})).unwrap());
        // The paused clock does not advance during a write.
        let saved_after = async |change: Option<Change>, wait: Duration| {
            if let Some(change) = change {
                zone.write().apply(change);
                file.mark_changed();
            }
            tokio::time::sleep(wait).await;
            file.load().len()
        };
        let steps = async {
            let moment = Duration::from_millis(1);
            assert_eq!(saved_after(Some(service("a")), moment).await, 0);
            assert_eq!(saved_after(Some(Change::complete()), moment).await, 2);
            assert_eq!(saved_after(Some(service("b")), moment).await, 2);
            assert_eq!(saved_after(None, INTERVAL_MIN).await, 3);
            assert_eq!(saved_after(Some(service("c")), moment).await, 3);
            file.flush();
            assert_eq!(saved_after(None, moment).await, 4);
        };
        tokio::select! {
            never = file.follow(&zone) => match never {},
            () = steps => {}
        }
    }
}
