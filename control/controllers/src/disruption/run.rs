//! The controller. Its keys are PodDisruptionBudgets.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use skep_informer::{Recorder, reference};
use skep_kubernetes::selector::matches;
use skep_reconcile::{Reconciler, Requeue, WorkQueue};

use super::plan::{self, Observed, Plan};
use crate::context::{Context, normal, now, wait, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name, namespace, with_keys_of};
use crate::owner::controller_of;
use crate::scale::{Resources, ScaleError};
use crate::selection::{PodsByLabel, label_sets};

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        budgets: Objects::namespaced(&context.informers),
        pods_by_label: PodsByLabel::new(&context.informers),
        deployments: Objects::namespaced(&context.informers),
        replica_sets: Objects::namespaced(&context.informers),
        replication_controllers: Objects::namespaced(&context.informers),
        stateful_sets: Objects::namespaced(&context.informers),
        resources: Resources::new(context.client.clone()),
        recorder: context.recorder("disruption-controller"),
    };
    let queue = context.queue::<Controller>("disruption");
    controller
        .budgets
        .enqueue_on_change(&queue, "PodDisruptionBudget");
    let enqueue = controller
        .budgets
        .enqueuer_of_selecting(&queue, "Pod", covers);
    controller
        .pods_by_label
        .pods
        .informer()
        .on_change(move |change| label_sets(change).into_iter().for_each(&enqueue));
    controller.watch_workloads(&controller.deployments, &queue);
    controller.watch_workloads(&controller.replica_sets, &queue);
    controller.watch_workloads(&controller.replication_controllers, &queue);
    controller.watch_workloads(&controller.stateful_sets, &queue);
    context.run(controller, queue).await;
}

fn covers(budget: &PodDisruptionBudget, pod: &ObjectMeta) -> bool {
    budget
        .spec
        .iter()
        .flat_map(|spec| &spec.selector)
        .any(|selector| matches(selector, pod.labels.as_ref()))
}

struct Controller {
    budgets: Objects<PodDisruptionBudget>,
    pods_by_label: PodsByLabel,
    deployments: Objects<Deployment>,
    replica_sets: Objects<ReplicaSet>,
    replication_controllers: Objects<ReplicationController>,
    stateful_sets: Objects<StatefulSet>,
    resources: Resources,
    recorder: Recorder,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(budgets);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(budget) = self.budgets.get(key) else {
            return Ok(None);
        };
        let labels = budget
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref()?.match_labels.clone());
        let mut pods = self
            .pods_by_label
            .matching(&key.namespace, &labels.unwrap_or_default());
        pods.retain(|pod| covers(&budget, &pod.metadata));
        let wanted = self.wanted(&pods).await;
        Ok(Some(Observed {
            budget,
            pods,
            wanted,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, _: &Observed, _: &Plan) -> Result<(), Error> {
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let budget = || reference(observed.budget.as_ref());
        if plan.has_unmanaged {
            let message = "Pods without a controller do not count. For them, spec.minAvailable must be a number";
            warning(
                &self.recorder,
                budget(),
                "UnmanagedPods",
                message.to_owned(),
            );
        } else if observed.pods.is_empty() {
            normal(
                &self.recorder,
                budget(),
                "NoPods",
                "No matching pods found".to_owned(),
            );
        }
        self.budgets
            .update_status(&observed.budget, |budget| {
                budget.status = Some(plan.status.clone());
            })
            .await?;
        // Custom resources are not watched.
        if observed.wanted.is_err() && plan::needs_controllers(&observed.budget) {
            return Ok(Requeue::RateLimited("the controller of a pod is unknown"));
        }
        Ok(plan
            .forget_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

impl Controller {
    /// Enqueues the budgets of a namespace when a workload is created, deleted or scaled. No pod
    /// changes if, for example, a quota refuses the new ones.
    fn watch_workloads<K: Writable>(&self, workloads: &Objects<K>, queue: &WorkQueue<ObjectKey>) {
        let enqueue = self
            .budgets
            .enqueuer_of_selecting(queue, "workload", |it, _| plan::needs_controllers(it));
        workloads.informer().on_change(move |change| {
            let [old, new] = [&change.old, &change.new]
                .map(|workload| workload.as_ref().map(|it| it.meta().generation));
            let Some(workload) = change.latest().filter(|_| old != new) else {
                return;
            };
            enqueue(workload.meta());
        });
    }

    /// The sum of the replicas of the pods' controllers. Pods without a controller do not count.
    async fn wanted(&self, pods: &[Arc<Pod>]) -> Result<i32, String> {
        let mut sizes = HashMap::new();
        for pod in pods {
            let Some(owner) = controller_of(&pod.metadata) else {
                continue;
            };
            if !sizes.contains_key(&owner.uid) {
                let size = match self.size(namespace(pod.as_ref()), owner) {
                    Some(size) => Some(size),
                    None => self
                        .scale(namespace(pod.as_ref()), owner)
                        .await
                        .map_err(|error| error.to_string())?,
                };
                let unknown = || format!("found no controllers for pod {:?}", name(pod.as_ref()));
                sizes.insert(owner.uid.clone(), size.ok_or_else(unknown)?);
            }
        }
        // Several ReplicaSets of one Deployment count once, with the replicas of the Deployment.
        let by_top: HashMap<String, i32> = sizes.into_values().collect();
        Ok(by_top.into_values().fold(0, i32::saturating_add))
    }

    /// The UID and the replicas of a custom resource with a `scale` subresource. `None` if it is
    /// gone or has no such subresource.
    async fn scale(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<(String, i32)>, ScaleError> {
        let resource = self.resources.find(&owner.api_version, &owner.kind).await?;
        match self
            .resources
            .scale(&resource, namespace, &owner.name)
            .await
        {
            Err(error) if error.is_not_found() => Ok(None),
            scale => Ok(scale?
                .spec
                .map(|spec| (owner.uid.clone(), spec.replicas.unwrap_or(0)))),
        }
    }

    /// The UID and the replicas of the top-level controller.
    fn size(&self, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
        let key = ObjectKey::new(namespace, &owner.name);
        let replicas = match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = self.replica_sets.get(&key)?;
                if let Some(above) =
                    controller_of(&set.metadata).filter(|above| above.kind == "Deployment")
                {
                    return self.size(namespace, above);
                }
                set.spec.replicas
            }
            "Deployment" => self.deployments.get(&key)?.spec.replicas,
            "ReplicationController" => {
                self.replication_controllers
                    .get(&key)?
                    .spec
                    .as_ref()?
                    .replicas
            }
            "StatefulSet" => self.stateful_sets.get(&key)?.spec.replicas,
            _ => return None,
        };
        Some((owner.uid.clone(), replicas.unwrap_or(1)))
    }
}
