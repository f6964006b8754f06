//! Decides the next step for a Deployment.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use skep_kubernetes::selector;

use super::annotations::revision;
use super::replica_sets::{ReplicaSets, Step};
use super::settings::Settings;
use super::{proportional, rollout, status};
use crate::owner::claim;

/// A Deployment, its ReplicaSets and their pods.
pub(crate) struct Observed {
    pub(crate) deployment: Arc<Deployment>,
    /// Its ReplicaSets, and those without a controller that it may select.
    pub(crate) replica_sets: Vec<Arc<ReplicaSet>>,
    /// The pods of its ReplicaSets; only filled for the strategy `Recreate`.
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) now: Timestamp,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) adopt: Vec<Arc<ReplicaSet>>,
    pub(crate) release: Vec<Arc<ReplicaSet>>,
    pub(crate) steps: Vec<Step>,
    /// The new revision annotation of the Deployment.
    pub(crate) revision: Option<i64>,
    pub(crate) status: DeploymentStatus,
    /// The time until the progress deadline.
    pub(crate) deadline_in: Option<SignedDuration>,
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let deployment = observed.deployment.as_ref();
    let spec = &deployment.spec;
    if selector::is_empty(&spec.selector) {
        // Validation rejects an empty selector. If one gets through, it must not select all
        // ReplicaSets.
        let mut status = deployment.status.clone().unwrap_or_default();
        status.observed_generation = deployment.metadata.generation;
        return Plan {
            status,
            ..Plan::default()
        };
    }
    let claims = claim(&deployment.metadata, &spec.selector, &observed.replica_sets);
    let mut sets = ReplicaSets::new(
        deployment,
        Settings::of(spec),
        &spec.template,
        &claims.owned,
        observed.now,
    );

    let deleting = deployment.metadata.deletion_timestamp.is_some();
    if !deleting {
        sets.conditions.set_paused(&sets.settings, observed.now);
    }
    let rolling_out = !deleting && !sets.settings.paused && !sets.is_scaling();
    if deleting {
        // Only update the status.
    } else if rolling_out {
        rollout::plan_rollout(&mut sets, &observed.pods);
    } else {
        sets.update_new();
        proportional::plan_scale(&mut sets);
        // A ReplicaSet that is only now scaled to zero may have pods that its status lacks.
        if sets.settings.paused && sets.steps.is_empty() {
            rollout::plan_cleanup(&mut sets);
        }
    }
    let (status, deadline_in) = status::plan_status(&mut sets, rolling_out);
    let noted = revision(&deployment.metadata);
    let wanted_revision = sets
        .new
        .as_ref()
        .map(|new| revision(&new.metadata))
        .filter(|revision| *revision > 0);
    Plan {
        adopt: claims.adopt,
        release: claims.release,
        steps: sets.steps,
        revision: wanted_revision.filter(|revision| !deleting && *revision != noted),
        status,
        deadline_in,
    }
}

#[cfg(test)]
mod tests;
