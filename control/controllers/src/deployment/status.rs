//! A Deployment's status: replica counts and conditions.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{DeploymentStatus, ReplicaSet};

use super::conditions::{AVAILABLE, Conditions, PROGRESSING, REPLICA_FAILURE};
use super::replica_sets::ReplicaSets;
use super::settings::{Settings, actual, available, deployment_name, sum, wanted};

/// Sets the Progressing condition after a ReplicaSet could not be created.
pub(crate) fn set_create_error(status: &mut DeploymentStatus, message: String, now: Timestamp) {
    let mut conditions = Conditions::new(status.conditions.take());
    conditions.set(PROGRESSING, "False", "ReplicaSetCreateError", message, now);
    status.conditions = conditions.into_list();
}

/// Whether the rollout is complete.
pub(crate) fn is_complete(sets: &ReplicaSets<'_>) -> bool {
    complete(&numbers(sets), &sets.settings)
}

fn complete(status: &DeploymentStatus, settings: &Settings) -> bool {
    let wanted = Some(settings.replicas);
    status.updated_replicas == wanted
        && status.replicas == wanted
        && status.available_replicas == wanted
}

fn numbers(sets: &ReplicaSets<'_>) -> DeploymentStatus {
    let available_total = sum(sets.all().map(available));
    let wanted_total = sum(sets.all().map(wanted));
    let of = |number: fn(&ReplicaSet) -> Option<i32>| sum(sets.all().filter_map(number));
    DeploymentStatus {
        observed_generation: sets.deployment.metadata.generation,
        replicas: Some(sum(sets.all().map(actual))),
        updated_replicas: Some(sets.new.as_ref().map_or(0, actual)),
        ready_replicas: Some(of(|set| set.status.as_ref()?.ready_replicas)),
        available_replicas: Some(available_total),
        unavailable_replicas: Some((wanted_total - available_total).max(0)),
        terminating_replicas: Some(of(|set| set.status.as_ref()?.terminating_replicas)),
        collision_count: sets
            .deployment
            .status
            .as_ref()
            .and_then(|status| status.collision_count),
        conditions: None,
    }
}

/// Returns the new status, and the time until the progress deadline.
pub(crate) fn plan_status(
    sets: &mut ReplicaSets<'_>,
    rolling_out: bool,
) -> (DeploymentStatus, Option<SignedDuration>) {
    let mut status = numbers(sets);
    let mut conditions = std::mem::take(&mut sets.conditions);
    let enough = available_enough(&status, &sets.settings);
    let (value, reason, verb) = if enough {
        ("True", "MinimumReplicasAvailable", "has")
    } else {
        ("False", "MinimumReplicasUnavailable", "does not have")
    };
    conditions.set(
        AVAILABLE,
        value,
        reason,
        format!("Deployment {verb} minimum availability."),
        sets.now,
    );
    let mut deadline_in = None;
    if rolling_out {
        plan_progressing(sets, &status, &mut conditions);
        plan_failure(sets, &mut conditions);
        deadline_in = time_left(&status, &conditions, &sets.settings, sets.now);
    }
    status.conditions = conditions.into_list();
    (status, deadline_in)
}

fn available_enough(status: &DeploymentStatus, settings: &Settings) -> bool {
    status.available_replicas.unwrap_or(0) >= settings.replicas - settings.max_unavailable()
}

fn plan_progressing(
    sets: &ReplicaSets<'_>,
    status: &DeploymentStatus,
    conditions: &mut Conditions,
) {
    let Some(deadline) = sets.settings.progress_deadline_seconds else {
        conditions.remove(PROGRESSING);
        return;
    };
    let was_complete = conditions.progressing_reason() == Some("NewReplicaSetAvailable");
    let is_scaled = sets
        .new
        .as_ref()
        .is_some_and(|new| wanted(new) == sets.settings.replicas);
    // A complete rollout stays complete, even if its pods fail later.
    if was_complete && is_scaled && status.replicas == status.updated_replicas {
        return;
    }
    let subject = match sets
        .new
        .as_ref()
        .and_then(|new| new.metadata.name.as_deref())
    {
        Some(name) => format!("ReplicaSet {name:?}"),
        None => format!("Deployment {:?}", deployment_name(sets.deployment)),
    };
    let none = DeploymentStatus::default();
    let before = sets.deployment.status.as_ref().unwrap_or(&none);
    if complete(status, &sets.settings) {
        let message = format!("{subject} has successfully progressed.");
        conditions.set(
            PROGRESSING,
            "True",
            "NewReplicaSetAvailable",
            message,
            sets.now,
        );
    } else if was_complete || conditions.get(PROGRESSING).is_none() || progressed(before, status) {
        let message = format!("{subject} is progressing.");
        conditions.renew(PROGRESSING, "True", "ReplicaSetUpdated", message, sets.now);
    } else if left(conditions, deadline, sets.now).is_some_and(|left| left.is_negative()) {
        let message = format!("{subject} has timed out progressing.");
        conditions.set(
            PROGRESSING,
            "False",
            "ProgressDeadlineExceeded",
            message,
            sets.now,
        );
    }
}

/// Whether the rollout has progressed since the last status.
fn progressed(before: &DeploymentStatus, after: &DeploymentStatus) -> bool {
    let old = |status: &DeploymentStatus| {
        status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0)
    };
    after.updated_replicas.unwrap_or(0) > before.updated_replicas.unwrap_or(0)
        || old(after) < old(before)
        || after.ready_replicas.unwrap_or(0) > before.ready_replicas.unwrap_or(0)
        || after.available_replicas.unwrap_or(0) > before.available_replicas.unwrap_or(0)
}

fn left(conditions: &Conditions, deadline_seconds: i32, now: Timestamp) -> Option<SignedDuration> {
    let since = conditions.get(PROGRESSING)?.last_update_time.as_ref()?.0;
    Some(
        SignedDuration::from_secs(i64::from(deadline_seconds))
            .saturating_sub(now.duration_since(since)),
    )
}

/// The time until the progress deadline, plus one second so that it has passed then. `None` if the
/// rollout has ended.
fn time_left(
    status: &DeploymentStatus,
    conditions: &Conditions,
    settings: &Settings,
    now: Timestamp,
) -> Option<SignedDuration> {
    let deadline = settings.progress_deadline_seconds?;
    let done = matches!(
        conditions.progressing_reason(),
        Some("NewReplicaSetAvailable" | "ProgressDeadlineExceeded")
    );
    if done || complete(status, settings) {
        return None;
    }
    left(conditions, deadline, now).map(|left| {
        left.max(SignedDuration::ZERO)
            .saturating_add(SignedDuration::from_secs(1))
    })
}

/// Copies the ReplicaFailure condition of a ReplicaSet, preferably of the new one.
fn plan_failure(sets: &ReplicaSets<'_>, conditions: &mut Conditions) {
    let failure = sets.new.iter().chain(&sets.old).find_map(|set| {
        set.status
            .as_ref()?
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_.as_deref() == Some(REPLICA_FAILURE))
    });
    match failure {
        Some(failure) => conditions.set(
            REPLICA_FAILURE,
            failure.status.as_deref().unwrap_or("True"),
            failure.reason.as_deref().unwrap_or_default(),
            failure.message.clone().unwrap_or_default(),
            sets.now,
        ),
        None => conditions.remove(REPLICA_FAILURE),
    }
}
