//! Removes the tracking finalizer from pods whose Job is finished or gone, or whose namespace is
//! being deleted, so that they can be deleted.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Pod};
use serde_json::Value;
use skep_informer::Index;
use skep_reconcile::{Reconciler, WorkQueue};

use super::condition::finished;
use super::tally::is_managed_elsewhere;
use super::template::{is_tracked, tracking_patch};
use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, uid};
use crate::owned::Owned;
use crate::owner::controller_of;

pub(super) async fn run(context: Context) {
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let tracked = pods.informer().index("job-tracking", |pod| {
        Vec::from_iter(is_tracked(pod).then(|| namespace(pod).to_owned()))
    });
    let jobs = Objects::namespaced(&context.informers);
    let namespaces = Objects::cluster(&context.informers);
    let controller = Controller {
        jobs,
        namespaces,
        pods,
        tracked,
    };
    let queue = context.queue::<Controller>("job-orphan");
    controller.watch(Owned::new(&context.informers), &queue);
    context.run(controller, queue).await;
}

#[derive(Clone)]
struct Controller {
    jobs: Objects<Job>,
    namespaces: Objects<Namespace>,
    pods: Objects<Pod>,
    /// Pods with the finalizer, by namespace.
    tracked: Index<Pod>,
}

impl Controller {
    fn watch(&self, owned: Owned<Pod>, queue: &WorkQueue<ObjectKey>) {
        let controller = self.clone();
        self.pods.enqueue_if(queue, "Pod", move |pod| {
            is_tracked(pod) && controller.is_orphan(pod)
        });
        let keys = queue.clone();
        self.jobs.informer().on_change(move |change| {
            let Some(job) = change
                .latest()
                .filter(|job| change.new.is_none() || finished(job).is_some())
            else {
                return;
            };
            for pod in owned
                .of(namespace(job.as_ref()), uid(job.as_ref()))
                .iter()
                .filter(|pod| is_tracked(pod))
            {
                keys.add(ObjectKey::of(pod.as_ref()), "Job");
            }
        });
        let keys = queue.clone();
        let tracked = self.tracked.clone();
        self.namespaces.informer().on_change(move |change| {
            let ending = change
                .new
                .iter()
                .filter(|namespace| namespace.metadata.deletion_timestamp.is_some());
            for pod in ending.flat_map(|namespace| tracked.get(name(namespace.as_ref()))) {
                keys.add(ObjectKey::of(pod.as_ref()), "Namespace");
            }
        });
    }

    fn is_orphan(&self, pod: &Pod) -> bool {
        let job = controller_of(&pod.metadata).and_then(|owner| {
            self.jobs
                .get(&ObjectKey::new(namespace(pod), &owner.name))
                .filter(|job| uid(job.as_ref()) == owner.uid)
        });
        // A Job keeps the last failed pod of an index until it has created the next one. That
        // cannot happen in a terminating namespace, which deletes the Job only after its pods.
        let namespace = self.namespaces.get(&ObjectKey::new("", namespace(pod)));
        let is_ending =
            namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some());
        is_orphan(pod, job.as_deref().filter(|_| !is_ending))
    }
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
    /// An orphan.
    type Observed = Arc<Pod>;
    /// The merge patch that removes its finalizer.
    type Plan = Value;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        let pods = self
            .tracked
            .keys()
            .into_iter()
            .flat_map(|namespace| self.tracked.get(&namespace));
        pods.map(|pod| ObjectKey::of(pod.as_ref())).collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.pods.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        Ok(self.pods.get(key).filter(|pod| self.is_orphan(pod)))
    }

    fn plan(pod: &Arc<Pod>) -> Value {
        tracking_patch(&pod.metadata, false)
    }

    async fn apply(&self, _: &ObjectKey, pod: &Arc<Pod>, patch: &Value) -> Result<(), Error> {
        self.pods.merge(pod, patch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn only_pods_that_nobody_counts_are_orphans() {
        let job = |status: Value, manager: Option<&str>| -> Job {
            from_value(json!({"spec": {"managedBy": manager, "template": {}}, "status": status}))
                .unwrap()
        };
        let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let running = job(json!({}), None);
        let ended = job(complete.clone(), None);
        let foreign = job(complete, Some("example.com/other"));
        let pod = |owner: Option<&str>, deleted: bool| -> Pod {
            let owner = owner.map(|kind| {
                json!([{
                    "apiVersion": "v1",
                    "kind": kind,
                    "name": "j",
                    "uid": "u",
                    "controller": true,
                }])
            });
            let deleted = deleted.then_some("2026-01-01T00:00:00Z");
            let finalizers = ["batch.kubernetes.io/job-tracking"];
            let meta = json!({
                "ownerReferences": owner,
                "deletionTimestamp": deleted,
                "finalizers": finalizers,
            });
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
