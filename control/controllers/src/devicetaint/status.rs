//! The condition `EvictionInProgress` of DeviceTaintRules. The keys are rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use skep_dra::selects;
use skep_reconcile::{Reconciler, Requeue};

use super::{Caches, NO_EXECUTE, devices, is_selected, pools_of, time_left};
use crate::context::{now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, uid, with_keys_of};

const TYPE: &str = "EvictionInProgress";
/// The least time between two reports for one generation of a rule.
const PERIOD: SignedDuration = SignedDuration::from_secs(10);

pub(super) struct Controller {
    pub(super) caches: Arc<Caches>,
}

pub(super) struct Observed {
    rule: Arc<DeviceTaintRule>,
    /// The time until the next report, if the last one is recent.
    counts: Result<Counts, SignedDuration>,
    now: Timestamp,
}

#[derive(Default)]
struct Counts {
    published_devices: usize,
    allocated_devices: usize,
    /// The pods that `NoExecute` evicts, now or later.
    pods: usize,
    namespaces: usize,
    evicted_pods: usize,
}

fn condition(rule: &DeviceTaintRule) -> Option<&Condition> {
    rule.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == TYPE)
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The status, reason and message of the condition.
fn describe(effect: &str, counts: &Counts) -> (&'static str, &'static str, String) {
    let pods = counted(counts.pods, "pod");
    let namespaces = counted(
        counts.namespaces,
        if counts.namespaces == 1 {
            "namespace"
        } else {
            "different namespace"
        },
    );
    let (status, reason, message) = match effect {
        NO_EXECUTE if counts.pods > 0 => {
            let verb = if counts.pods == 1 { "needs" } else { "need" };
            (
                "True",
                "PodsPendingEviction",
                format!("{pods} {verb} to be evicted in {namespaces}."),
            )
        }
        NO_EXECUTE => (
            "False",
            if counts.evicted_pods > 0 {
                "Completed"
            } else {
                "NotStarted"
            },
            String::new(),
        ),
        "None" => {
            let message = format!(
                "{} selected. {} selected. {pods} would be evicted in {namespaces} if the effect was NoExecute. This \
                 information will not be updated again. Recreate the DeviceTaintRule to trigger an update.",
                counted(counts.published_devices, "published device"),
                counted(counts.allocated_devices, "allocated device"),
            );
            ("False", "NoEffect", message)
        }
        _ => (
            "False",
            "OtherEffect",
            "Eviction only happens for the NoExecute effect.".to_owned(),
        ),
    };
    if counts.evicted_pods == 0 {
        return (status, reason, message);
    }
    let message = format!(
        "{message} {} evicted since starting the controller.",
        counted(counts.evicted_pods, "pod")
    );
    (status, reason, message.trim_start().to_owned())
}

impl Controller {
    fn count(&self, rule: &DeviceTaintRule, now: Timestamp) -> Counts {
        let caches = &self.caches;
        let taint = DeviceTaint {
            effect: NO_EXECUTE.to_owned(),
            ..rule.spec.taint.clone()
        };
        let mut allocated = BTreeSet::new();
        let mut pods = BTreeSet::new();
        for claim in caches.claims_of(rule) {
            let selected = || {
                devices(&claim)
                    .iter()
                    .filter(|device| is_selected(rule, device))
            };
            allocated.extend(
                selected().map(|one| (one.driver.clone(), one.pool.clone(), one.device.clone())),
            );
            if selected().any(|device| time_left(device, &taint, now).is_some()) {
                pods.extend(
                    caches
                        .pods_of(&claim)
                        .iter()
                        .map(|pod| ObjectKey::of(pod.as_ref())),
                );
            }
        }
        let mut counts = Counts {
            allocated_devices: allocated.len(),
            pods: pods.len(),
            namespaces: pods
                .iter()
                .map(|pod| &pod.namespace)
                .collect::<BTreeSet<_>>()
                .len(),
            evicted_pods: caches.evicted.lock().get(uid(rule)).copied().unwrap_or(0),
            ..Counts::default()
        };
        if rule.spec.taint.effect == "None" {
            let pools = pools_of(rule, || caches.slices_by_pool.keys());
            for slice in pools.iter().flat_map(|pool| caches.slices(pool, |_| true)) {
                let spec = &slice.spec;
                let published = slice.spec.devices.iter().flatten();
                counts.published_devices += published
                    .filter(|device| selects(rule, &spec.driver, &spec.pool.name, &device.name))
                    .count();
            }
        }
        counts
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    /// The new condition, if it differs.
    type Plan = Option<Condition>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(caches.rules);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let (Some(rule), now) = (self.caches.rules.get(key), now()) else {
            return Ok(None);
        };
        let reported =
            condition(&rule).filter(|it| it.observed_generation == rule.metadata.generation);
        if reported.is_some() && rule.spec.taint.effect != NO_EXECUTE {
            return Ok(None);
        }
        let left =
            reported.map(|it| PERIOD.saturating_sub(now.duration_since(it.last_transition_time.0)));
        let counts = match left.filter(|left| left.is_positive() && *left <= PERIOD) {
            Some(left) => Err(left),
            None => Ok(self.count(&rule, now)),
        };
        Ok(Some(Observed { rule, counts, now }))
    }

    fn plan(Observed { rule, counts, now }: &Observed) -> Option<Condition> {
        let (status, reason, message) = describe(&rule.spec.taint.effect, counts.as_ref().ok()?);
        let new = Condition {
            type_: TYPE.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: rule.metadata.generation,
            last_transition_time: Time(*now),
        };
        let current = condition(rule).map(|it| Condition {
            last_transition_time: Time(*now),
            ..it.clone()
        });
        (current.as_ref() != Some(&new)).then_some(new)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Option<Condition>,
    ) -> Result<(), Error> {
        let Some(condition) = plan else { return Ok(()) };
        let change = |rule: &mut DeviceTaintRule| {
            let conditions = rule
                .status
                .get_or_insert_default()
                .conditions
                .get_or_insert_default();
            conditions.retain(|condition| condition.type_ != TYPE);
            conditions.push(condition.clone());
        };
        self.caches
            .rules
            .update_status(&observed.rule, change)
            .await
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        _: &Option<Condition>,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(match &observed.counts {
            Err(left) => Requeue::After(wait(*left)),
            // Pods may also end by themselves.
            Ok(counts) if counts.pods > 0 => Requeue::After(wait(PERIOD)),
            Ok(_) => Requeue::No,
        })
    }
}
