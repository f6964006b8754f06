//! Graceful node shutdown (KEP-2000): the node reports that it is not ready, rejects new pods, and
//! terminates its pods, so that controllers replace them at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;
use crate::pod::{Eviction, PodWorkers, terminal};

const POLL: Duration = Duration::from_millis(100);
/// Extra time to kill the remaining containers and to report the status of their pods.
const REPORT: Duration = Duration::from_secs(3);

/// The shutdown trigger and the pods' grace periods.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    /// Cancelled when the shutdown begins. The kubelet exits after it.
    pub begin: CancellationToken,
    /// Grace periods by minimum pod priority (KEP-2712). Pods terminate in this order; those below
    /// the lowest priority belong to the first stage.
    pub stages: BTreeMap<i32, Duration>,
}

/// Waits for the shutdown, terminates the pods, and stops the kubelet. Static pods are left to the
/// caller: no controller replaces them, and a failed one would not restart with the node.
pub(crate) async fn run(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let Shutdown { begin, stages } = &context.options.shutdown;
    let shutdown = async {
        begin.cancelled().await;
        context.recorder.node(
            &context.options.node_name,
            "Shutdown",
            "Shutdown manager detected shutdown event",
        );
        // A kubelet that has only just started does not know its pods yet.
        let _either = tokio::time::timeout(REPORT, pods.listed.cancelled()).await;
        let priority = |pod: &Pod| {
            pod.spec
                .as_ref()
                .and_then(|spec| spec.priority)
                .unwrap_or(0)
        };
        for (index, grace) in stages.values().enumerate() {
            let next = stages.keys().nth(index + 1);
            end(&pods, *grace, |pod| {
                next.is_none_or(|next| priority(pod) < *next)
            })
            .await;
        }
    };
    stop.run_until_cancelled(shutdown).await;
    stop.cancel();
}

/// Returns when the API shows the selected pods as terminated, or their grace period expires.
async fn end(pods: &PodWorkers, grace: Duration, is_selected: impl Fn(&Pod) -> bool) {
    let left = || -> Vec<Arc<Pod>> {
        pods.api_pods()
            .into_iter()
            .filter(|pod| is_selected(pod) && !terminal(pod))
            .collect()
    };
    for pod in left() {
        let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
        pods.evict(
            &pod,
            Eviction {
                reason: "Terminated",
                message,
                grace_s: grace.as_secs().cast_signed(),
            },
        );
    }
    let ended = async {
        while !left().is_empty() {
            tokio::time::sleep(POLL).await;
        }
    };
    if tokio::time::timeout(grace.saturating_add(REPORT), ended)
        .await
        .is_err()
    {
        tracing::warn!(
            pods = left().len(),
            "pods did not terminate within the shutdown grace period"
        );
    }
}
