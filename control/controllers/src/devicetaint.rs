//! Evicts the pods of devices that their driver or a DeviceTaintRule has tainted with `NoExecute`
//! (KEP-5055). The keys are claims. [`status`] reports the progress in each rule.

mod status;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use parking_lot::Mutex;
use skep_dra::{rule_pool, selects, tolerates};
use skep_informer::{Index, Recorder, reference};
use skep_kubernetes::resourceclaim::{allocation, consumers, results};
use skep_reconcile::{Reconciler, Requeue, WorkQueue};

use crate::context::{Context, normal, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, uid, with_keys_of};
use crate::pod;

const NO_EXECUTE: &str = "NoExecute";

pub(crate) async fn run(context: Context) {
    let slices: Objects<ResourceSlice> = Objects::cluster(&context.informers);
    let claims: Objects<ResourceClaim> = Objects::namespaced(&context.informers);
    let rules: Objects<DeviceTaintRule> = Objects::cluster(&context.informers);
    let caches = Arc::new(Caches {
        pods: Objects::namespaced(&context.informers),
        slices_by_pool: slices
            .informer()
            .index("pool", |slice| vec![pool_of(slice)]),
        claims_by_pool: claims.informer().index("pool", |claim| {
            let mut pools: Vec<_> = devices(claim).iter().map(pool_of_device).collect();
            pools.sort();
            pools.dedup();
            pools
        }),
        rules_by_pool: rules
            .informer()
            .index("pool", |rule| vec![rule_pool(rule).to_owned()]),
        claims,
        rules,
        evicted: Mutex::default(),
    });
    let queue = context.queue::<Controller>("device_taint_eviction");
    let reports = context.queue::<status::Controller>("device_taint_rule_status");
    caches.claims.enqueue_on_change(&queue, "ResourceClaim");
    caches.rules.enqueue_on_change(&reports, "DeviceTaintRule");
    let keys = queue.clone();
    let by_pool = caches.claims_by_pool.clone();
    slices.informer().on_change(move |change| {
        let is_tainted = |slice: &&Arc<ResourceSlice>| {
            slice
                .spec
                .devices
                .iter()
                .flatten()
                .any(|device| device.taints.is_some())
        };
        let claims = change
            .new
            .iter()
            .filter(is_tainted)
            .flat_map(|slice| by_pool.get(&pool_of(slice)));
        claims.for_each(|claim| keys.add(ObjectKey::of(claim.as_ref()), "ResourceSlice"));
    });
    let keys = queue.clone();
    let shared = Arc::downgrade(&caches);
    caches.rules.informer().on_change(move |change| {
        let Some(caches) = shared.upgrade() else {
            return;
        };
        match (&change.old, &change.new) {
            (Some(old), None) => _ = caches.evicted.lock().remove(uid(old.as_ref())),
            (Some(old), Some(new)) if old.spec == new.spec => {}
            (_, Some(new)) if new.spec.taint.effect == NO_EXECUTE => {
                caches
                    .claims_of(new)
                    .for_each(|claim| keys.add(ObjectKey::of(claim.as_ref()), "DeviceTaintRule"));
            }
            _ => {}
        }
    });
    let recorder = context.recorder("device-taint-eviction");
    let controller = Controller {
        caches: Arc::clone(&caches),
        reports: reports.clone(),
        recorder,
    };
    tokio::join!(
        context.run(controller, queue),
        context.run(status::Controller { caches }, reports)
    );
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

/// A node can give its slices the name of any pool, so they count only for claims on that node.
fn may_taint(slice: &ResourceSlice, claim: &ResourceClaim) -> bool {
    let Some(node) = slice
        .spec
        .node_name
        .as_ref()
        .filter(|node| !node.is_empty())
    else {
        return true;
    };
    let selector = allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
    let terms = selector
        .into_iter()
        .flat_map(|selector| &selector.node_selector_terms);
    let mut fields = terms.flat_map(|term| term.match_fields.iter().flatten());
    fields.any(|field| {
        field.operator == "In" && field.values.iter().flatten().any(|name| name == node)
    })
}

fn is_selected(rule: &DeviceTaintRule, device: &DeviceRequestAllocationResult) -> bool {
    selects(rule, &device.driver, &device.pool, &device.device)
}

/// The keys of an index by `driver/pool` under which a rule may select devices.
fn pools_of(rule: &DeviceTaintRule, all: impl FnOnce() -> Vec<String>) -> Vec<String> {
    let Some(selector) = &rule.spec.device_selector else {
        return Vec::new();
    };
    if let (Some(driver), Some(pool)) = (&selector.driver, &selector.pool) {
        return vec![format!("{driver}/{pool}")];
    }
    let device = selector.device.as_deref().unwrap_or_default();
    let mut keys = all();
    keys.retain(|key| {
        key.split_once('/')
            .is_some_and(|(driver, pool)| selects(rule, driver, pool, device))
    });
    keys
}

/// The state that both loops read.
struct Caches {
    pods: Objects<Pod>,
    claims: Objects<ResourceClaim>,
    rules: Objects<DeviceTaintRule>,
    slices_by_pool: Index<ResourceSlice>,
    claims_by_pool: Index<ResourceClaim>,
    /// By [`rule_pool`].
    rules_by_pool: Index<DeviceTaintRule>,
    /// The number of pods that this process has evicted, by the rule's UID.
    evicted: Mutex<HashMap<String, usize>>,
}

impl Caches {
    /// The claims with a device that the rule selects. A claim comes once for each of its pools.
    fn claims_of(&self, rule: &DeviceTaintRule) -> impl Iterator<Item = Arc<ResourceClaim>> {
        let pools = pools_of(rule, || self.claims_by_pool.keys());
        let claims = pools
            .into_iter()
            .flat_map(move |pool| self.claims_by_pool.get(&pool));
        claims.filter(move |claim| {
            devices(claim)
                .iter()
                .any(|device| is_selected(rule, device))
        })
    }

    /// The slices of a pool's latest generation, among those that count.
    fn slices(
        &self,
        pool: &str,
        counts: impl Fn(&ResourceSlice) -> bool,
    ) -> Vec<Arc<ResourceSlice>> {
        let mut slices = self.slices_by_pool.get(pool);
        slices.retain(|slice| counts(slice));
        let latest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        slices.retain(|slice| Some(slice.spec.pool.generation) == latest);
        slices
    }

    /// The active pods that use a claim.
    fn pods_of(&self, claim: &ResourceClaim) -> Vec<Arc<Pod>> {
        let pods = consumers(claim).iter().filter_map(|consumer| {
            let pod = self
                .pods
                .get(&ObjectKey::new(namespace(claim), &consumer.name))?;
            (uid(pod.as_ref()) == consumer.uid && pod::is_active(&pod)).then_some(pod)
        });
        pods.collect()
    }
}

struct Controller {
    caches: Arc<Caches>,
    /// The queue of [`status::Controller`].
    reports: WorkQueue<ObjectKey>,
    recorder: Recorder,
}

/// A taint of one of a claim's devices.
struct Tainted {
    device: DeviceRequestAllocationResult,
    taint: DeviceTaint,
    /// `None` if the driver has set the taint.
    rule: Option<Arc<DeviceTaintRule>>,
}

struct Observed {
    taints: Vec<Tainted>,
    pods: Vec<Arc<Pod>>,
    now: Timestamp,
}

/// The time until a taint evicts the pods of a device, if it does.
fn time_left(
    device: &DeviceRequestAllocationResult,
    taint: &DeviceTaint,
    now: Timestamp,
) -> Option<SignedDuration> {
    if taint.effect != NO_EXECUTE {
        return None;
    }
    let covering = device
        .tolerations
        .iter()
        .flatten()
        .filter(|one| tolerates(one, taint));
    // A toleration without seconds sorts first, and lasts forever.
    let seconds = covering
        .map(|one| one.toleration_seconds)
        .min()
        .unwrap_or(Some(0))?;
    let since = taint.time_added.as_ref().map_or(now, |added| added.0);
    Some(
        SignedDuration::from_secs(seconds.max(0))
            .saturating_sub(now.duration_since(since).max(SignedDuration::ZERO)),
    )
}

/// The time until the pods must leave, if they must.
fn plan(observed: &Observed) -> Option<SignedDuration> {
    observed
        .taints
        .iter()
        .filter_map(|one| time_left(&one.device, &one.taint, observed.now))
        .min()
}

/// The rules that evict the pods, now or later.
fn evicting_rules(observed: &Observed) -> BTreeMap<&str, &DeviceTaintRule> {
    let evicting = observed
        .taints
        .iter()
        .filter(|one| time_left(&one.device, &one.taint, observed.now).is_some());
    evicting
        .filter_map(|one| one.rule.as_deref())
        .map(|rule| (uid(rule), rule))
        .collect()
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Option<SignedDuration>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(caches.claims);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(claim) = self.caches.claims.get(key) else {
            return Ok(None);
        };
        let mut taints = Vec::new();
        for device in devices(&claim) {
            let tainted = |taint: &DeviceTaint, rule| Tainted {
                device: device.clone(),
                taint: taint.clone(),
                rule,
            };
            let slices = self
                .caches
                .slices(&pool_of_device(device), |slice| may_taint(slice, &claim));
            let published = slices
                .iter()
                .flat_map(|slice| slice.spec.devices.iter().flatten())
                .find(|one| one.name == device.device);
            taints.extend(
                published
                    .iter()
                    .flat_map(|one| one.taints.iter().flatten())
                    .map(|taint| tainted(taint, None)),
            );
            let rules = [device.pool.as_str(), ""]
                .into_iter()
                .flat_map(|pool| self.caches.rules_by_pool.get(pool));
            let rules = rules.filter(|rule| is_selected(rule, device));
            taints.extend(rules.map(|rule| tainted(&rule.spec.taint, Some(Arc::clone(&rule)))));
        }
        Ok((!taints.is_empty()).then(|| Observed {
            taints,
            pods: self.caches.pods_of(&claim),
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Self::Plan {
        plan(observed)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        left: &Self::Plan,
    ) -> Result<(), Error> {
        for pod in observed
            .pods
            .iter()
            .filter(|_| left.is_some_and(|left| !left.is_positive()))
        {
            normal(
                &self.recorder,
                reference(pod.as_ref()),
                "DeviceTaintManagerEviction",
                "Marking for deletion".to_owned(),
            );
            let why = (
                "DeletionByDeviceTaintManager",
                "Device Taint manager: deleting due to NoExecute taint",
            );
            pod::evict(&self.caches.pods, pod, why, observed.now).await?;
            for rule in evicting_rules(observed).into_keys() {
                *self
                    .caches
                    .evicted
                    .lock()
                    .entry(rule.to_owned())
                    .or_default() += 1;
            }
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        left: &Self::Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        for rule in evicting_rules(observed).into_values() {
            self.reports.add(ObjectKey::of(rule), "ResourceClaim");
        }
        Ok(left
            .filter(SignedDuration::is_positive)
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn pods_stay_as_long_as_the_claim_tolerates_the_taint() {
        let left = |effect: &str, tolerations: Value| {
            let device = json!({
                "request": "r",
                "driver": "d",
                "pool": "p",
                "device": "x",
                "tolerations": tolerations,
            });
            let taint =
                json!({"key": "hot", "effect": effect, "timeAdded": "2026-01-01T00:00:00Z"});
            let taints = vec![Tainted {
                device: from_value(device).unwrap(),
                taint: from_value(taint).unwrap(),
                rule: None,
            }];
            plan(&Observed {
                taints,
                pods: Vec::new(),
                now: "2026-01-01T00:00:10Z".parse().unwrap(),
            })
            .map(|left| left.as_secs())
        };
        assert_eq!(left("NoSchedule", json!([])), None);
        assert_eq!(
            left("NoExecute", json!([{"key": "cold", "operator": "Exists"}])),
            Some(-10)
        );
        assert_eq!(
            left("NoExecute", json!([{"key": "hot", "operator": "Exists"}])),
            None
        );
        assert_eq!(
            left(
                "NoExecute",
                json!([{"key": "hot", "operator": "Exists", "tolerationSeconds": 60}])
            ),
            Some(50)
        );
        let both = json!([{"operator": "Exists", "tolerationSeconds": 60}, {"operator": "Exists"}]);
        assert_eq!(left("NoExecute", both), None);
    }
}
