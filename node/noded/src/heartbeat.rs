//! The node's heartbeat while its daemon restarts.
//!
//! Loading the programs and importing images can take longer than the control plane waits for a
//! heartbeat. It would then remove the node's pods from their Services, although they still run.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Also precedes the first renewal, so that a daemon that keeps exiting at once sends none.
const INTERVAL: Duration = Duration::from_secs(5);
/// A start that takes longer has probably stalled.
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// Renews the node's Lease until the result is dropped, if the previous daemon left a working node.
/// After a reboot or a failed start, the node must become `NotReady`.
pub(crate) fn while_starting(
    state_dir: &Path,
    node: &str,
    client: &kube::Client,
) -> Option<AbortOnDropHandle<()>> {
    let node = node.to_owned();
    let client = client.clone();
    let renew = async move {
        loop {
            sleep(INTERVAL).await;
            if let Ok(Err(error)) =
                timeout(INTERVAL, skep_kubelet::touch_lease(&client, &node)).await
            {
                tracing::debug!(%error, "failed to renew the node Lease");
            }
        }
    };
    let bounded = async move { timeout(START_TIMEOUT, renew).await.unwrap_or(()) };
    take_started(state_dir).then(|| AbortOnDropHandle::new(tokio::spawn(bounded)))
}

/// Records the start once the kubelet has run for a while, so that a crash loop does not count.
pub(crate) async fn while_serving(state_dir: &Path) -> Infallible {
    sleep(INTERVAL).await;
    set_started(state_dir);
    std::future::pending().await
}

/// Records that the node has started in this boot.
fn set_started(state_dir: &Path) {
    if let Err(error) = boot_id().and_then(|id| skep_durable::write(&marker(state_dir), &id, 0o600))
    {
        tracing::warn!(
            %error,
            "failed to record the start; a slow restart will make the node NotReady"
        );
    }
}

/// Removes the record of [`set_started`], and returns whether there was one.
pub(crate) fn take_started(state_dir: &Path) -> bool {
    let recorded = fs::read(marker(state_dir));
    fs::remove_file(marker(state_dir)).is_ok()
        && matches!((recorded, boot_id()), (Ok(then), Ok(now)) if then == now)
}

fn marker(state_dir: &Path) -> PathBuf {
    state_dir.join("run/started")
}

fn boot_id() -> std::io::Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_counts_for_one_restart_in_the_same_boot() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("run")).unwrap();
        set_started(dir.path());
        assert_eq!(
            [take_started(dir.path()), take_started(dir.path())],
            [true, false]
        );
        fs::write(marker(dir.path()), "another boot").unwrap();
        assert!(!take_started(dir.path()));
    }
}
