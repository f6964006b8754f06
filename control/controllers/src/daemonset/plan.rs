//! Decides which pods a DaemonSet creates and deletes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::pods::{Placement, is_updated, new_pod, pod_spec, target_node};
use super::{rollout, status};
use crate::history::{self, History, Versioned, revision_of};
use crate::objects::name;
use crate::owner::claim;
use crate::pod;
use crate::pod_control::burst;

/// How many pods one reconcile may create or delete.
const BURST: usize = 250;

/// A DaemonSet, its pods and all nodes.
pub(crate) struct Observed {
    pub(crate) daemon_set: Arc<DaemonSet>,
    /// Its pods, and those without a controller that it may select.
    pub(crate) pods: Vec<Arc<Pod>>,
    /// Its revisions, and those without a controller that it may select.
    pub(crate) revisions: Vec<Arc<ControllerRevision>>,
    pub(crate) nodes: Vec<Arc<Node>>,
    /// Nodes that are in backoff after a pod failure, with the remaining delay.
    pub(crate) backoff: HashMap<String, SignedDuration>,
    pub(crate) now: Timestamp,
}

pub(crate) struct Plan {
    pub(crate) adopt: Vec<Arc<Pod>>,
    pub(crate) release: Vec<Arc<Pod>>,
    pub(crate) history: History,
    pub(crate) create: Vec<Pod>,
    pub(crate) delete: Vec<Arc<Pod>>,
    pub(crate) status: DaemonSetStatus,
    /// The time until a pod becomes available, or a failed one can be replaced.
    pub(crate) again_in: Option<SignedDuration>,
}

impl Versioned for DaemonSet {
    const HASH: &'static str = history::REVISION;

    fn selector(&self) -> &LabelSelector {
        &self.spec.selector
    }

    fn template(&self) -> &PodTemplateSpec {
        &self.spec.template
    }

    fn history_limit(&self) -> Option<i32> {
        self.spec.revision_history_limit
    }

    fn collisions(&self) -> Option<i32> {
        self.status.as_ref()?.collision_count
    }

    fn pod_label(revision: &ControllerRevision) -> &str {
        let hash = revision
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(Self::HASH));
        hash.map_or_else(|| name(revision), String::as_str)
    }
}

/// A DaemonSet with values derived from its spec.
pub(super) struct Daemon<'a> {
    pub(super) set: &'a DaemonSet,
    spec: PodSpec,
    /// The value of the label [`history::REVISION`] in up-to-date pods.
    revision: &'a str,
    pub(super) now: Timestamp,
}

impl Daemon<'_> {
    pub(super) fn is_updated(&self, pod: &Pod) -> bool {
        is_updated(self.set, pod, self.revision)
    }

    pub(super) fn is_available(&self, pod: &Pod) -> bool {
        self.available_in(pod).is_some_and(|left| left.is_zero())
    }

    /// The time until a ready pod is available.
    pub(super) fn available_in(&self, pod: &Pod) -> Option<SignedDuration> {
        pod::available_in(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }
}

/// A node and its daemon pods.
pub(super) struct DaemonNode<'a> {
    pub(super) name: &'a str,
    pub(super) placement: Placement,
    /// Bound ones first, then by age, oldest first.
    pub(super) pods: Vec<&'a Arc<Pod>>,
}

/// The changes on some nodes.
#[derive(Default)]
pub(super) struct Changes<'a> {
    /// The names of nodes that get a pod.
    pub(super) create: Vec<&'a str>,
    pub(super) delete: Vec<&'a Arc<Pod>>,
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let set = observed.daemon_set.as_ref();
    let claims = claim(&set.metadata, &set.spec.selector, &observed.pods);
    let live: BTreeSet<&str> = claims.owned.iter().map(|pod| revision_of(pod)).collect();
    let history = history::plan(set, &observed.revisions, &live);
    let revision = DaemonSet::pod_label(&history.update);
    let daemon = Daemon {
        set,
        spec: pod_spec(set),
        revision,
        now: observed.now,
    };

    let mut by_node: HashMap<&str, Vec<&Arc<Pod>>> = HashMap::new();
    // Ignore terminated pods that only wait for a finalizer.
    for pod in claims
        .owned
        .iter()
        .filter(|pod| !(pod::is_terminal(pod) && is_terminating(pod)))
    {
        by_node
            .entry(target_node(pod).unwrap_or_default())
            .or_default()
            .push(pod);
    }
    let mut nodes: Vec<DaemonNode<'_>> = Vec::with_capacity(observed.nodes.len());
    for node in &observed.nodes {
        let mut pods = by_node.remove(name(node.as_ref())).unwrap_or_default();
        pods.sort_by(|a, b| age_order(a).cmp(&age_order(b)));
        nodes.push(DaemonNode {
            name: name(node.as_ref()),
            placement: Placement::of(&daemon.spec, node),
            pods,
        });
    }
    nodes.sort_by_key(|node| node.name);

    let mut changes = Changes::default();
    let strategy = rollout::Strategy::of(set, &nodes);
    for node in &nodes {
        plan_node(&daemon, &strategy, node, &observed.backoff, &mut changes);
    }
    // Pods for nodes that no longer exist. If they are bound, the pod garbage collector deletes
    // them.
    let lost = by_node
        .iter()
        .filter(|(node, _)| !node.is_empty())
        .flat_map(|(_, pods)| pods);
    changes
        .delete
        .extend(lost.filter(|pod| pod::node_name(pod).is_none() && !is_terminating(pod)));
    if changes.create.is_empty() && changes.delete.is_empty() {
        rollout::plan(&daemon, &strategy, &nodes, &mut changes);
    }

    let create = changes
        .create
        .iter()
        .take(burst(&set.spec.template, BURST))
        .map(|node| new_pod(set, &daemon.spec, node, revision))
        .collect();
    let delete = changes.delete.into_iter().take(BURST).cloned().collect();
    let (status, available_in) = status::plan(&daemon, &nodes);
    let again_in = observed.backoff.values().copied().chain(available_in).min();
    Plan {
        adopt: claims.adopt,
        release: claims.release,
        create,
        delete,
        status,
        again_in,
        history,
    }
}

/// Plans the pods of one node, apart from updates.
fn plan_node<'a>(
    daemon: &Daemon<'_>,
    strategy: &rollout::Strategy,
    node: &DaemonNode<'a>,
    backoff: &HashMap<String, SignedDuration>,
    changes: &mut Changes<'a>,
) {
    let alive = node.pods.iter().copied().filter(|pod| !is_terminating(pod));
    if node.placement == Placement::Leave {
        changes.delete.extend(alive);
        return;
    }
    let mut running = Vec::new();
    let mut failed = false;
    for pod in alive {
        match pod::phase(pod) {
            // The kubelet may reject every new pod, so back off.
            "Failed" if backoff.contains_key(node.name) => failed = true,
            "Failed" | "Succeeded" => changes.delete.push(pod),
            _ => running.push(pod),
        }
    }
    // With a surge, a new pod need not wait until the old one has terminated.
    let is_free = if strategy.surges() {
        running.is_empty() && !failed
    } else {
        node.pods.is_empty()
    };
    if is_free && node.placement == Placement::Run {
        changes.create.push(node.name);
    }
    changes
        .delete
        .extend(rollout::surplus(daemon, strategy, running));
}

pub(super) fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

fn age_order(pod: &Pod) -> (bool, Option<Timestamp>, &str) {
    (
        pod::node_name(pod).is_none(),
        pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        name(pod),
    )
}

#[cfg(test)]
mod tests;
