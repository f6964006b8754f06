//! Stops one container: `preStop`, SIGTERM, and SIGKILL at the end of the grace period.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Pod};
use skep_cri::v1;

use super::hook;
use super::network::Wait;
use super::plan::StopReason;
use crate::context::SharedContext;

/// The container has at least this long after `preStop`.
const GRACE_MIN_S: i64 = 2;
/// The time for a wait that has timed out to report it.
const SLACK: Duration = Duration::from_millis(500);

/// The container to stop, and its grace period.
#[derive(Debug, Clone)]
pub(crate) struct StopTarget {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) why: StopReason,
    pub(crate) grace_s: i64,
    pub(crate) ip: Option<IpAddr>,
}

/// Stops a container and waits until it has ended. `preStop` runs after `network`, because a hook
/// may close the listener. Both count against the grace period.
pub(crate) async fn stop(
    context: SharedContext,
    pod: Arc<Pod>,
    container: Option<Container>,
    target: StopTarget,
    network: Option<Wait>,
) -> Result<(), String> {
    let name = &target.name;
    let text = match &target.why {
        StopReason::PodEnds | StopReason::SandboxGone => format!("Stopping container {name}"),
        StopReason::SpecChanged => {
            format!("Container {name} definition changed, will be restarted")
        }
        StopReason::RestartAll => format!("Stopping container {name} to restart all containers"),
        StopReason::Resized => format!("Container {name} resize requires restart"),
        StopReason::Probe("Startup") => {
            format!("Container {name} failed startup probe, will be restarted")
        }
        StopReason::Probe(_) => {
            format!("Container {name} failed liveness probe, will be restarted")
        }
    };
    context.recorder.normal(&pod, Some(name), "Killing", text);
    let began = Instant::now();
    if let Some(network) = network {
        // The grace period may have been shortened since the wait began.
        let _late = tokio::time::timeout(
            skep_clock::fraction(skep_clock::seconds(target.grace_s), 1, 2).saturating_add(SLACK),
            network,
        )
        .await;
    }
    let pre_stop = container
        .as_ref()
        .and_then(|container| container.lifecycle.as_ref()?.pre_stop.clone());
    if let (Some(container), Some(hook)) = (&container, pre_stop.filter(|_| target.grace_s > 0)) {
        let bound = skep_clock::seconds(target.grace_s).saturating_sub(began.elapsed());
        let run = hook::run(&context, &pod, container, &target.id, target.ip, &hook);
        if let Ok(Err(error)) = tokio::time::timeout(bound, run).await {
            // The hook's output may hold secrets, and Events have more readers than the pod.
            tracing::info!(
                pod = %super::PodKey::of(&pod),
                container = name,
                error,
                "preStop hook failed"
            );
            context
                .recorder
                .warning(&pod, Some(name), "FailedPreStopHook", "PreStopHook failed");
        }
    }
    let spent_s = i64::try_from(began.elapsed().as_secs()).unwrap_or(i64::MAX);
    let timeout = if target.grace_s == 0 {
        0
    } else {
        (target.grace_s - spent_s).max(GRACE_MIN_S)
    };
    let request = v1::StopContainerRequest {
        container_id: target.id.clone(),
        timeout,
    };
    match context.cri.stop_container(request).await {
        Err(error) if !error.is_not_found() => Err(error.to_string()),
        _ => Ok(()),
    }
}
