//! Computes how many disruptions a budget allows.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::deployment::scaled_value;
use crate::owner::controller_of;
use crate::pod;

const ALLOWED: &str = "DisruptionAllowed";
/// If an evicted pod is not deleted within this time, it counts as healthy again.
const EVICTION: SignedDuration = SignedDuration::from_mins(2);

/// A budget and its pods.
pub(crate) struct Observed {
    pub(crate) budget: Arc<PodDisruptionBudget>,
    /// The pods that it selects.
    pub(crate) pods: Vec<Arc<Pod>>,
    /// The sum of the replicas of the pods' controllers, or why it is unknown.
    pub(crate) wanted: Result<i32, String>,
    pub(crate) now: Timestamp,
}

pub(crate) struct Plan {
    pub(crate) status: PodDisruptionBudgetStatus,
    /// The time until the next entry of `disruptedPods` expires.
    pub(crate) forget_in: Option<SignedDuration>,
    /// Whether the budget selects pods without a controller, which it cannot count.
    pub(crate) has_unmanaged: bool,
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let known = observed.budget.status.clone().unwrap_or_default();
    let generation = observed.budget.metadata.generation;
    let (expected, desired) = match shares(observed) {
        Ok(shares) => shares,
        Err(why) => {
            let condition = condition(
                &known,
                ("False", "SyncFailed", why),
                generation,
                observed.now,
            );
            let status = PodDisruptionBudgetStatus {
                conditions: Some(vec![condition]),
                disruptions_allowed: Some(0),
                ..known
            };
            return Plan {
                status,
                forget_in: None,
                has_unmanaged: false,
            };
        }
    };
    let (evicted, forget_in) = evicted(observed, &known);
    let healthy = observed.pods.iter().filter(|pod| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        pod.metadata.deletion_timestamp.is_none()
            && !evicted.contains_key(name)
            && pod::is_ready(pod)
    });
    let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
    let allowed = if expected > 0 {
        (healthy - desired).max(0)
    } else {
        0
    };
    let said = if allowed > 0 {
        ("True", "SufficientPods")
    } else {
        ("False", "InsufficientPods")
    };
    let condition = condition(
        &known,
        (said.0, said.1, String::new()),
        generation,
        observed.now,
    );
    let status = PodDisruptionBudgetStatus {
        conditions: Some(vec![condition]),
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        disrupted_pods: (!evicted.is_empty()).then_some(evicted),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(expected),
        observed_generation: generation,
    };
    let has_unmanaged = needs_controllers(&observed.budget)
        && observed
            .pods
            .iter()
            .any(|pod| controller_of(&pod.metadata).is_none());
    Plan {
        status,
        forget_in,
        has_unmanaged,
    }
}

/// Whether the budget depends on the replicas of its pods' controllers.
pub(super) fn needs_controllers(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// `expectedPods` and `desiredHealthy`.
fn shares(observed: &Observed) -> Result<(i32, i32), String> {
    let spec = observed.budget.spec.clone().unwrap_or_default();
    Ok(match (&spec.max_unavailable, &spec.min_available) {
        (Some(share), _) => {
            let wanted = observed.wanted.clone()?;
            (wanted, (wanted - scaled_value(share, wanted, true)).max(0))
        }
        (None, Some(IntOrString::Int(least))) => (
            i32::try_from(observed.pods.len()).unwrap_or(i32::MAX),
            *least,
        ),
        (None, Some(share)) => {
            let wanted = observed.wanted.clone()?;
            (wanted, scaled_value(share, wanted, true))
        }
        (None, None) => (0, 0),
    })
}

/// Pods whose eviction the API server allowed, and that are not deleted yet.
fn evicted(
    observed: &Observed,
    known: &PodDisruptionBudgetStatus,
) -> (BTreeMap<String, Time>, Option<SignedDuration>) {
    let mut evicted = BTreeMap::new();
    let mut forget_in: Option<SignedDuration> = None;
    for pod in observed
        .pods
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
    {
        let Some(name) = &pod.metadata.name else {
            continue;
        };
        let Some(since) = known
            .disrupted_pods
            .as_ref()
            .and_then(|pods| pods.get(name))
        else {
            continue;
        };
        let left = EVICTION.saturating_sub(observed.now.duration_since(since.0));
        if left.is_positive() {
            evicted.insert(name.clone(), since.clone());
            forget_in = forget_in.into_iter().chain([left]).min();
        }
    }
    (evicted, forget_in)
}

/// The condition `DisruptionAllowed`.
fn condition(
    known: &PodDisruptionBudgetStatus,
    (status, reason, message): (&str, &str, String),
    generation: Option<i64>,
    now: Timestamp,
) -> Condition {
    let previous = known
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == ALLOWED);
    let since = previous
        .filter(|it| it.status == status)
        .map(|it| it.last_transition_time.clone());
    Condition {
        type_: ALLOWED.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        observed_generation: generation,
        last_transition_time: since.unwrap_or(Time(now)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn observed(spec: Value, wanted: Result<i32, String>) -> Observed {
        let pod = |name: &str, ready: &str| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            Arc::new(from_value(json!({"metadata": {"name": name}, "status": status})).unwrap())
        };
        let disrupted = json!({
            "gone": "2026-01-01T00:00:00Z",
            "b": "2026-01-01T00:09:00Z",
            "c": "2026-01-01T00:01:00Z",
        });
        let budget = json!({
            "metadata": {"name": "x", "generation": 4},
            "spec": spec,
            "status": {"disruptedPods": disrupted},
        });
        Observed {
            budget: Arc::new(from_value(budget).unwrap()),
            pods: vec![
                pod("a", "True"),
                pod("b", "True"),
                pod("c", "True"),
                pod("d", "True"),
                pod("e", "False"),
            ],
            wanted,
            now: "2026-01-01T00:10:00Z".parse().unwrap(),
        }
    }

    /// Expected, desired, healthy, allowed.
    fn numbers(spec: Value) -> [i32; 4] {
        let status = plan(&observed(spec, Ok(5))).status;
        [
            status.expected_pods,
            status.desired_healthy,
            status.current_healthy,
            status.disruptions_allowed,
        ]
        .map(Option::unwrap)
    }

    #[test]
    fn healthy_pods_above_the_minimum_may_be_evicted() {
        assert_eq!(numbers(json!({"minAvailable": 2})), [5, 2, 3, 1]);
        assert_eq!(numbers(json!({"minAvailable": "50%"})), [5, 3, 3, 0]);
        assert_eq!(numbers(json!({"maxUnavailable": "50%"})), [5, 2, 3, 1]);
        assert_eq!(numbers(json!({"maxUnavailable": 9})), [5, 0, 3, 3]);
        assert_eq!(numbers(json!({})), [0, 0, 3, 0]);
    }

    #[test]
    fn an_eviction_counts_until_its_pod_is_gone_or_it_times_out() {
        let plan = plan(&observed(json!({"minAvailable": 2}), Ok(5)));
        assert_eq!(
            plan.status
                .disrupted_pods
                .unwrap()
                .keys()
                .collect::<Vec<_>>(),
            ["b"]
        );
        assert_eq!(plan.forget_in, Some(SignedDuration::from_mins(1)));
        assert_eq!(plan.status.observed_generation, Some(4));
    }

    #[test]
    fn only_a_number_of_available_pods_needs_no_controller() {
        let specs = [
            json!({"minAvailable": 2}),
            json!({"minAvailable": "50%"}),
            json!({"maxUnavailable": 1}),
        ];
        assert_eq!(
            specs.map(|spec| plan(&observed(spec, Ok(0))).has_unmanaged),
            [false, true, true]
        );
    }

    #[test]
    fn no_disruption_is_allowed_if_the_scale_is_unknown() {
        let plan = plan(&observed(
            json!({"maxUnavailable": 1}),
            Err("why".to_owned()),
        ));
        let condition = &plan.status.conditions.unwrap()[0];
        assert_eq!(
            (condition.reason.as_str(), condition.message.as_str()),
            ("SyncFailed", "why")
        );
        assert_eq!(plan.status.disruptions_allowed, Some(0));
    }
}
