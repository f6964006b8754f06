//! Reports a daemon's readiness to systemd, and feeds its watchdog (`sd_notify(3)`).
//!
//! Libraries for this protocol read the environment for each message. Here it must be cleared at
//! the start, or containerd and runc would inherit the socket, and report to it too.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// Part of the help of `skep node`. It tells `skep upgrade` that a binary reports its readiness.
pub(crate) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

const READY_INTERVAL: Duration = Duration::from_millis(100);

/// The service manager that started this process.
pub(crate) struct Manager {
    address: SocketAddr,
    watchdog: Option<Duration>,
}

impl Manager {
    /// Removes the manager's variables from the environment. Returns `None` if there is no manager.
    /// The process must still be single-threaded.
    pub(crate) fn take() -> Result<Option<Self>> {
        let [socket, watchdog_us, _] =
            [NOTIFY_SOCKET, "WATCHDOG_USEC", "WATCHDOG_PID"].map(|name| {
                let value = std::env::var(name).ok();
                // SAFETY: daemons call this before they start a thread.
                unsafe { std::env::remove_var(name) };
                value
            });
        let Some(socket) = socket else {
            return Ok(None);
        };
        let address = socket.strip_prefix('@').map_or_else(
            || SocketAddr::from_pathname(&socket),
            SocketAddr::from_abstract_name,
        );
        let watchdog = watchdog_us
            .and_then(|us| us.parse().ok())
            .map(Duration::from_micros);
        Ok(Some(Manager {
            address: address.with_context(|| format!("{NOTIFY_SOCKET}={socket}"))?,
            watchdog,
        }))
    }

    /// Reports readiness once `check` passes, and until then its error. Then feeds the watchdog for
    /// as long as the runtime runs its tasks. Health is no condition for that: a restart does not
    /// bring back an API server or a quorum.
    pub(crate) async fn report<F: Future<Output = Result<()>>>(self, check: impl Fn() -> F) {
        let mut reported = String::new();
        while let Err(error) = check().await {
            let status = format!("STATUS={}", crate::describe(&error).replace('\n', " "));
            if status != reported {
                self.send(&status);
                reported = status;
            }
            tokio::time::sleep(READY_INTERVAL).await;
        }
        self.send("READY=1\nSTATUS=");
        while let Some(interval) = self.watchdog.and_then(|timeout| timeout.checked_div(4)) {
            tokio::time::sleep(interval).await;
            self.send("WATCHDOG=1");
        }
    }

    fn send(&self, state: &str) {
        let sent = UnixDatagram::unbound()
            .and_then(|socket| socket.send_to_addr(state.as_bytes(), &self.address));
        if let Err(error) = sent {
            tracing::warn!(%error, state, "failed to notify systemd");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    #[tokio::test]
    async fn the_reason_is_reported_once_then_readiness_then_the_watchdog() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = tokio::net::UnixDatagram::bind(&path).unwrap();
        let manager = Manager {
            address: SocketAddr::from_pathname(path).unwrap(),
            watchdog: Some(READY_INTERVAL),
        };
        let checks = AtomicU8::new(0);
        tokio::spawn(manager.report(move || {
            std::future::ready(
                (checks.fetch_add(1, Ordering::Relaxed) == 2)
                    .then_some(())
                    .context("no\nREADY=1"),
            )
        }));
        for expected in [
            "STATUS=no READY=1",
            "READY=1\nSTATUS=",
            "WATCHDOG=1",
            "WATCHDOG=1",
        ] {
            let mut buffer = [0; 64];
            let len = socket.recv(&mut buffer).await.unwrap();
            assert_eq!(String::from_utf8_lossy(&buffer[..len]), expected);
        }
    }
}
