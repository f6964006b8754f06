//! Graceful node shutdown (KEP-2000): the node says that it is not ready, takes no more pods, and
//! ends those that it has, so that controllers replace them at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;
use crate::pod::{Eviction, PodWorkers, terminal};

const POLL: Duration = Duration::from_millis(100);
/// The time for killing containers that have not ended, and for writing the status of their pods.
const REPORT: Duration = Duration::from_secs(3);

/// When the node shuts down, and how long its pods get for that.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    /// Cancelled when the shutdown begins. The agent ends after it.
    pub begin: CancellationToken,
    /// The time for the pods from each priority up to the next (KEP-2712). They end in this order,
    /// and pods with a lower priority end with the first.
    pub stages: BTreeMap<i32, Duration>,
}

/// Waits for the shutdown, ends the pods, and then the agent. Static pods are left to the caller:
/// no controller replaces them, and one that has failed would not start with the node again.
pub(crate) async fn run(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let Shutdown { begin, stages } = &context.options.shutdown;
    let shutdown = async {
        begin.cancelled().await;
        context.recorder.node(&context.options.node_name, "Shutdown", "Shutdown manager detected shutdown event");
        // An agent that has only just started does not know its pods yet.
        let _either = tokio::time::timeout(REPORT, pods.listed.cancelled()).await;
        let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        for (index, grace) in stages.values().enumerate() {
            let next = stages.keys().nth(index + 1);
            end(&pods, *grace, |pod| next.is_none_or(|next| priority(pod) < *next)).await;
        }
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
