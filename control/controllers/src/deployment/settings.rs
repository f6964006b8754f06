//! The settings of a Deployment with their defaults, and the replica counts of ReplicaSets.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// `spec.strategy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// All old pods are deleted before new ones are created.
    Recreate,
    /// Old pods are replaced step by step.
    Rolling {
        /// `maxSurge`: pods allowed above `spec.replicas`.
        surge: i32,
        /// `maxUnavailable`.
        unavailable: i32,
    },
}

/// The settings of a Deployment with their defaults.
pub(crate) struct Settings {
    pub(crate) replicas: i32,
    pub(crate) strategy: Strategy,
    pub(crate) paused: bool,
    pub(crate) min_ready_seconds: i32,
    /// `None` if there is no deadline.
    pub(crate) progress_deadline_seconds: Option<i32>,
    pub(crate) revision_history_limit: Option<i32>,
}

impl Settings {
    pub(crate) fn of(spec: &DeploymentSpec) -> Self {
        let replicas = spec.replicas.unwrap_or(1);
        Self {
            replicas,
            strategy: strategy(spec, replicas),
            paused: spec.paused.unwrap_or(false),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
            // Clients of older API versions use the largest number for "no limit".
            progress_deadline_seconds: spec
                .progress_deadline_seconds
                .filter(|seconds| *seconds != i32::MAX),
            revision_history_limit: spec
                .revision_history_limit
                .filter(|limit| *limit != i32::MAX),
        }
    }

    /// How many pods there may be above `spec.replicas`.
    pub(crate) fn max_surge(&self) -> i32 {
        match self.strategy {
            Strategy::Rolling { surge, .. } => surge.min(i32::MAX - self.replicas),
            Strategy::Recreate => 0,
        }
    }

    /// How many pods may be unavailable; at most `spec.replicas`.
    pub(crate) fn max_unavailable(&self) -> i32 {
        match self.strategy {
            Strategy::Rolling { unavailable, .. } => unavailable.min(self.replicas),
            Strategy::Recreate => 0,
        }
    }
}

fn strategy(spec: &DeploymentSpec, replicas: i32) -> Strategy {
    let strategy = spec.strategy.as_ref();
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate") {
        return Strategy::Recreate;
    }
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let quarter = IntOrString::String("25%".to_owned());
    let surge = rolling
        .and_then(|rolling| rolling.max_surge.as_ref())
        .unwrap_or(&quarter);
    let unavailable = rolling
        .and_then(|rolling| rolling.max_unavailable.as_ref())
        .unwrap_or(&quarter);
    let surge = scaled_value(surge, replicas, true);
    let unavailable = scaled_value(unavailable, replicas, false);
    // Both percentages can round to 0. Then one pod may be unavailable; otherwise the rollout could
    // never start.
    let unavailable = if surge == 0 && unavailable == 0 {
        1
    } else {
        unavailable
    };
    Strategy::Rolling { surge, unavailable }
}

/// A number, or a percentage of `total`. An invalid percentage counts as 0; validation rejects it
/// earlier.
pub(crate) fn scaled_value(value: &IntOrString, total: i32, round_up: bool) -> i32 {
    match value {
        IntOrString::Int(number) => *number,
        IntOrString::String(text) => {
            let percent = text
                .strip_suffix('%')
                .and_then(|digits| digits.parse::<i64>().ok())
                .unwrap_or(0);
            let product = percent.saturating_mul(i64::from(total));
            let scaled = if round_up {
                product.saturating_add(99).div_euclid(100)
            } else {
                product.div_euclid(100)
            };
            i32::try_from(scaled).unwrap_or(i32::MAX)
        }
    }
}

/// A saturating sum of replica counts.
pub(crate) fn sum(counts: impl IntoIterator<Item = i32>) -> i32 {
    counts.into_iter().fold(0, i32::saturating_add)
}

/// `spec.replicas` of a ReplicaSet.
pub(crate) fn wanted(replica_set: &ReplicaSet) -> i32 {
    replica_set.spec.replicas.unwrap_or(1)
}

/// `status.availableReplicas` of a ReplicaSet.
pub(crate) fn available(replica_set: &ReplicaSet) -> i32 {
    replica_set
        .status
        .as_ref()
        .and_then(|status| status.available_replicas)
        .unwrap_or(0)
}

/// `status.replicas` of a ReplicaSet.
pub(crate) fn actual(replica_set: &ReplicaSet) -> i32 {
    replica_set
        .status
        .as_ref()
        .map_or(0, |status| status.replicas)
}

/// `metadata.name`.
pub(crate) fn deployment_name(deployment: &Deployment) -> &str {
    deployment.metadata.name.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn percentages_round_as_upstream() {
        let percent = |text: &str| IntOrString::String(text.to_owned());
        assert_eq!(scaled_value(&percent("25%"), 10, true), 3);
        assert_eq!(scaled_value(&percent("25%"), 10, false), 2);
        assert_eq!(scaled_value(&percent("25%"), 1, true), 1);
        assert_eq!(scaled_value(&percent("25%"), 1, false), 0);
        assert_eq!(scaled_value(&percent("100%"), 7, false), 7);
        assert_eq!(scaled_value(&IntOrString::Int(4), 7, false), 4);
        assert_eq!(scaled_value(&percent("junk"), 7, false), 0);
    }

    proptest! {
        #[test]
        fn a_rollout_can_always_progress(surge in 0..200i64, unavailable in 0..100i64, replicas in 0..1000) {
            let spec: DeploymentSpec = skep_codec::from_value(serde_json::json!({
                "selector": {},
                "template": {},
                "strategy": {
                    "rollingUpdate": {
                        "maxSurge": format!("{surge}%"),
                        "maxUnavailable": format!("{unavailable}%"),
                    },
                },
            })).expect("a valid spec");
            let super::Strategy::Rolling { surge, unavailable } = strategy(&spec, replicas) else { panic!("rolling") };
            prop_assert!(surge + unavailable > 0);
        }
    }
}
