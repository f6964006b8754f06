//! Updates of a DaemonSet's pods.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::plan::{Changes, Daemon, DaemonNode, is_terminating};
use super::pods::Placement;
use crate::deployment::scaled_value;
use crate::pod::is_ready;

/// `spec.updateStrategy`, with percentages as numbers of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    /// New pods are created when a user deletes old ones.
    OnDelete,
    /// Old pods are deleted first. This many nodes may have no available pod.
    Unavailable(usize),
    /// New pods are created first. This many nodes may have two pods.
    Surge(usize),
}

impl Strategy {
    pub(super) fn of(daemon_set: &DaemonSet, nodes: &[DaemonNode<'_>]) -> Self {
        let strategy = daemon_set.spec.update_strategy.as_ref();
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return Self::OnDelete;
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let desired = i32::try_from(desired(nodes).count()).unwrap_or(i32::MAX);
        let scaled = |value: Option<&IntOrString>, default: i32| {
            let number = value.map_or(default, |value| scaled_value(value, desired, true));
            usize::try_from(number).unwrap_or(0)
        };
        match scaled(rolling.and_then(|rolling| rolling.max_surge.as_ref()), 0) {
            // One must be above 0, or the update could never start.
            0 => Self::Unavailable(
                scaled(
                    rolling.and_then(|rolling| rolling.max_unavailable.as_ref()),
                    1,
                )
                .max(1),
            ),
            surge => Self::Surge(surge),
        }
    }

    pub(super) fn surges(self) -> bool {
        matches!(self, Self::Surge(_))
    }
}

/// The nodes that should have a pod.
pub(super) fn desired<'a, 'b>(
    nodes: &'b [DaemonNode<'a>],
) -> impl Iterator<Item = &'b DaemonNode<'a>> {
    nodes.iter().filter(|node| node.placement == Placement::Run)
}

/// The surplus among a node's running pods. `running` is sorted by age.
pub(super) fn surplus<'a>(
    daemon: &Daemon<'_>,
    strategy: &Strategy,
    running: Vec<&'a Arc<Pod>>,
) -> Vec<&'a Arc<Pod>> {
    if !strategy.surges() {
        return all_but_one(running);
    }
    let (new, mut old): (Vec<_>, Vec<_>) =
        running.into_iter().partition(|pod| daemon.is_updated(pod));
    // An old pod stays until a new one is available, as long as it is ready itself.
    let is_needed = new.is_empty()
        || old.iter().any(|pod| is_ready(pod)) && !new.iter().any(|pod| daemon.is_available(pod));
    if is_needed {
        old = all_but_one(old);
    }
    old.extend(all_but_one(new));
    old
}

/// Leaves out the first ready pod, or the first one if none is ready.
fn all_but_one(mut pods: Vec<&Arc<Pod>>) -> Vec<&Arc<Pod>> {
    if !pods.is_empty() {
        pods.remove(pods.iter().position(|pod| is_ready(pod)).unwrap_or(0));
    }
    pods
}

/// Plans the next step of a rolling update. Each node has at most one old and one new pod.
pub(super) fn plan<'a>(
    daemon: &Daemon<'_>,
    strategy: &Strategy,
    nodes: &[DaemonNode<'a>],
    changes: &mut Changes<'a>,
) {
    let (Strategy::Unavailable(bound) | Strategy::Surge(bound)) = *strategy else {
        return;
    };
    // Nodes with an update in progress.
    let mut busy = 0;
    let mut candidates = Vec::new();
    for node in nodes {
        let new = alive(node).find(|pod| daemon.is_updated(pod));
        let old = alive(node).find(|pod| !daemon.is_updated(pod));
        match (new, old) {
            _ if node.placement != Placement::Run => {
                busy += usize::from(new.is_some() && old.is_some());
            }
            (None, Some(old)) if daemon.is_available(old) => candidates.push((node.name, old)),
            // Replacing a pod that is not available makes nothing worse.
            (None, Some(old)) => {
                replace(strategy, node.name, old, changes);
                busy += 1;
            }
            (_, None) if strategy.surges() => {}
            (Some(new), None) if daemon.is_available(new) => {}
            _ => busy += 1,
        }
    }
    for (node, old) in candidates.into_iter().take(bound.saturating_sub(busy)) {
        replace(strategy, node, old, changes);
    }

    // Old pods on nodes that get no new pod are deleted once enough others are available.
    let available = nodes
        .iter()
        .filter(|node| alive(node).any(|pod| daemon.is_available(pod)))
        .count();
    let stay = nodes
        .iter()
        .filter(|node| node.placement == Placement::Stay);
    let old = stay.flat_map(alive).filter(|pod| !daemon.is_updated(pod));
    let (spare, broken): (Vec<_>, Vec<_>) = old.partition(|pod| daemon.is_available(pod));
    changes.delete.extend(
        spare
            .into_iter()
            .take(available.saturating_sub(desired(nodes).count()))
            .chain(broken),
    );
}

/// The pods of a node that are not being deleted.
fn alive<'a>(node: &DaemonNode<'a>) -> impl Iterator<Item = &'a Arc<Pod>> {
    node.pods.iter().copied().filter(|pod| !is_terminating(pod))
}

/// Begins to replace a pod.
fn replace<'a>(strategy: &Strategy, node: &'a str, old: &'a Arc<Pod>, changes: &mut Changes<'a>) {
    match strategy {
        Strategy::Surge(_) => changes.create.push(node),
        _ => changes.delete.push(old),
    }
}
