//! Whether a workload would come back as it is if it were scaled to zero (ADR 410).

use std::fmt;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v1::Scale;

/// Why a workload must keep its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// A wake would start only the new release, which may not work.
    Rollout,
    /// A pod would lose its progress.
    Unready,
    /// The use of its pods is not what nodes measure, or other pods would take its connections.
    Selection,
    /// The Service with this name has one of its Services as a backup, and cannot wake it.
    Backup(String),
    /// kube-proxy refuses connections to it on this node. From this time on, that is no longer the
    /// passing state of a node that starts.
    Unserved(String, Timestamp),
}

/// The part of a workload's status that describes its rollout.
pub(super) struct Progress {
    /// Whether the status is about the current spec.
    pub(super) is_observed: bool,
    pods: i32,
    updated: i32,
    ready: i32,
}

impl Obstacle {
    /// The reason of its Event.
    pub(super) const fn reason(&self) -> &'static str {
        match self {
            Self::Rollout | Self::Unready => "WorkloadNotReady",
            Self::Selection => "ScaleTargetMismatch",
            Self::Backup(_) => "ServiceIsBackup",
            Self::Unserved(..) => "NodeNotServed",
        }
    }

    /// From when on it wakes a workload that already sleeps.
    pub(super) const fn ends_sleep(&self) -> Option<Timestamp> {
        match self {
            Self::Rollout | Self::Unready | Self::Selection => None,
            Self::Backup(_) => Some(Timestamp::UNIX_EPOCH),
            Self::Unserved(_, time) => Some(*time),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rollout => write!(f, "its rollout has not finished"),
            Self::Unready => write!(f, "not all of its pods are ready"),
            Self::Selection => write!(
                f,
                "the Services that name it must together select all its pods, and no others"
            ),
            Self::Backup(name) => write!(f, "it is the backup of Service {name}"),
            Self::Unserved(node, _) => write!(f, "Skep is not the service proxy of node {node}"),
        }
    }
}

impl Progress {
    pub(super) fn of_deployment(deployment: &Deployment) -> Self {
        let status = deployment.status.clone().unwrap_or_default();
        Self {
            is_observed: status.observed_generation >= deployment.metadata.generation,
            pods: status.replicas.unwrap_or(0),
            updated: status.updated_replicas.unwrap_or(0),
            ready: status.ready_replicas.unwrap_or(0),
        }
    }

    pub(super) fn of_stateful_set(set: &StatefulSet) -> Self {
        let status = set.status.clone().unwrap_or_default();
        Self {
            is_observed: status.observed_generation >= set.metadata.generation,
            pods: status.replicas,
            updated: status.updated_replicas.unwrap_or(0),
            ready: status.ready_replicas.unwrap_or(0),
        }
    }

    /// For other kinds, only the number of pods is known. A surge shows in it.
    pub(super) fn of_scale(scale: &Scale) -> Self {
        let pods = scale.status.as_ref().map_or(0, |status| status.replicas);
        let wanted = scale.spec.as_ref().and_then(|spec| spec.replicas);
        let wanted = wanted.unwrap_or(0);
        Self {
            is_observed: true,
            pods,
            updated: wanted,
            ready: wanted,
        }
    }

    /// `replicas` is the number that the spec asks for.
    pub(super) fn obstacle(&self, replicas: i32) -> Option<Obstacle> {
        if !self.is_observed || self.updated < self.pods {
            Some(Obstacle::Rollout)
        } else if self.ready < replicas {
            Some(Obstacle::Unready)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_workload_is_healthy_only_with_all_pods_updated_and_ready() {
        for ([observed, pods, updated, ready], expected) in [
            ([7, 2, 2, 2], None),
            ([6, 2, 2, 2], Some(Obstacle::Rollout)),
            // The old pods serve, and the new one never becomes ready.
            ([7, 3, 1, 2], Some(Obstacle::Rollout)),
            // The rollout is paused, or the strategy is `OnDelete`.
            ([7, 2, 0, 2], Some(Obstacle::Rollout)),
            ([7, 2, 2, 1], Some(Obstacle::Unready)),
            ([7, 0, 0, 0], Some(Obstacle::Unready)),
        ] {
            let status = json!({
                "observedGeneration": observed,
                "replicas": pods,
                "updatedReplicas": updated,
                "readyReplicas": ready,
            });
            let object = json!({"metadata": {"generation": 7}, "status": status});
            for progress in [
                Progress::of_deployment(&skep_codec::from_value(object.clone()).unwrap()),
                Progress::of_stateful_set(&skep_codec::from_value(object).unwrap()),
            ] {
                assert_eq!(progress.obstacle(2), expected, "{status}");
            }
        }
    }
}
