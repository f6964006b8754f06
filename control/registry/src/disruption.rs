//! PodDisruptionBudgets: which pods they protect, and whether one more pod may be evicted.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::selector::LabelSelector;

/// The maximum number of evictions that the controller has not seen yet.
const PENDING_MAX: usize = 2_000;
const ALLOWED: &str = "DisruptionAllowed";

/// Why a budget forbids an eviction, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DisruptionError {
    /// The budget has changed, and the controller has not processed it yet.
    Processing(String),
    /// No disruption is left.
    Exhausted(String),
    /// The status is invalid.
    Broken(String),
}

/// Whether the pod is not running, and so can be evicted regardless of budgets.
#[must_use]
pub fn can_ignore_pdb(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or_default();
    pod.metadata.deletion_timestamp.is_some() || matches!(phase, "Succeeded" | "Failed" | "Pending")
}

/// Whether the budget's selector matches the pod.
#[must_use]
pub fn covers_pod(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let Some(selector) = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
        return false;
    };
    LabelSelector::from_api(selector)
        .is_ok_and(|selector| selector.matches(pod.metadata.labels.as_ref()))
}

/// Whether the pod is not ready and the budget allows the eviction of unhealthy pods.
#[must_use]
pub fn can_evict_unhealthy(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let conditions = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    if conditions
        .iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
    {
        return false;
    }
    let policy = budget
        .spec
        .as_ref()
        .and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref());
    let status = budget.status.clone().unwrap_or_default();
    let healthy = status.current_healthy.unwrap_or(0);
    let wanted = status.desired_healthy.unwrap_or(0);
    policy == Some("AlwaysAllow") || (healthy >= wanted && wanted > 0)
}

/// Consumes one disruption and records the pod.
///
/// # Errors
/// [`DisruptionError`] if the budget allows no disruption.
pub fn check_and_decrement(
    budget: &mut PodDisruptionBudget,
    pod: &str,
    now: Timestamp,
) -> Result<(), DisruptionError> {
    let name = budget.metadata.name.clone().unwrap_or_default();
    let generation = budget.metadata.generation;
    let status = budget.status.get_or_insert_default();
    if status.observed_generation.unwrap_or(0) < generation.unwrap_or(0) {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(DisruptionError::Processing(why));
    }
    let allowed = status.disruptions_allowed.unwrap_or(0);
    if allowed < 0 {
        return Err(DisruptionError::Broken(
            "pdb disruptions allowed is negative".to_owned(),
        ));
    }
    let pending = status.disrupted_pods.get_or_insert_default();
    if pending.len() > PENDING_MAX {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(DisruptionError::Broken(why.to_owned()));
    }
    if allowed == 0 {
        let conditions = status.conditions.as_deref().unwrap_or_default();
        let failed = conditions
            .iter()
            .find(|condition| condition.type_ == ALLOWED && condition.reason == "SyncFailed");
        let why = match failed {
            Some(condition) => format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {}",
                condition.message
            ),
            None => format!(
                "The disruption budget {name} needs {} healthy pods and has {} currently",
                status.desired_healthy.unwrap_or(0),
                status.current_healthy.unwrap_or(0)
            ),
        };
        return Err(DisruptionError::Exhausted(why));
    }
    pending.insert(pod.to_owned(), Time(now));
    status.disruptions_allowed = Some(allowed - 1);
    if allowed == 1 {
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != ALLOWED);
        conditions.push(Condition {
            type_: ALLOWED.to_owned(),
            status: "False".to_owned(),
            reason: "InsufficientPods".to_owned(),
            message: String::new(),
            observed_generation: status.observed_generation,
            last_transition_time: Time(now),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn budget(status: &Value) -> PodDisruptionBudget {
        let value = json!({"metadata": {"name": "b", "generation": 2}, "status": status,
            "spec": {"selector": {"matchLabels": {"app": "a"}}}});
        crate::decode::decode(value).unwrap().0
    }

    fn pod(phase: &str, ready: &str) -> Pod {
        let value = json!({"metadata": {"name": "p", "labels": {"app": "a"}},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}});
        crate::decode::decode(value).unwrap().0
    }

    #[test]
    fn budget_refuses_when_no_disruption_is_left() {
        let mut current = budget(&json!({
            "observedGeneration": 2,
            "disruptionsAllowed": 1,
            "desiredHealthy": 2,
            "currentHealthy": 3,
        }));
        check_and_decrement(&mut current, "p", Timestamp::UNIX_EPOCH).unwrap();
        assert!(
            current
                .status
                .as_ref()
                .unwrap()
                .disrupted_pods
                .as_ref()
                .unwrap()
                .contains_key("p")
        );
        assert_eq!(
            check_and_decrement(&mut current, "q", Timestamp::UNIX_EPOCH),
            Err(DisruptionError::Exhausted(
                "The disruption budget b needs 2 healthy pods and has 3 currently".to_owned()
            ))
        );
        let mut stale = budget(&json!({"observedGeneration": 1, "disruptionsAllowed": 1}));
        assert!(matches!(
            check_and_decrement(&mut stale, "p", Timestamp::UNIX_EPOCH),
            Err(DisruptionError::Processing(_))
        ));
        let mut broken = budget(&json!({"observedGeneration": 2, "disruptionsAllowed": -1}));
        assert!(matches!(
            check_and_decrement(&mut broken, "p", Timestamp::UNIX_EPOCH),
            Err(DisruptionError::Broken(_))
        ));
    }

    #[test]
    fn pods_that_do_not_run_can_be_evicted() {
        assert!(
            !can_ignore_pdb(&pod("Running", "True")) && can_ignore_pdb(&pod("Pending", "False"))
        );
        let current = budget(&json!({"desiredHealthy": 1, "currentHealthy": 1}));
        assert!(covers_pod(&current, &pod("Running", "True")));
        assert!(
            can_evict_unhealthy(&current, &pod("Running", "False"))
                && !can_evict_unhealthy(&current, &pod("Running", "True"))
        );
        let short = budget(&json!({"desiredHealthy": 2, "currentHealthy": 1}));
        assert!(!can_evict_unhealthy(&short, &pod("Running", "False")));
        let mut always = short;
        always.spec.as_mut().unwrap().unhealthy_pod_eviction_policy =
            Some("AlwaysAllow".to_owned());
        assert!(can_evict_unhealthy(&always, &pod("Running", "False")));
        assert!(!covers_pod(
            &PodDisruptionBudget::default(),
            &pod("Running", "True")
        ));
    }
}
