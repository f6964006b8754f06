//! Delays node shutdown until pods have terminated, with a logind inhibitor lock (KEP-2000).
//! systemd's command-line tools hold the lock and listen, so no D-Bus library is needed.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

/// The script exits when its stdin closes, so the lock does not outlive a killed daemon.
const LISTEN: &str = "busctl monitor --json=short \
    --match=type=signal,sender=org.freedesktop.login1,member=PrepareForShutdown & read _; kill $!";
const DELAY_MAX: [&str; 5] = [
    "get-property",
    "org.freedesktop.login1",
    "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager",
    "InhibitDelayMaxUSec",
];

/// Holds the lock until it is dropped.
pub(crate) struct Inhibitor(Option<Child>);

impl Inhibitor {
    /// Takes no lock if no delay is needed, or on a host without systemd.
    pub(crate) async fn start(needed: Duration) -> Self {
        if needed.is_zero() || !skep_cri::has_systemd() {
            return Self(None);
        }
        let allowed = Command::new("busctl")
            .args(DELAY_MAX)
            .output()
            .await
            .ok()
            .and_then(|output| {
                String::from_utf8_lossy(&output.stdout)
                    .trim()
                    .strip_prefix("t ")?
                    .parse()
                    .ok()
                    .map(Duration::from_micros)
            });
        if allowed.is_none_or(|allowed| allowed < needed) {
            tracing::warn!(
                ?allowed,
                ?needed,
                "logind's inhibitor delay is too short for pods to terminate at shutdown: raise \
                 InhibitDelayMaxSec in logind.conf"
            );
        }
        let mut command = Command::new("systemd-inhibit");
        command.args([
            "--what=shutdown",
            "--mode=delay",
            "--who=skep",
            "--why=Pods need time to terminate",
        ]);
        let child = command
            .args(["sh", "-c", LISTEN])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        Self(
            child
                .inspect_err(|error| tracing::warn!(%error, "failed to start systemd-inhibit"))
                .ok(),
        )
    }

    /// Returns when the machine begins to shut down, or never.
    pub(crate) async fn announced(&mut self) {
        if let Some(output) = self.0.as_mut().and_then(|child| child.stdout.as_mut()) {
            let mut lines = BufReader::new(output).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.contains("PrepareForShutdown") && line.contains("[true]") {
                    return tracing::info!("node is shutting down");
                }
            }
            tracing::warn!("inhibitor lock lost; shutdown will not wait for pods");
        }
        std::future::pending::<()>().await;
    }
}
