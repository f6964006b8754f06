//! A StatefulSet's status.

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::StatefulSetStatus;
use k8s_openapi::api::core::v1::Pod;

use super::plan::{Replicas, is_terminating};
use crate::history::revision_of;
use crate::pod;

/// Returns the new status, and the time until the next ready pod becomes available.
pub(super) fn plan(replicas: &Replicas<'_>) -> (StatefulSetStatus, Option<SignedDuration>) {
    let set = replicas.set;
    let count = |counts: &dyn Fn(&Pod) -> bool| {
        i32::try_from(replicas.pods.values().filter(|pod| counts(pod)).count()).unwrap_or(i32::MAX)
    };
    let (mut current, update) = replicas.rollout.revisions();
    let of_revision =
        |revision: &str| count(&|pod| !is_terminating(pod) && revision_of(pod) == revision);
    let total = count(&|_| true);
    let ready = count(&|pod| pod::phase(pod) == "Running" && pod::is_ready(pod));
    let updated = of_revision(update);
    // The update is complete.
    if [total, ready, updated] == [set.spec.replicas.unwrap_or(1); 3] {
        current = update;
    }
    let known = set.status.clone().unwrap_or_default();
    let status = StatefulSetStatus {
        observed_generation: set.metadata.generation,
        replicas: total,
        ready_replicas: Some(ready),
        available_replicas: Some(count(&|pod| {
            replicas
                .available_in(pod)
                .is_some_and(|left| left.is_zero())
        })),
        current_replicas: Some(of_revision(current)),
        updated_replicas: Some(updated),
        current_revision: Some(current.to_owned()),
        update_revision: Some(update.to_owned()),
        collision_count: known.collision_count,
        conditions: known.conditions,
    };
    let waits = replicas
        .pods
        .values()
        .filter_map(|pod| replicas.available_in(pod))
        .filter(|left| !left.is_zero());
    (status, waits.min())
}
