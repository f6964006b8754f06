//! Creates and deletes the pods of a controller.

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::api::DeleteParams;
use serde::Serialize;
use skep_informer::{Index, Informers, Recorder, reference};
use skep_registry::pod_claims;

use crate::context::{normal, warning};
use crate::error::Error;
use crate::objects::{Objects, Writable, name, namespace, uid};
use crate::owner::{controller_of, owner_key};
use crate::pod::phase;

/// Pending pods of one workload. At the limit its controller records `FailedCreate`, and creates
/// more as pods start.
#[doc(alias = "limit")]
const PENDING_PODS_MAX: usize = 5_000;

/// The same limit by size: the number of pending pods times the size of the pod template.
#[doc(alias = "limit")]
const PENDING_BYTES_MAX: usize = 32 << 20;

/// The same limit by claims: the number of pending pods times the PersistentVolumeClaims and
/// ResourceClaims of each.
#[doc(alias = "limit")]
const PENDING_CLAIMS_MAX: usize = 10_000;

/// The size of the pods and claims that one reconcile plans. With a larger template, it plans one
/// pod.
const BURST_BYTES_MAX: usize = 4 << 20;

/// How many pods one reconcile may create from `template`: `count_max`, or fewer if it is large.
pub(crate) fn burst(template: &impl Serialize, count_max: usize) -> usize {
    (BURST_BYTES_MAX / json_len(template)).clamp(1, count_max)
}

/// How many pods like this one a workload may have pending.
fn pending_max(pod: &Pod) -> usize {
    let devices = pod
        .spec
        .iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten());
    let claims = pod_claims(pod).count() + devices.count();
    (PENDING_BYTES_MAX / json_len(pod))
        .min(PENDING_CLAIMS_MAX / claims.max(1))
        .clamp(1, PENDING_PODS_MAX)
}

fn json_len(object: &impl Serialize) -> usize {
    serde_json::to_vec(object).map_or(usize::MAX, |json| json.len())
}

/// Creates and deletes pods, and records events on their owner, like upstream's `PodControl`.
pub(crate) struct PodControl {
    pods: Objects<Pod>,
    /// Pending pods by the [`owner_key`] of their controller.
    pending: Index<Pod>,
    pub(crate) recorder: Recorder,
}

impl PodControl {
    pub(crate) fn new(informers: &Informers, recorder: Recorder) -> Self {
        let pods: Objects<Pod> = Objects::namespaced(informers);
        let pending = pods.informer().index("pending", |pod| {
            let owner = controller_of(&pod.metadata).filter(|_| phase(pod) == "Pending");
            owner
                .map(|owner| owner_key(namespace(pod), &owner.uid))
                .into_iter()
                .collect()
        });
        Self {
            pods,
            pending,
            recorder,
        }
    }

    /// Creates pods like [`Objects::create_all`], up to [`PENDING_PODS_MAX`]. Build them with
    /// [`crate::pod::from_template`].
    pub(crate) async fn create<O: Writable>(&self, owner: &O, pods: &[&Pod]) -> Result<(), Error> {
        let Some(limit) = pods.first().map(|pod| pending_max(pod)) else {
            return Ok(());
        };
        let room = limit.saturating_sub(self.pending.len(&owner_key(namespace(owner), uid(owner))));
        if room == 0 {
            let message = format!(
                "Not creating more pods until some have started: a workload may have {limit} pending pods of this size"
            );
            warning(&self.recorder, reference(owner), "FailedCreate", message);
            return Ok(());
        }
        let pods = &pods[..pods.len().min(room)];
        let created = |pod: &Pod| {
            normal(
                &self.recorder,
                reference(owner),
                "SuccessfulCreate",
                format!("Created pod: {}", name(pod)),
            );
        };
        let outcome = self.pods.create_all(pods, created).await;
        // A pod with a fixed name may exist that is not in the cache yet.
        if let Some(error) = outcome
            .as_ref()
            .err()
            .filter(|error| !error.is_already_exists())
        {
            let message = format!("Error creating: {}", error.answer());
            warning(&self.recorder, reference(owner), "FailedCreate", message);
        }
        outcome
    }

    /// Deletes pods concurrently. Pods that are already gone are ignored.
    pub(crate) async fn delete<O: Writable>(
        &self,
        owner: &O,
        pods: &[Arc<Pod>],
    ) -> Result<(), Error> {
        let results = join_all(
            pods.iter()
                .map(|pod| self.pods.delete(pod, DeleteParams::default())),
        )
        .await;
        let mut outcome = Ok(());
        for (pod, result) in pods.iter().zip(results) {
            match result {
                Ok(()) => {
                    let message = format!("Deleted pod: {}", name(pod.as_ref()));
                    normal(
                        &self.recorder,
                        reference(owner),
                        "SuccessfulDelete",
                        message,
                    );
                }
                Err(error) => {
                    let message = format!("Error deleting: {}", error.answer());
                    warning(&self.recorder, reference(owner), "FailedDelete", message);
                    outcome = Err(error);
                }
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_templates_give_fewer_pods() {
        let template = |bytes: usize| "x".repeat(bytes - 2);
        assert_eq!(burst(&template(1000), 500), 500);
        assert_eq!(burst(&template(BURST_BYTES_MAX / 2), 500), 2);
        assert_eq!(burst(&template(BURST_BYTES_MAX + 1), 500), 1);
        assert_eq!(pending_max(&Pod::default()), PENDING_PODS_MAX);
        let spec = serde_json::json!({
            "spec": {"resourceClaims": vec![serde_json::json!({"name": "a"}); 100]},
        });
        assert_eq!(
            skep_codec::from_value(spec)
                .map(|pod| pending_max(&pod))
                .ok(),
            Some(PENDING_CLAIMS_MAX / 100)
        );
    }
}
