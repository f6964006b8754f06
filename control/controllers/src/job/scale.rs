//! How many pods a Job creates or deletes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::backoff::{self, Failures, ended_at};
use super::tally::{Member, Tally, is_indexed, is_suspended, replaces_only_failed};
use super::template::{completion_index, failures, indexed_pod, plain_pod};
use crate::pod_control::burst;
use crate::replicaset::plan::BURST_REPLICAS;
use crate::replicaset::rank::rank_for_deletion;

/// Pods to create or delete. One reconcile does not do both.
#[derive(Default)]
pub(super) struct Scaling {
    pub(super) create: Vec<Pod>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// The time until the backoff of a failure is over.
    pub(super) wait: Option<SignedDuration>,
}

/// Plans the pods of a running Job.
pub(super) fn plan_scaling(
    job: &Job,
    tally: &Tally<'_>,
    last_failures: &BTreeMap<i32, &Member<'_>>,
    job_failures: Failures,
    now: Timestamp,
) -> Scaling {
    let active = tally.active().count();
    let wanted = wanted_pods(tally, active);
    let mut delete = surplus(tally, active.saturating_sub(wanted), now);
    if !delete.is_empty() {
        delete.truncate(BURST_REPLICAS);
        return Scaling {
            delete,
            ..Scaling::default()
        };
    }
    let terminating = if replaces_only_failed(tally.spec) {
        tally.terminating().count()
    } else {
        0
    };
    let missing = wanted.saturating_sub(active + terminating);
    if missing == 0 {
        return Scaling::default();
    }
    let missing = missing.min(burst(&tally.spec.template, BURST_REPLICAS));
    if tally.spec.backoff_limit_per_index.is_none() {
        let wait = job_failures.wait(now);
        if !wait.is_zero() {
            return Scaling {
                wait: Some(wait),
                ..Scaling::default()
            };
        }
    }
    if !is_indexed(tally.spec) {
        return Scaling {
            create: vec![plain_pod(job); missing],
            ..Scaling::default()
        };
    }
    let mut wait: Option<SignedDuration> = None;
    let mut is_due = |index: &i32| {
        let Some(last) = last_failures.get(index) else {
            return true;
        };
        let count = u32::try_from(failures(&last.pod).total())
            .unwrap_or(0)
            .saturating_add(1);
        let left = backoff::wait(count, ended_at(&last.pod), now);
        if !left.is_zero() {
            wait = Some(wait.map_or(left, |shortest| shortest.min(left)));
        }
        left.is_zero()
    };
    let indexes: Vec<i32> = pending_indexes(tally)
        .filter(|index| is_due(index))
        .take(missing)
        .collect();
    let create = indexes
        .into_iter()
        .map(|index| indexed_pod(job, index, last_failures.get(&index).copied()))
        .collect();
    Scaling {
        create,
        delete: Vec::new(),
        wait,
    }
}

/// How many pods should run at once.
fn wanted_pods(tally: &Tally<'_>, active: usize) -> usize {
    let parallelism = tally.spec.parallelism.unwrap_or(1);
    let wanted = match tally.spec.completions {
        _ if is_suspended(tally.spec) => 0,
        // After the first success, no pod is replaced.
        None if tally.succeeded > 0 => return active,
        None => parallelism,
        Some(completions) => completions.saturating_sub(tally.succeeded).min(parallelism),
    };
    usize::try_from(wanted).unwrap_or(0)
}

/// The active pods to delete: at least `excess`, and all that have no index of their own.
fn surplus(tally: &Tally<'_>, excess: usize, now: Timestamp) -> Vec<Arc<Pod>> {
    let active: Vec<Arc<Pod>> = tally
        .active()
        .map(|member| Arc::clone(&member.pod))
        .collect();
    let indexes: HashSet<i32> = tally.active().filter_map(|member| member.index).collect();
    let all_differ = !is_indexed(tally.spec) || indexes.len() == active.len();
    if excess == 0 && all_differ {
        return Vec::new();
    }
    let mut ranked = rank_for_deletion(&active, &HashMap::new(), now);
    if all_differ {
        ranked.truncate(excess);
        return ranked;
    }
    // Keep the best pod of each index.
    let mut missing = indexes;
    let (kept, mut delete): (Vec<_>, Vec<_>) = ranked
        .into_iter()
        .rev()
        .partition(|pod| completion_index(pod).is_some_and(|index| missing.remove(&index)));
    let more = excess.saturating_sub(delete.len());
    delete.extend(kept.into_iter().rev().take(more));
    delete
}

/// The indexes that need a pod, in ascending order.
fn pending_indexes(tally: &Tally<'_>) -> impl Iterator<Item = i32> {
    let mut taken: HashSet<i32> = tally.active().filter_map(|member| member.index).collect();
    if replaces_only_failed(tally.spec) {
        taken.extend(tally.terminating().filter_map(|member| member.index));
    }
    let missing = tally.completed.missing(tally.spec.completions.unwrap_or(0));
    missing.filter(move |index| !taken.contains(index) && !tally.failed_indexes.contains(*index))
}
