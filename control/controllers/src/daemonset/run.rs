//! The controller. Its keys are DaemonSets.

use std::collections::HashMap;

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use skep_informer::reference;
use skep_reconcile::{Reconciler, Requeue};

use super::plan::{self, Observed, Plan};
use super::pods::{ended, target_node};
use crate::backoff::Backoff;
use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::hash::count_collision;
use crate::history;
use crate::objects::{ObjectKey, Objects, uid, with_keys_of};
use crate::owned::Owned;
use crate::pod;
use crate::pod_control::PodControl;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        daemon_sets: Objects::namespaced(&context.informers),
        pods: Owned::new(&context.informers),
        revisions: Owned::new(&context.informers),
        nodes: Objects::cluster(&context.informers),
        control: PodControl::new(&context.informers, context.recorder("daemonset-controller")),
        replaced: Backoff::new(SignedDuration::from_secs(1), SignedDuration::from_mins(15)),
    };
    let queue = context.queue::<Controller>("daemonset");
    let daemon_sets = &controller.daemon_sets;
    daemon_sets.enqueue_on_change(&queue, "DaemonSet");
    controller
        .pods
        .enqueue_controllers(daemon_sets, history::selector, &queue, "Pod");
    controller.revisions.enqueue_controllers(
        daemon_sets,
        history::selector,
        &queue,
        "ControllerRevision",
    );
    let daemon_sets = daemon_sets.clone();
    let keys = queue.clone();
    controller.nodes.informer().on_change(move |change| {
        let selected_by = |node: &Node| {
            (
                node.metadata.labels.clone(),
                node.spec.clone().unwrap_or_default().taints,
            )
        };
        if change.old.as_deref().map(selected_by) != change.new.as_deref().map(selected_by) {
            daemon_sets
                .keys()
                .into_iter()
                .for_each(|key| keys.add(key, "Node"));
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    daemon_sets: Objects<DaemonSet>,
    pods: Owned<Pod>,
    revisions: Owned<ControllerRevision>,
    nodes: Objects<Node>,
    control: PodControl,
    /// When failed pods were last replaced, by the UID and generation of the DaemonSet and the
    /// node.
    replaced: Backoff<(String, Option<i64>, String)>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(daemon_sets);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let found = self
            .daemon_sets
            .get(key)
            .filter(|set| set.metadata.deletion_timestamp.is_none());
        let Some(daemon_set) = found else {
            return Ok(None);
        };
        let selector = &daemon_set.spec.selector;
        let pods = self.pods.candidates(daemon_set.as_ref(), selector);
        let now = now();
        let failed = pods
            .iter()
            .filter(|pod| pod::phase(pod) == "Failed")
            .filter_map(|pod| target_node(pod));
        let waits = failed.map(|node| {
            (
                node.to_owned(),
                self.replaced.left(&attempt(&daemon_set, node), now),
            )
        });
        let backoff: HashMap<_, _> = waits.filter(|(_, left)| !left.is_zero()).collect();
        let revisions = self.revisions.candidates(daemon_set.as_ref(), selector);
        Ok(Some(Observed {
            daemon_set,
            pods,
            revisions,
            nodes: self.nodes.all(),
            backoff,
            now,
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let set = observed.daemon_set.as_ref();
        self.pods
            .adopt_and_release(set, &plan.adopt, &plan.release)
            .await?;
        self.revisions.apply(set, &plan.history).await?;
        for pod in &plan.delete {
            if let Some((kind, reason, message)) = ended(pod) {
                self.replaced.record(
                    attempt(set, target_node(pod).unwrap_or_default()),
                    observed.now,
                );
                self.control
                    .recorder
                    .event(kind, reference(set), reason, message);
            }
        }
        self.control.delete(set, &plan.delete).await?;
        self.control
            .create(set, &plan.create.iter().collect::<Vec<_>>())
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
        self.daemon_sets
            .update_status(&observed.daemon_set, |set| set.status = Some(status))
            .await?;
        Ok(plan
            .again_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

fn attempt(daemon_set: &DaemonSet, node: &str) -> (String, Option<i64>, String) {
    (
        uid(daemon_set).to_owned(),
        daemon_set.metadata.generation,
        node.to_owned(),
    )
}
