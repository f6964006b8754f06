//! The controller. Its keys are Deployments.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kube::api::DeleteParams;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Reconciler, Requeue, WorkQueue};

use super::annotations::REVISION;
use super::hash::same_template;
use super::plan::{self, Observed, Plan};
use super::replica_sets::Step;
use super::settings::wanted;
use super::status::set_create_error;
use crate::context::{Context, normal, now, wait, warning};
use crate::error::Error;
use crate::hash::count_collision;
use crate::objects::{ObjectKey, Objects, name, namespace, uid, with_keys_of};
use crate::owned::Owned;
use crate::owner::{controller_of, is_controlled_by};

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        deployments: Objects::namespaced(&context.informers),
        replica_sets: Owned::new(&context.informers),
        pods: Owned::new(&context.informers),
        recorder: context.recorder("deployment-controller"),
    };
    let queue = context.queue::<Controller>("deployment");
    watch(&controller, &queue);
    context.run(controller, queue).await;
}

struct Controller {
    deployments: Objects<Deployment>,
    replica_sets: Owned<ReplicaSet>,
    pods: Owned<Pod>,
    recorder: Recorder,
}

fn watch(controller: &Controller, queue: &WorkQueue<ObjectKey>) {
    controller
        .deployments
        .enqueue_on_change(queue, "Deployment");
    let replica_sets = &controller.replica_sets;
    replica_sets.enqueue_controllers(
        &controller.deployments,
        |deployment| Cow::Borrowed(&deployment.spec.selector),
        queue,
        "ReplicaSet",
    );
    // With `Recreate`, a Deployment waits until its last old pod has terminated. The status of a
    // ReplicaSet does not change then, so watch the pods.
    let keys = queue.clone();
    let replica_sets = replica_sets.objects.clone();
    controller.pods.objects.informer().on_change(move |change| {
        let (Some(pod), None) = (&change.old, &change.new) else {
            return;
        };
        let Some(owner) = controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet")
        else {
            return;
        };
        let set = replica_sets.get(&ObjectKey::new(namespace(pod.as_ref()), &owner.name));
        let deployment = set.as_ref().and_then(|set| controller_of(&set.metadata));
        if let Some(deployment) = deployment.filter(|owner| owner.kind == "Deployment") {
            keys.add(
                ObjectKey::new(namespace(pod.as_ref()), &deployment.name),
                "Pod",
            );
        }
    });
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(deployments);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(deployment) = self.deployments.get(key) else {
            return Ok(None);
        };
        let replica_sets = self
            .replica_sets
            .candidates(deployment.as_ref(), &deployment.spec.selector);
        let strategy = deployment.spec.strategy.as_ref();
        let recreates = strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate");
        let pods = if recreates {
            self.pods_of(&deployment, &replica_sets)
        } else {
            Vec::new()
        };
        Ok(Some(Observed {
            deployment,
            replica_sets,
            pods,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let deployment = observed.deployment.as_ref();
        self.replica_sets
            .adopt_and_release(deployment, &plan.adopt, &plan.release)
            .await?;
        for step in &plan.steps {
            self.apply_step(deployment, step).await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let mut status = plan.status.clone();
        count_collision(&mut status.collision_count, applied);
        match applied {
            Ok(()) | Err(Error::NameTaken { .. }) => {}
            Err(error) if error.is_conflict() || error.is_namespace_terminating() => {
                return Ok(Requeue::No);
            }
            Err(error) => {
                let creating = plan
                    .steps
                    .iter()
                    .any(|step| matches!(step, Step::Create(_)));
                if creating && observed.deployment.spec.progress_deadline_seconds.is_some() {
                    set_create_error(&mut status, error.answer(), observed.now);
                }
            }
        }
        let current = self
            .deployments
            .get(key)
            .filter(|now| uid(now.as_ref()) == uid(observed.deployment.as_ref()));
        if let Some(current) = current {
            let report = |deployment: &mut Deployment| {
                deployment.status = Some(status);
                // Any other way of writing the annotation would increment the generation.
                if let Some(revision) = plan.revision.filter(|_| applied.is_ok()) {
                    let annotations = deployment.metadata.annotations.get_or_insert_default();
                    annotations.insert(REVISION.to_owned(), revision.to_string());
                }
            };
            self.deployments.update_status(&current, report).await?;
        }
        Ok(plan
            .deadline_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

impl Controller {
    fn pods_of(&self, deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> Vec<Arc<Pod>> {
        let own = sets
            .iter()
            .filter(|set| is_controlled_by(&set.metadata, uid(deployment)));
        own.flat_map(|set| self.pods.of(namespace(deployment), uid(set.as_ref())))
            .collect()
    }

    async fn apply_step(&self, deployment: &Deployment, step: &Step) -> Result<(), Error> {
        match step {
            Step::Create(set) => {
                match self
                    .replica_sets
                    .create_hashed(set, |known| is_same(deployment, known, set))
                    .await
                {
                    Ok(created) => self.record_scaled(deployment, &created, 0),
                    Err(error)
                        if error.is_already_exists()
                            || matches!(error, Error::NameTaken { .. }) =>
                    {
                        return Err(error);
                    }
                    Err(error) => {
                        let message = format!(
                            "Failed to create new replica set {:?}: {}",
                            name(set.as_ref()),
                            error.answer()
                        );
                        warning(
                            &self.recorder,
                            reference(deployment),
                            "ReplicaSetCreateError",
                            message,
                        );
                        return Err(error);
                    }
                }
            }
            Step::Update { new, from } => {
                let updated = self.replica_sets.objects.replace(new).await?;
                self.record_scaled(deployment, &updated, *from);
            }
            Step::Delete(set) => {
                self.replica_sets
                    .objects
                    .delete(set, DeleteParams::background())
                    .await?;
            }
        }
        Ok(())
    }

    fn record_scaled(&self, deployment: &Deployment, set: &ReplicaSet, from: i32) {
        let to = wanted(set);
        if to != from {
            let direction = if to > from { "up" } else { "down" };
            let message = format!(
                "Scaled {direction} replica set {} from {from} to {to}",
                name(set)
            );
            normal(
                &self.recorder,
                reference(deployment),
                "ScalingReplicaSet",
                message,
            );
        }
    }
}

fn is_same(deployment: &Deployment, known: &ReplicaSet, wanted: &ReplicaSet) -> bool {
    let template = |set: &ReplicaSet| set.spec.template.clone().unwrap_or_default();
    is_controlled_by(&known.metadata, uid(deployment))
        && same_template(&template(known), &template(wanted))
}
