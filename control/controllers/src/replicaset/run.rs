//! The controller for one kind: ReplicaSets or ReplicationControllers.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skep_reconcile::{Reconciler, Requeue};

use super::kind::Replicated;
use super::plan::{self, Plan, set_failure};
use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, uid, with_keys_of};
use crate::owned::Owned;
use crate::owner::controller_of;
use crate::pod;
use crate::pod_control::PodControl;

/// Runs the controller for a kind until it is stopped.
pub(crate) async fn run<K: Replicated>(context: Context) {
    let controller = Controller::<K> {
        sets: Objects::namespaced(&context.informers),
        pods: Owned::new(&context.informers),
        siblings: Owned::new(&context.informers),
        control: PodControl::new(&context.informers, context.recorder(K::COMPONENT)),
    };
    let queue = context.queue::<Controller<K>>(K::LOOP);
    controller.sets.enqueue_on_change(&queue, K::LOOP);
    controller
        .pods
        .enqueue_controllers(&controller.sets, K::selector, &queue, "Pod");
    context.run(controller, queue).await;
}

struct Controller<K> {
    sets: Objects<K>,
    pods: Owned<Pod>,
    /// The same sets, indexed by their controllers.
    siblings: Owned<K>,
    control: PodControl,
}

struct Observed<K> {
    set: Arc<K>,
    /// The set as a ReplicaSet, and its pods.
    read: plan::Observed,
}

impl<K: Replicated> Reconciler for Controller<K> {
    type Key = ObjectKey;
    type Observed = Observed<K>;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(sets);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed<K>>, Error> {
        let Some(set) = self.sets.get(key) else {
            return Ok(None);
        };
        let pods = self.pods.candidates(set.as_ref(), &K::selector(&set));
        let related_by_node = self.related_by_node(&set);
        let read = plan::Observed {
            replica_set: K::replica_set(&set),
            pods,
            related_by_node,
            now: now(),
        };
        Ok(Some(Observed { set, read }))
    }

    fn plan(observed: &Observed<K>) -> Plan {
        plan::plan(&observed.read)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed<K>, plan: &Plan) -> Result<(), Error> {
        let set = observed.set.as_ref();
        self.pods
            .adopt_and_release(set, &plan.adopt, &plan.release)
            .await?;
        let template = observed
            .read
            .replica_set
            .spec
            .template
            .clone()
            .unwrap_or_default();
        let pod = pod::from_template(set, &template);
        self.control.create(set, &vec![&pod; plan.create]).await?;
        self.control.delete(set, &plan.delete).await
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed<K>,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let failure = match applied {
            Err(error) if error.is_conflict() => return Ok(Requeue::No),
            Err(error) if plan.create > 0 => Some(("FailedCreate", error.answer())),
            Err(error) if !plan.delete.is_empty() => Some(("FailedDelete", error.answer())),
            _ => None,
        };
        let mut status = plan.status.clone();
        set_failure(&mut status, failure, observed.read.now);
        self.sets
            .update_status(&observed.set, |set| set.set_status(status))
            .await?;
        Ok(plan
            .available_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

impl<K: Replicated> Controller<K> {
    fn related_by_node(&self, set: &K) -> HashMap<String, usize> {
        let siblings: Vec<String> = match controller_of(set.meta()) {
            Some(owner) => self
                .siblings
                .of(namespace(set), &owner.uid)
                .iter()
                .map(|other| uid(other.as_ref()).to_owned())
                .collect(),
            None => vec![uid(set).to_owned()],
        };
        let mut by_node = HashMap::new();
        for pod in siblings
            .iter()
            .flat_map(|sibling| self.pods.of(namespace(set), sibling))
            .filter(|pod| pod::is_active(pod))
        {
            if let Some(node) = pod::node_name(&pod) {
                *by_node.entry(node.to_owned()).or_default() += 1;
            }
        }
        by_node
    }
}
