//! The steps of a rollout: `RollingUpdate` and `Recreate`.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use skep_balancing::sleep::BEFORE_SLEEP;

use super::annotations::revision;
use super::replica_sets::{ReplicaSets, SetIndex, Step};
use super::settings::{Strategy, actual, available, sum, wanted};
use super::status::is_complete;
use crate::owner::controller_of;
use crate::pod;

/// Plans the next step of a rollout.
pub(crate) fn plan_rollout(sets: &mut ReplicaSets<'_>, pods: &[Arc<Pod>]) {
    let moved = match sets.settings.strategy {
        Strategy::Rolling { .. } => plan_rolling(sets),
        Strategy::Recreate => plan_recreate(sets, pods),
    };
    if !moved && is_complete(sets) {
        plan_cleanup(sets);
    }
}

fn plan_rolling(sets: &mut ReplicaSets<'_>) -> bool {
    if sets.new.is_none() {
        let replicas = new_set_replicas(sets);
        sets.create_new(replicas);
        return true;
    }
    sets.update_new();
    let replicas = new_set_replicas(sets);
    sets.scale(SetIndex::New, replicas) || scale_down_old(sets)
}

/// The number of replicas that the new ReplicaSet may have now.
fn new_set_replicas(sets: &ReplicaSets<'_>) -> i32 {
    let current = sets.new.as_ref().map_or(0, wanted);
    let settings = &sets.settings;
    if current >= settings.replicas {
        return settings.replicas;
    }
    let total = sum(sets.all().map(wanted));
    let room = settings.replicas + settings.max_surge() - total;
    current + room.clamp(0, settings.replicas - current)
}

/// Scales down old ReplicaSets as far as `maxUnavailable` allows: first by pods that are not
/// available, then by others.
fn scale_down_old(sets: &mut ReplicaSets<'_>) -> bool {
    let settings = &sets.settings;
    let old_total = sum(sets.old.iter().map(wanted));
    if old_total == 0 {
        return false;
    }
    let new = sets.new.as_ref();
    let total = old_total.saturating_add(new.map_or(0, wanted));
    let available_min = settings.replicas - settings.max_unavailable();
    let new_unavailable = new.map_or(0, |new| wanted(new) - available(new));
    let room = (total - available_min).saturating_sub(new_unavailable);
    if room <= 0 {
        return false;
    }
    // The status may still count pods that the ReplicaSet is about to delete.
    let available_total = sum(sets.all().map(|set| available(set).min(wanted(set))));

    let unhealthy = scale_down_each(sets, room, |set| wanted(set) - available(set));
    // Unavailable pods can always be deleted, available pods only down to the minimum.
    let healthy = scale_down_each(sets, available_total - available_min, wanted);
    unhealthy || healthy
}

/// Scales down the old ReplicaSets by up to `room` replicas in total, oldest first, and each by at
/// most `spare`.
fn scale_down_each(
    sets: &mut ReplicaSets<'_>,
    mut room: i32,
    spare: impl Fn(&ReplicaSet) -> i32,
) -> bool {
    let mut moved = false;
    for index in 0..sets.old.len() {
        let set = &sets.old[index];
        let by = room.min(spare(set)).min(wanted(set));
        if by > 0 {
            let replicas = wanted(set) - by;
            moved |= sets.scale(SetIndex::Old(index), replicas);
            room -= by;
        }
    }
    moved
}

fn plan_recreate(sets: &mut ReplicaSets<'_>, pods: &[Arc<Pod>]) -> bool {
    sets.update_new();
    let mut moved = false;
    for index in 0..sets.old.len() {
        if wanted(&sets.old[index]) > 0 {
            moved |= sets.scale(SetIndex::Old(index), 0);
        }
    }
    if moved || old_pods_running(sets, pods) {
        return true;
    }
    let replicas = sets.settings.replicas;
    if sets.new.is_none() {
        sets.create_new(replicas);
        return true;
    }
    sets.scale(SetIndex::New, replicas)
}

/// Whether pods of old ReplicaSets still run, including terminating ones.
fn old_pods_running(sets: &ReplicaSets<'_>, pods: &[Arc<Pod>]) -> bool {
    let new_uid = sets
        .new
        .as_ref()
        .and_then(|new| new.metadata.uid.as_deref());
    let is_old =
        |pod: &Pod| controller_of(&pod.metadata).map(|owner| owner.uid.as_str()) != new_uid;
    sets.old.iter().any(|set| actual(set) > 0)
        || pods.iter().any(|pod| is_old(pod) && !pod::is_terminal(pod))
}

/// Deletes the oldest empty ReplicaSets above `revisionHistoryLimit`.
pub(crate) fn plan_cleanup(sets: &mut ReplicaSets<'_>) {
    let Some(limit) = sets.settings.revision_history_limit else {
        return;
    };
    // Scale to zero may need the last release as a fallback (ADR 410).
    let has_slept = sets.deployment.annotations().contains_key(BEFORE_SLEEP);
    let limit = limit.max(has_slept.into());
    let mut alive: Vec<_> = sets
        .old
        .iter()
        .filter(|set| set.metadata.deletion_timestamp.is_none())
        .collect();
    let surplus = alive
        .len()
        .saturating_sub(usize::try_from(limit).unwrap_or(0));
    alive.sort_by_key(|set| {
        (
            revision(&set.metadata),
            set.metadata.creation_timestamp.as_ref().map(|time| time.0),
        )
    });
    let settled = |set: &&&ReplicaSet| {
        let observed = set
            .status
            .as_ref()
            .and_then(|status| status.observed_generation)
            .unwrap_or(0);
        actual(set) == 0 && wanted(set) == 0 && set.metadata.generation.unwrap_or(0) <= observed
    };
    let steps: Vec<_> = alive
        .iter()
        .take(surplus)
        .filter(settled)
        .map(|set| Step::Delete(Arc::new(ReplicaSet::clone(set))))
        .collect();
    sets.steps.extend(steps);
}
