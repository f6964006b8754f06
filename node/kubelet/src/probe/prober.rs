use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use skep_clock::InstantExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use super::run::{self, Outcome};
use super::{Kind, Verdicts};
use crate::context::SharedContext;

const PERIOD_S: u64 = 10;
const FAILURE_THRESHOLD: i32 = 3;
const ATTEMPTS: usize = 3;

/// One probe of one running container.
pub(super) struct Prober {
    pub(super) context: SharedContext,
    pub(super) pod: Arc<Pod>,
    pub(super) container: Container,
    pub(super) container_id: String,
    pub(super) started: Timestamp,
    pub(super) ip: Option<IpAddr>,
    pub(super) kind: Kind,
    pub(super) probe: Probe,
    pub(super) verdicts: Verdicts,
    pub(super) wake: Arc<Notify>,
}

/// Counts equal results in a row, up to the threshold.
#[derive(Debug, Default)]
struct Streak {
    last: Option<bool>,
    len: i32,
}

impl Streak {
    /// Adds a result. Returns it once it has reached its threshold.
    fn note(&mut self, ok: bool, probe: &Probe) -> Option<bool> {
        self.len = if self.last == Some(ok) {
            self.len.saturating_add(1)
        } else {
            1
        };
        self.last = Some(ok);
        let threshold = if ok {
            probe.success_threshold.unwrap_or(1)
        } else {
            failure_threshold(probe)
        };
        (self.len >= threshold.max(1)).then_some(ok)
    }
}

fn failure_threshold(probe: &Probe) -> i32 {
    probe
        .failure_threshold
        .filter(|threshold| *threshold > 0)
        .unwrap_or(FAILURE_THRESHOLD)
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(
        value
            .and_then(|value| u64::try_from(value).ok())
            .filter(|value| *value > 0)
            .unwrap_or(default),
    )
}

impl Prober {
    /// Probes until aborted, or until the result is final.
    pub(super) async fn run(self) {
        let age = Duration::try_from(Timestamp::now().duration_since(self.started))
            .unwrap_or(Duration::ZERO);
        let delay = seconds(self.probe.initial_delay_seconds, 0).saturating_sub(age);
        let mut tick = tokio::time::interval_at(
            Instant::now().plus(delay),
            seconds(self.probe.period_seconds, PERIOD_S),
        );
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let timeout = seconds(self.probe.timeout_seconds, 1);
        let mut streak = Streak::default();
        loop {
            tick.tick().await;
            let began = Instant::now();
            let result = self.probe(timeout).await;
            let counts = &self.context.probe_counts;
            counts.add(
                &self.pod,
                &self.container.name,
                self.kind,
                result,
                began.elapsed(),
            );
            let Some(is_success) = result else {
                continue;
            };
            let Some(verdict) = streak.note(is_success, &self.probe) else {
                continue;
            };
            let before = self
                .verdicts
                .lock()
                .insert((self.container_id.clone(), self.kind), verdict);
            if before != Some(verdict) {
                self.wake.notify_one();
            }
            // The result is final: the container will be killed, or it has started.
            if (self.kind != Kind::Readiness && !verdict) || (self.kind == Kind::Startup && verdict)
            {
                return;
            }
        }
    }

    /// Whether the probe succeeds. `None` if it could not be run.
    async fn probe(&self, timeout: Duration) -> Option<bool> {
        let once = || {
            let probe = run::run(
                &self.context,
                &self.container,
                &self.container_id,
                self.ip,
                &self.probe,
                timeout,
            );
            async {
                skep_supervisor::catch_future(probe)
                    .await
                    .unwrap_or_else(|panic| Err(panic.to_string()))
            }
        };
        let (is_success, reason, text) = match with_retries(once).await {
            Ok(Outcome::Success) => return Some(true),
            Ok(Outcome::Warning(warning)) => {
                (Some(true), "ProbeWarning", format!("warning: {warning}"))
            }
            Ok(Outcome::Failure(output)) => (Some(false), "Unhealthy", format!("failed: {output}")),
            Err(error) => (
                None,
                "Unhealthy",
                format!("errored and resulted in unknown state: {error}"),
            ),
        };
        let text = format!("{} probe {text}", self.kind.name());
        self.context
            .recorder
            .warning(&self.pod, Some(&self.container.name), reason, text);
        is_success
    }
}

/// Repeats a probe that could not be run. A failure is not repeated.
async fn with_retries<F: Future<Output = Result<Outcome, String>>>(
    once: impl Fn() -> F,
) -> Result<Outcome, String> {
    for _ in 1..ATTEMPTS {
        if let Ok(outcome) = once().await {
            return Ok(outcome);
        }
    }
    once().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn only_errors_are_retried() {
        for (errors, expected) in [(0, (1, true)), (2, (3, true)), (3, (3, false))] {
            let calls = Cell::new(0);
            let once = || {
                let is_error = calls.replace(calls.get() + 1) < errors;
                std::future::ready(if is_error {
                    Err(String::new())
                } else {
                    Ok(Outcome::Failure(String::new()))
                })
            };
            let has_outcome = with_retries(once).await.is_ok();
            assert_eq!((calls.get(), has_outcome), expected);
        }
    }

    #[test]
    fn verdicts_need_their_thresholds_in_a_row() {
        let probe = Probe {
            failure_threshold: Some(2),
            success_threshold: Some(2),
            ..Probe::default()
        };
        let mut streak = Streak::default();
        let results = [false, true, false, false, true, true, false];
        let verdicts: Vec<_> = results
            .into_iter()
            .map(|ok| streak.note(ok, &probe))
            .collect();
        assert_eq!(
            verdicts,
            [None, None, None, Some(false), None, Some(true), None]
        );
    }
}
