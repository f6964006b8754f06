//! Graceful node shutdown (KEP-2000): the node says that it is not ready, takes no more pods, and
//! ends those that it has, so that controllers replace them at once.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;
use crate::pod::{Eviction, PodWorkers, terminal};

/// The lowest priority of the classes `system-cluster-critical` and `system-node-critical`.
const CRITICAL: i32 = 2_000_000_000;
const POLL: Duration = Duration::from_millis(100);
/// The time for killing containers that have not ended, and for writing the status of their pods.
const REPORT: Duration = Duration::from_secs(3);

/// When the node shuts down, and how long its pods get for that.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    /// Cancelled when the shutdown begins. The agent ends after it.
    pub begin: CancellationToken,
    /// The time for all pods.
    pub grace: Duration,
    /// The last part of `grace`, which is for critical pods.
    pub critical_grace: Duration,
}

/// Waits for the shutdown, ends the pods, and then the agent. Static pods are left to the caller:
/// no controller replaces them, and one that has failed would not start with the node again.
pub(crate) async fn run(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let Shutdown { begin, grace, critical_grace } = &context.options.shutdown;
    let shutdown = async {
        begin.cancelled().await;
        context.recorder.node(&context.options.node_name, "Shutdown", "Shutdown manager detected shutdown event");
        let critical_grace = *critical_grace.min(grace);
        let is_critical = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority) >= Some(CRITICAL);
        end(&pods, *grace - critical_grace, |pod| !is_critical(pod)).await;
        end(&pods, critical_grace, is_critical).await;
    };
    stop.run_until_cancelled(shutdown).await;
    stop.cancel();
}

/// Returns when the API shows that the selected pods have ended, or when their time is over.
async fn end(pods: &PodWorkers, grace: Duration, is_selected: impl Fn(&Pod) -> bool) {
    let left =
        || -> Vec<Arc<Pod>> { pods.api_pods().into_iter().filter(|pod| is_selected(pod) && !terminal(pod)).collect() };
    for pod in left() {
        let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
        pods.evict(&pod, Eviction { reason: "Terminated", message, grace_s: grace.as_secs().cast_signed() });
    }
    let ended = async {
        while !left().is_empty() {
            tokio::time::sleep(POLL).await;
        }
    };
    if tokio::time::timeout(grace.saturating_add(REPORT), ended).await.is_err() {
        tracing::warn!(pods = left().len(), "pods have not ended in the time for the shutdown");
    }
}
