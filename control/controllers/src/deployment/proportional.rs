//! Proportional scaling: when a Deployment is scaled during a rollout, each ReplicaSet gets its
//! share.

use std::cmp::Reverse;

use k8s_openapi::api::apps::v1::ReplicaSet;

use super::annotations::{desired_replicas, max_replicas};
use super::replica_sets::{ReplicaSets, SetIndex, age_order};
use super::settings::{Settings, actual, available, sum, wanted};

/// Scales the ReplicaSets to the Deployment's replicas without continuing the rollout.
pub(crate) fn plan_scale(sets: &mut ReplicaSets<'_>) {
    let active: Vec<SetIndex> = indexes(sets)
        .filter(|index| set_at(sets, *index).is_some_and(|set| wanted(set) > 0))
        .collect();
    let replicas = sets.settings.replicas;
    if active.len() <= 1 {
        let newest = sets.old.len().checked_sub(1).map(SetIndex::Old);
        let only = active
            .first()
            .copied()
            .or_else(|| sets.new.is_some().then_some(SetIndex::New))
            .or(newest);
        if let Some(index) = only {
            sets.scale(index, replicas);
        }
        return;
    }
    if sets
        .new
        .as_ref()
        .is_some_and(|new| is_saturated(new, replicas))
    {
        for index in active.into_iter().filter(|index| *index != SetIndex::New) {
            sets.scale(index, 0);
        }
        return;
    }
    scale_in_proportion(sets, active);
}

fn indexes(sets: &ReplicaSets<'_>) -> impl Iterator<Item = SetIndex> + use<> {
    let new = sets.new.is_some().then_some(SetIndex::New);
    (0..sets.old.len()).map(SetIndex::Old).chain(new)
}

fn set_at<'a>(sets: &'a ReplicaSets<'_>, index: SetIndex) -> Option<&'a ReplicaSet> {
    match index {
        SetIndex::New => sets.new.as_ref(),
        SetIndex::Old(index) => sets.old.get(index),
    }
}

/// Whether the new ReplicaSet has all replicas, and all are available.
fn is_saturated(new: &ReplicaSet, replicas: i32) -> bool {
    wanted(new) == replicas && desired_replicas(new) == Some(replicas) && available(new) == replicas
}

fn scale_in_proportion(sets: &mut ReplicaSets<'_>, mut active: Vec<SetIndex>) {
    let settings = &sets.settings;
    let total = sum(active
        .iter()
        .filter_map(|index| set_at(sets, *index))
        .map(wanted));
    let allowed = if settings.replicas > 0 {
        settings.replicas + settings.max_surge()
    } else {
        0
    };
    let to_add = allowed - total;
    // Larger ReplicaSets first. On a tie, the newer first when scaling up, and the older first when
    // scaling down.
    let by_age = |index: &SetIndex| {
        set_at(sets, *index).map(|set| {
            let (time, name) = age_order(set);
            (time, name.map(str::to_owned))
        })
    };
    let size = |index: &SetIndex| set_at(sets, *index).map_or(0, wanted);
    if to_add > 0 {
        active.sort_by_key(|index| (Reverse(size(index)), Reverse(by_age(index))));
    } else {
        active.sort_by_key(|index| (Reverse(size(index)), by_age(index)));
    }

    let before: i32 = sets
        .deployment
        .status
        .as_ref()
        .and_then(|status| status.replicas)
        .unwrap_or(0);
    let mut added = 0;
    let mut targets = Vec::with_capacity(active.len());
    for index in &active {
        let Some(set) = set_at(sets, *index) else {
            continue;
        };
        let share = if to_add == 0 {
            0
        } else {
            share(set, settings, before, to_add - added)
        };
        added += share;
        targets.push((*index, wanted(set).saturating_add(share)));
    }
    // The largest ReplicaSet gets the rounding difference.
    if let Some((_, first)) = targets.first_mut() {
        *first = first.saturating_add(to_add - added).max(0);
    }
    for (index, replicas) in targets {
        sets.scale(index, replicas);
    }
}

/// How many of the remaining `left` replicas a ReplicaSet gains or loses.
fn share(set: &ReplicaSet, settings: &Settings, status_replicas: i32, left: i32) -> i32 {
    let fraction = fraction(set, settings, status_replicas);
    if left > 0 {
        fraction.clamp(0, left)
    } else {
        fraction.clamp(left, 0)
    }
}

fn fraction(set: &ReplicaSet, settings: &Settings, status_replicas: i32) -> i32 {
    if settings.replicas == 0 {
        return -wanted(set);
    }
    let before = max_replicas(set)
        .filter(|max| *max > 0)
        .unwrap_or(status_replicas.max(actual(set)));
    if before <= 0 {
        return 0;
    }
    let max = i64::from(settings.replicas + settings.max_surge());
    let size = i64::from(wanted(set));
    let before = i64::from(before);
    // Round half up.
    let target = (2 * size * max + before).div_euclid(2 * before);
    i32::try_from(target - size).unwrap_or(0)
}
