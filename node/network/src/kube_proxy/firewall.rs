//! Leaves a node to kube-proxy while its host has rules that Skep's packets would skip (ADR 394).

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_bpf::Datapath;
use skep_observe::preflight;

use super::objections::Objections;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The pause after a check, as a multiple of its duration. A large ruleset is read less often.
const PAUSE_FACTOR: u32 = 50;
/// How long the rules must be gone. A firewall that reloads has none for a moment.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Raises and withdraws the objection. Never returns.
pub(crate) async fn watch_firewall(datapath: Arc<Datapath>, objections: Objections) {
    let mut found_at: Option<Instant> = None;
    loop {
        let began = Instant::now();
        let datapath = Arc::clone(&datapath);
        let check = move || preflight::skipped_firewall(&datapath);
        let checked = async { anyhow::Ok(tokio::task::spawn_blocking(check).await??) };
        match checked.await {
            Ok(Some(message)) => {
                found_at = Some(began);
                objections.set("firewall", Some(message));
            }
            Ok(None) if found_at.is_some_and(|at| at.elapsed() < SETTLE_TIME) => {}
            Ok(None) => objections.set("firewall", None),
            // A table of iptables-legacy cannot be read while it is being replaced.
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to check the host's firewall; retrying"
            ),
        }

        let pause = began.elapsed().saturating_mul(PAUSE_FACTOR);
        tokio::time::sleep(pause.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}
