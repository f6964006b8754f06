//! A DaemonSet's status.

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::DaemonSetStatus;

use super::plan::{Daemon, DaemonNode};
use super::pods::Placement;
use super::rollout::desired;
use crate::pod;

/// Returns the new status, and the time until the next ready pod becomes available. The oldest pod
/// of a node counts.
pub(super) fn plan(
    daemon: &Daemon<'_>,
    nodes: &[DaemonNode<'_>],
) -> (DaemonSetStatus, Option<SignedDuration>) {
    let pods: Vec<_> = desired(nodes)
        .filter_map(|node| node.pods.first().copied())
        .collect();
    let waits: Vec<_> = pods
        .iter()
        .filter_map(|pod| daemon.available_in(pod))
        .collect();
    let desired_count = count(desired(nodes).count());
    let available = count(waits.iter().filter(|wait| wait.is_zero()).count());
    let unwanted = nodes
        .iter()
        .filter(|node| node.placement != Placement::Run && !node.pods.is_empty());
    let known = daemon.set.status.clone().unwrap_or_default();
    let status = DaemonSetStatus {
        observed_generation: daemon.set.metadata.generation,
        desired_number_scheduled: desired_count,
        current_number_scheduled: count(pods.len()),
        number_misscheduled: count(unwanted.count()),
        number_ready: count(pods.iter().filter(|pod| pod::is_ready(pod)).count()),
        updated_number_scheduled: Some(count(
            pods.iter().filter(|pod| daemon.is_updated(pod)).count(),
        )),
        number_available: Some(available),
        number_unavailable: Some(desired_count - available),
        collision_count: known.collision_count,
        conditions: known.conditions,
    };
    // A pod that waits to become available may be one of two on its node.
    let pods = nodes.iter().flat_map(|node| &node.pods);
    let waits = pods
        .filter_map(|pod| daemon.available_in(pod))
        .filter(|wait| !wait.is_zero());
    (status, waits.min())
}

fn count(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}
