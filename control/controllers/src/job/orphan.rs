//! Removes the tracking finalizer from pods whose Job is finished or gone, so that they can be
//! deleted.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use skep_informer::Index;
use skep_reconcile::Reconciler;

use super::condition::finished;
use super::tally::is_managed_elsewhere;
use super::template::{is_tracked, tracking_patch};
use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, uid};
use crate::owner::controller_of;

/// The only key of the index.
const TRACKED: &str = "tracked";

pub(super) async fn run(context: Context) {
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let tracked =
        pods.informer().index("job-tracking", |pod| is_tracked(pod).then(|| TRACKED.to_owned()).into_iter().collect());
    let controller = Controller { jobs: Objects::namespaced(&context.informers), pods, tracked };
    let queue = context.queue::<Controller>("job-orphan");
    let jobs = controller.jobs.clone();
    controller.pods.enqueue_if(&queue, "Pod", move |pod| is_orphan(pod, job_of(&jobs, pod).as_deref()));
    context.run(controller, queue).await;
}

struct Controller {
    jobs: Objects<Job>,
    pods: Objects<Pod>,
    /// Pods with the finalizer.
    tracked: Index<Pod>,
}

/// The Job that controls the pod, if it exists.
fn job_of(jobs: &Objects<Job>, pod: &Pod) -> Option<Arc<Job>> {
    let owner = controller_of(&pod.metadata)?;
    jobs.get(&ObjectKey::new(namespace(pod), &owner.name)).filter(|job| uid(job.as_ref()) == owner.uid)
}

/// Whether the pod has the finalizer and no Job counts it.
fn is_orphan(pod: &Pod, job: Option<&Job>) -> bool {
    is_tracked(pod)
        && match (controller_of(&pod.metadata), job) {
            (None, _) => true,
            (Some(_), Some(job)) => finished(job).is_some() && !is_managed_elsewhere(job),
            // The garbage collector deletes the pods of a deleted Job. A pod that is not being
            // deleted may belong to a Job that is not in the cache yet.
            (Some(owner), None) => owner.kind == "Job" && pod.metadata.deletion_timestamp.is_some(),
        }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = (Arc<Pod>, Option<Arc<Job>>);
    /// Whether the pod loses its finalizer.
    type Plan = bool;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        self.tracked.get(TRACKED).iter().map(|pod| ObjectKey::of(pod.as_ref())).collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.pods.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(None) };
        let job = job_of(&self.jobs, &pod);
        Ok(Some((pod, job)))
    }

    fn plan((pod, job): &Self::Observed) -> bool {
        is_orphan(pod, job.as_deref())
    }

    async fn apply(&self, _: &ObjectKey, (pod, _): &Self::Observed, loses: &bool) -> Result<(), Error> {
        if *loses {
            self.pods.merge(pod, &tracking_patch(&pod.metadata, false)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_pods_that_nobody_counts_are_orphans() {
        let job = |status: serde_json::Value, manager: Option<&str>| -> Job {
            from_value(json!({"spec": {"managedBy": manager, "template": {}}, "status": status})).unwrap()
        };
        let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let (running, ended) = (job(json!({}), None), job(complete.clone(), None));
        let foreign = job(complete, Some("example.com/other"));
        let pod = |owner: Option<&str>, deleted: bool| -> Pod {
            let owner = owner
                .map(|kind| json!([{"apiVersion": "v1", "kind": kind, "name": "j", "uid": "u", "controller": true}]));
            let deleted = deleted.then_some("2026-01-01T00:00:00Z");
            let finalizers = ["batch.kubernetes.io/job-tracking"];
            let meta = json!({"ownerReferences": owner, "deletionTimestamp": deleted, "finalizers": finalizers});
            from_value(json!({"metadata": meta})).unwrap()
        };
        for (expected, pod, job) in [
            (true, pod(None, false), None),
            (false, pod(Some("Job"), true), Some(&running)),
            (true, pod(Some("Job"), false), Some(&ended)),
            (false, pod(Some("Job"), false), Some(&foreign)),
            (false, pod(Some("Job"), false), None),
            (true, pod(Some("Job"), true), None),
            (false, pod(Some("Other"), true), None),
            (false, Pod::default(), None),
        ] {
            assert_eq!(is_orphan(&pod, job), expected, "{pod:?}");
        }
    }
}
