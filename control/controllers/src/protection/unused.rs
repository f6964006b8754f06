//! The condition `Unused` of bound claims, whose time says since when no pod has needed them
//! (KEP-5541). Upstream: `pkg/controller/volume/pvcprotection`.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_informer::Index;
use skep_reconcile::Reconciler;
use skep_registry::pod_claims;

use crate::context::{Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, with_keys_of};
use crate::pod;

const UNUSED: &str = "Unused";

pub(super) async fn run(context: &Context) {
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let controller = Controller {
        claims: Objects::namespaced(&context.informers),
        pods: pod::by_claim(&pods),
    };
    let queue = context.queue::<Controller>("pvcunused");
    controller
        .claims
        .enqueue_on_change(&queue, "PersistentVolumeClaim");
    let keys = queue.clone();
    pods.informer().on_change(move |change| {
        let [old, new] = [&change.old, &change.new]
            .map(|pod| pod.as_deref().is_some_and(|pod| !pod::is_terminal(pod)));
        let Some(pod) = change.latest().filter(|_| old != new) else {
            return;
        };
        pod_claims(pod).for_each(|claim| {
            keys.add(ObjectKey::new(namespace(pod.as_ref()), &claim.name), "Pod");
        });
    });
    context.run(controller, queue).await;
}

struct Controller {
    claims: Objects<PersistentVolumeClaim>,
    /// Pods by the claims that they use.
    pods: Index<Pod>,
}

struct Observed {
    claim: Arc<PersistentVolumeClaim>,
    is_used: bool,
    now: Timestamp,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    /// The new condition, if it changes.
    type Plan = Option<PersistentVolumeClaimCondition>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(claims);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        Ok(self.claims.get(key).map(|claim| {
            let is_used = self
                .pods
                .get(&key.to_string())
                .iter()
                .any(|pod| !pod::is_terminal(pod));
            Observed {
                claim,
                is_used,
                now: now(),
            }
        }))
    }

    fn plan(
        Observed {
            claim,
            is_used,
            now,
        }: &Observed,
    ) -> Self::Plan {
        // A write during the binding would conflict with the binder's.
        let bound = claim
            .status
            .as_ref()
            .filter(|status| status.phase.as_deref() == Some("Bound"))?;
        let (status, reason, message) = match is_used {
            true => (
                "False",
                "PodUsingPVC",
                "A pod is currently referencing this PVC",
            ),
            false => (
                "True",
                "NoPodsUsingPVC",
                "No pods are currently referencing this PVC",
            ),
        };
        let is_known = bound
            .conditions
            .iter()
            .flatten()
            .any(|known| known.type_ == UNUSED && known.status == status);
        (!is_known && claim.metadata.deletion_timestamp.is_none()).then(|| {
            PersistentVolumeClaimCondition {
                type_: UNUSED.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message.to_owned()),
                last_transition_time: Some(Time(*now)),
                last_probe_time: None,
            }
        })
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Self::Plan,
    ) -> Result<(), Error> {
        let Some(condition) = plan else { return Ok(()) };
        let set = |claim: &mut PersistentVolumeClaim| {
            let conditions = claim
                .status
                .get_or_insert_default()
                .conditions
                .get_or_insert_default();
            conditions.retain(|known| known.type_ != UNUSED);
            conditions.push(condition.clone());
        };
        self.claims.update_status(&observed.claim, set).await
    }
}
