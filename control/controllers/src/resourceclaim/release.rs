//! Removes the reservations of finished pods, and deallocates unused claims. The keys are claims.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus,
};
use kube::api::DeleteParams;
use serde_json::json;
use skep_informer::Index;
use skep_kubernetes::resourceclaim::{FINALIZER, allocation, claim_names, consumers};
use skep_reconcile::Reconciler;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, uid, with_keys_of};
use crate::owner::controller_of;
use crate::pod;

pub(super) async fn run(context: &Context) {
    let controller = Controller {
        pods: Objects::namespaced(&context.informers),
        claims: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("resource_claim");
    controller.claims.enqueue_on_change(&queue, "ResourceClaim");
    let keys = queue.clone();
    controller.pods.informer().on_change(move |change| {
        if let Some(pod) = change
            .latest()
            .filter(|pod| change.new.is_none() || is_done(pod))
        {
            claim_keys(pod).for_each(|key| keys.add(key, "Pod"));
        }
    });
    context.run(controller, queue).await;
}

fn claim_keys(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    claim_names(pod).map(|claim| ObjectKey::new(namespace(pod), claim))
}

pub(super) fn pods_by_claim(pods: &Objects<Pod>) -> Index<Pod> {
    pods.informer().index("resource-claim", |pod| {
        claim_keys(pod).map(|key| key.to_string()).collect()
    })
}

/// Whether no container of the pod runs or will run.
fn is_done(pod: &Pod) -> bool {
    pod::is_terminal(pod)
        || (pod.metadata.deletion_timestamp.is_some() && pod::node_name(pod).is_none())
}

struct Controller {
    pods: Objects<Pod>,
    claims: Objects<ResourceClaim>,
}

struct Observed {
    claim: Arc<ResourceClaim>,
    /// Without the pods that are done or gone.
    consumers: Vec<ResourceClaimConsumerReference>,
    /// The claim was created for a pod that has finished.
    is_owner_done: bool,
}

#[derive(Debug, Default, PartialEq)]
struct Plan {
    status: Option<ResourceClaimStatus>,
    removes_finalizer: bool,
    deletes: bool,
}

fn plan(observed: &Observed) -> Plan {
    let claim = observed.claim.as_ref();
    let is_deleted = claim.metadata.deletion_timestamp.is_some();
    let has_shrunk = observed.consumers.len() < consumers(claim).len();
    // A claim without the finalizer was allocated by another component. The scheduler adds the
    // finalizer before it writes the allocation, so an unused claim keeps it until deletion.
    let is_ours = claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    let is_released = is_ours && observed.consumers.is_empty() && (has_shrunk || is_deleted);
    let mut status = claim.status.clone().unwrap_or_default();
    status.reserved_for =
        Some(observed.consumers.clone()).filter(|consumers| !consumers.is_empty());
    if is_released {
        status = ResourceClaimStatus::default();
    }
    Plan {
        status: (has_shrunk || (is_released && allocation(claim).is_some())).then_some(status),
        removes_finalizer: is_released,
        deletes: observed.is_owner_done && observed.consumers.is_empty() && !is_deleted,
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(claims);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(claim) = self.claims.get(key) else {
            return Ok(None);
        };
        let beside = |name: &str| ObjectKey::new(&key.namespace, name);
        let mut left = Vec::new();
        for consumer in consumers(&claim) {
            let is_pod = consumer.resource == "pods"
                && consumer.api_group.as_deref().unwrap_or_default().is_empty();
            let is_named = |pod: &Arc<Pod>| uid(pod.as_ref()) == consumer.uid;
            let pod = match self.pods.get(&beside(&consumer.name)).filter(is_named) {
                // The cache may not have a new pod yet.
                None if is_pod => self
                    .pods
                    .read(&beside(&consumer.name))
                    .await?
                    .filter(is_named),
                cached => cached,
            };
            if !is_pod || pod.is_some_and(|pod| !is_done(&pod)) {
                left.push(consumer.clone());
            }
        }
        let owner = controller_of(&claim.metadata)
            .filter(|owner| (&*owner.api_version, &*owner.kind) == ("v1", "Pod"));
        let owner = owner.and_then(|owner| {
            self.pods
                .get(&beside(&owner.name))
                .filter(|pod| uid(pod.as_ref()) == owner.uid)
        });
        Ok(Some(Observed {
            consumers: left,
            is_owner_done: owner.is_some_and(|pod| is_done(&pod)),
            claim,
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, key: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        if let Some(status) = &plan.status {
            self.claims
                .update_status(&observed.claim, |claim| claim.status = Some(status.clone()))
                .await?;
        }
        // The scheduler may have allocated the claim again.
        let is_free = |claim: &Arc<ResourceClaim>| {
            uid(claim.as_ref()) == uid(observed.claim.as_ref()) && allocation(claim).is_none()
        };
        if let Some(claim) = self
            .claims
            .get(key)
            .filter(|claim| plan.removes_finalizer && is_free(claim))
        {
            let others: Vec<_> = claim
                .metadata
                .finalizers
                .iter()
                .flatten()
                .filter(|one| *one != FINALIZER)
                .collect();
            let meta =
                json!({"resourceVersion": claim.metadata.resource_version, "finalizers": others});
            self.claims
                .merge(&claim, &json!({"metadata": meta}))
                .await?;
        }
        if plan.deletes {
            self.claims
                .delete(&observed.claim, DeleteParams::default())
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use skep_codec::from_value;

    use super::*;

    /// The status that is written, and whether the finalizer is removed.
    fn planned(meta: &Value, reserved: usize, left: usize) -> (Value, bool) {
        let all: Vec<_> = (0..reserved)
            .map(|i| json!({"resource": "pods", "name": "p", "uid": i.to_string()}))
            .collect();
        let claim =
            from_value(json!({"metadata": meta, "status": {"allocation": {}, "reservedFor": all}}))
                .unwrap();
        let consumers = from_value(json!(all[..left])).unwrap();
        let plan = plan(&Observed {
            claim: Arc::new(claim),
            consumers,
            is_owner_done: false,
        });
        (json!(plan.status), plan.removes_finalizer)
    }

    #[test]
    fn devices_are_released_with_the_last_pod_if_the_scheduler_allocated_them() {
        let ours = json!({"finalizers": [FINALIZER]});
        let deleted =
            json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let first = json!([{"resource": "pods", "name": "p", "uid": "0"}]);
        assert_eq!(
            planned(&ours, 2, 1),
            (json!({"allocation": {}, "reservedFor": first}), false)
        );
        assert_eq!(planned(&ours, 1, 0), (json!({}), true));
        assert_eq!(
            planned(&json!({}), 1, 0),
            (json!({"allocation": {}}), false)
        );
        assert_eq!(planned(&ours, 0, 0), (Value::Null, false));
        assert_eq!(planned(&deleted, 1, 1), (Value::Null, false));
        assert_eq!(planned(&deleted, 0, 0), (json!({}), true));
    }
}
