//! Evicts the pods of devices that their driver has tainted with `NoExecute` (KEP-5055). The keys
//! are claims.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice};
use skep_dra::tolerates;
use skep_informer::{Index, Recorder, reference};
use skep_kubernetes::resourceclaim::{allocation, consumers, results};
use skep_reconcile::{Reconciler, Requeue};

use crate::context::{Context, normal, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, uid, with_keys_of};
use crate::pod;

pub(crate) async fn run(context: Context) {
    let slices: Objects<ResourceSlice> = Objects::cluster(&context.informers);
    let controller = Controller {
        pods: Objects::namespaced(&context.informers),
        claims: Objects::namespaced(&context.informers),
        of_pool: slices.informer().index("pool", |slice| vec![pool_of(slice)]),
        recorder: context.recorder("device-taint-eviction"),
    };
    let by_pool = controller.claims.informer().index("pool", |claim| {
        let mut pools: Vec<_> = devices(claim).iter().map(pool_of_device).collect();
        pools.sort();
        pools.dedup();
        pools
    });
    let queue = context.queue::<Controller>("device_taint_eviction");
    controller.claims.enqueue_on_change(&queue, "ResourceClaim");
    let keys = queue.clone();
    slices.informer().on_change(move |change| {
        let is_tainted =
            |slice: &&Arc<ResourceSlice>| slice.spec.devices.iter().flatten().any(|device| device.taints.is_some());
        let claims = change.new.iter().filter(is_tainted).flat_map(|slice| by_pool.get(&pool_of(slice)));
        claims.for_each(|claim| keys.add(ObjectKey::of(claim.as_ref()), "ResourceSlice"));
    });
    context.run(controller, queue).await;
}

fn pool_of(slice: &ResourceSlice) -> String {
    format!("{}/{}", slice.spec.driver, slice.spec.pool.name)
}

fn pool_of_device(device: &DeviceRequestAllocationResult) -> String {
    format!("{}/{}", device.driver, device.pool)
}

fn devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim).map(results).unwrap_or_default()
}

struct Controller {
    pods: Objects<Pod>,
    claims: Objects<ResourceClaim>,
    of_pool: Index<ResourceSlice>,
    recorder: Recorder,
}

struct Observed {
    /// The claim's devices with their taints.
    taints: Vec<(DeviceRequestAllocationResult, DeviceTaint)>,
    pods: Vec<Arc<Pod>>,
    now: Timestamp,
}

/// The time until the pods must leave, if they must.
fn plan(observed: &Observed) -> Option<SignedDuration> {
    let left = |(device, taint): &(DeviceRequestAllocationResult, DeviceTaint)| {
        let covering: Vec<_> = device.tolerations.iter().flatten().filter(|one| tolerates(one, taint)).collect();
        let seconds =
            if covering.is_empty() { 0 } else { covering.iter().filter_map(|one| one.toleration_seconds).min()? };
        let since = taint.time_added.as_ref().map_or(observed.now, |added| added.0);
        Some(
            SignedDuration::from_secs(seconds.max(0))
                .saturating_sub(observed.now.duration_since(since).max(SignedDuration::ZERO)),
        )
    };
    observed.taints.iter().filter(|(_, taint)| taint.effect == "NoExecute").filter_map(left).min()
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Option<SignedDuration>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(claims);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(claim) = self.claims.get(key) else { return Ok(None) };
        let mut taints = Vec::new();
        for device in devices(&claim) {
            let slices = self.of_pool.get(&pool_of_device(device));
            let latest = slices.iter().map(|slice| slice.spec.pool.generation).max();
            let current = slices.iter().filter(|slice| Some(slice.spec.pool.generation) == latest);
            let published =
                current.flat_map(|slice| slice.spec.devices.iter().flatten()).find(|one| one.name == device.device);
            taints.extend(
                published
                    .iter()
                    .flat_map(|one| one.taints.iter().flatten())
                    .map(|taint| (device.clone(), taint.clone())),
            );
        }
        if taints.is_empty() {
            return Ok(None);
        }
        let pods = consumers(&claim).iter().filter_map(|consumer| {
            let pod = self.pods.get(&ObjectKey::new(&key.namespace, &consumer.name))?;
            (uid(pod.as_ref()) == consumer.uid && pod::is_active(&pod)).then_some(pod)
        });
        Ok(Some(Observed { taints, pods: pods.collect(), now: now() }))
    }

    fn plan(observed: &Observed) -> Self::Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, left: &Self::Plan) -> Result<(), Error> {
        for pod in observed.pods.iter().filter(|_| left.is_some_and(|left| !left.is_positive())) {
            normal(
                &self.recorder,
                reference(pod.as_ref()),
                "DeviceTaintManagerEviction",
                "Marking for deletion".to_owned(),
            );
            let why = ("DeletionByDeviceTaintManager", "Device Taint manager: deleting due to NoExecute taint");
            pod::evict(&self.pods, pod, why, observed.now).await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Observed,
        left: &Self::Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(left.filter(SignedDuration::is_positive).map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn pods_stay_as_long_as_the_claim_tolerates_the_taint() {
        let left = |effect: &str, tolerations: Value| {
            let device = json!({"request": "r", "driver": "d", "pool": "p", "device": "x", "tolerations": tolerations});
            let taint = json!({"key": "hot", "effect": effect, "timeAdded": "2026-01-01T00:00:00Z"});
            let taints = vec![(from_value(device).unwrap(), from_value(taint).unwrap())];
            plan(&Observed { taints, pods: Vec::new(), now: "2026-01-01T00:00:10Z".parse().unwrap() })
                .map(|left| left.as_secs())
        };
        assert_eq!(left("NoSchedule", json!([])), None);
        assert_eq!(left("NoExecute", json!([{"key": "cold", "operator": "Exists"}])), Some(-10));
        assert_eq!(left("NoExecute", json!([{"key": "hot", "operator": "Exists"}])), None);
        assert_eq!(left("NoExecute", json!([{"key": "hot", "operator": "Exists", "tolerationSeconds": 60}])), Some(50));
    }
}
