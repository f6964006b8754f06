//! The controller. Its keys are StatefulSets.

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::json;
use skep_informer::reference;
use skep_reconcile::{Reconciler, Requeue};

use super::claims;
use super::plan::{self, Observed, Plan};
use crate::context::{Context, normal, now, wait, warning};
use crate::error::Error;
use crate::hash::count_collision;
use crate::history;
use crate::objects::{ObjectKey, Objects, name, namespace, with_keys_of};
use crate::owned::Owned;
use crate::owner::owners_patch;
use crate::pod_control::PodControl;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        sets: Objects::namespaced(&context.informers),
        pods: Owned::new(&context.informers),
        revisions: Owned::new(&context.informers),
        claims: Objects::namespaced(&context.informers),
        control: PodControl::new(
            &context.informers,
            context.recorder("statefulset-controller"),
        ),
    };
    let queue = context.queue::<Controller>("statefulset");
    let sets = &controller.sets;
    sets.enqueue_on_change(&queue, "StatefulSet");
    controller
        .pods
        .enqueue_controllers(sets, history::selector, &queue, "Pod");
    controller
        .revisions
        .enqueue_controllers(sets, history::selector, &queue, "ControllerRevision");
    // A pod of another owner may have had the name of one of the set's.
    let named = sets.clone();
    let keys = queue.clone();
    controller.pods.objects.informer().on_change(move |change| {
        let (Some(pod), None) = (&change.old, &change.new) else {
            return;
        };
        let Some((set, _)) = name(pod.as_ref()).rsplit_once('-') else {
            return;
        };
        let key = ObjectKey::new(namespace(pod.as_ref()), set);
        if named.get(&key).is_some() {
            keys.add(key, "Pod");
        }
    });
    // A pod may wait until an old claim is gone, or need a new one.
    let enqueue = sets.enqueuer_of_selecting(&queue, "PersistentVolumeClaim", |_, _| true);
    controller.claims.informer().on_change(move |change| {
        if let (Some(gone), None) = (&change.old, &change.new) {
            enqueue(&gone.metadata);
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    sets: Objects<StatefulSet>,
    pods: Owned<Pod>,
    revisions: Owned<ControllerRevision>,
    claims: Objects<PersistentVolumeClaim>,
    control: PodControl,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(sets);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(set) = self.sets.get(key) else {
            return Ok(None);
        };
        let pods = self.pods.candidates(set.as_ref(), &set.spec.selector);
        let names = claims::all_names(&set, &pods, plan::burst(&set)).into_iter();
        let claim = |name: String| {
            Some((
                name.clone(),
                self.claims.get(&ObjectKey::new(&key.namespace, &name))?,
            ))
        };
        let claims = names.filter_map(claim).collect();
        let revisions = self.revisions.candidates(set.as_ref(), &set.spec.selector);
        Ok(Some(Observed {
            set,
            pods,
            revisions,
            claims,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let set = observed.set.as_ref();
        self.pods
            .adopt_and_release(set, &plan.adopt, &plan.release)
            .await?;
        self.revisions.apply(set, &plan.history).await?;
        let changes = &plan.changes;
        // Creations come last, so that a quota that refuses them cannot block a scale-down.
        for (claim, owners) in &changes.own_claims {
            self.claims
                .merge(claim, &owners_patch(&claim.metadata, owners))
                .await?;
        }
        for (pod, labels) in &changes.label {
            self.pods
                .objects
                .merge(
                    pod,
                    &json!({"metadata": {"uid": pod.metadata.uid, "labels": labels}}),
                )
                .await?;
        }
        self.control.delete(set, &changes.delete).await?;
        let created = |claim: &PersistentVolumeClaim| {
            let message = format!(
                "Create Claim {} in StatefulSet {} success",
                name(claim),
                name(set)
            );
            normal(
                &self.control.recorder,
                reference(set),
                "SuccessfulCreate",
                message,
            );
        };
        let outcome = self
            .claims
            .create_all(&changes.create_claims.iter().collect::<Vec<_>>(), created)
            .await;
        if let Err(error) = &outcome {
            let message = format!(
                "Create Claim in StatefulSet {} failed error: {}",
                name(set),
                error.answer()
            );
            warning(
                &self.control.recorder,
                reference(set),
                "FailedCreate",
                message,
            );
        }
        outcome?;
        self.control
            .create(set, &changes.create.iter().collect::<Vec<_>>())
            .await
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let mut status = plan.status.clone();
        count_collision(&mut status.collision_count, applied);
        self.sets
            .update_status(&observed.set, |set| set.status = Some(status))
            .await?;
        Ok(plan
            .available_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}
