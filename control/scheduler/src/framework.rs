//! The extension points for plugins, as in kube-scheduler's scheduling framework (KEP-624).

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::Client;

use crate::node_info::NodeInfo;
use crate::pod_info::{PodInfo, PodResources};
use crate::snapshot::Snapshot;

/// The best score that a plugin can give a node.
pub const SCORE_MAX: i64 = 100;

/// A cluster change that may make a pod schedulable. The snapshot already contains it.
#[derive(Clone, Copy, Debug)]
pub enum ClusterEvent<'a> {
    /// A node was added, or its labels, taints, resources or features changed.
    Node(&'a NodeInfo),
    /// A node was removed.
    NodeRemoved,
    /// A pod was assigned to a node, or an assigned pod's labels changed.
    PodAdded(&'a PodResources, &'a NodeInfo),
    /// A pod left a node or lost its nomination, or its labels changed or its requests shrank from
    /// these.
    PodRemoved(&'a PodResources, &'a NodeInfo),
    /// An object that a plugin [watches](crate::Handle::watch) was added, changed or deleted.
    Object {
        /// Its kind, e.g. `PersistentVolume`.
        kind: &'static str,
        /// Its namespace; empty if it has none.
        namespace: &'a str,
        /// Its name.
        name: &'a str,
    },
}

/// The variants of [`ClusterEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub enum EventKind {
    Node,
    NodeRemoved,
    PodAdded,
    PodRemoved,
    Object(&'static str),
}

impl ClusterEvent<'_> {
    pub(crate) fn kind(&self) -> EventKind {
        match self {
            Self::Node(_) => EventKind::Node,
            Self::NodeRemoved => EventKind::NodeRemoved,
            Self::PodAdded(..) => EventKind::PodAdded,
            Self::PodRemoved(..) => EventKind::PodRemoved,
            Self::Object { kind, .. } => EventKind::Object(kind),
        }
    }
}

/// Why a plugin rejects a pod, or a pod on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Stored separately, so that most refusals do not allocate.
    first: Cow<'static, str>,
    others: Vec<Cow<'static, str>>,
    /// Whether the removal of pods from the node may help.
    pub is_resolvable: bool,
}

impl Refusal {
    /// Upstream's `Unschedulable`: preemption may help.
    pub fn unschedulable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self {
            first: reason.into(),
            others: Vec::new(),
            is_resolvable: true,
        }
    }

    /// Upstream's `UnschedulableAndUnresolvable`: preemption does not help.
    pub fn unresolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self {
            is_resolvable: false,
            ..Self::unschedulable(reason)
        }
    }

    /// Adds the reasons of a refusal to a verdict.
    pub fn add_to(self, verdict: &mut Verdict) {
        match verdict {
            Ok(()) => *verdict = Err(self),
            Err(earlier) => {
                earlier.is_resolvable &= self.is_resolvable;
                earlier.others.push(self.first);
                earlier.others.extend(self.others);
            }
        }
    }

    /// The reasons. The pod's event counts the nodes of each.
    pub fn reasons(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.first)
            .chain(&self.others)
            .map(AsRef::as_ref)
    }

    /// All reasons in one line.
    pub fn message(&self) -> String {
        self.reasons().collect::<Vec<_>>().join(", ")
    }
}

/// A plugin's decision about a pod, or about a pod on a node.
pub type Verdict = Result<(), Refusal>;

/// Filter: checks a node, using the results of PreFilter.
///
/// For preemption and for nominated pods, the node is a copy with fewer or more pods than it has in
/// the snapshot: see [`NodeInfo::simulated`].
pub type NodeFilter<'a> = Box<dyn Fn(&NodeInfo) -> Verdict + 'a>;

/// The result of PreFilter. `Ok(None)` means that the pod fits on every node.
pub type PreFilterResult<'a> = Result<Option<NodeFilter<'a>>, Refusal>;

/// Score: rates a node, using the results of PreScore. Higher is better.
pub type NodeScore<'a> = Box<dyn Fn(&NodeInfo) -> i64 + 'a>;

/// Plugin state for one scheduling attempt: at most one value of each type.
#[derive(Clone, Default)]
pub struct CycleState(Vec<Arc<dyn Any + Send + Sync>>);

impl CycleState {
    /// Stores a value, replacing any earlier one of its type.
    pub fn write<T: Any + Send + Sync>(&mut self, value: T) {
        self.0.retain(|it| !it.is::<T>());
        self.0.push(Arc::new(value));
    }

    /// The value of a type.
    pub fn read<T: Any>(&self) -> Option<&T> {
        self.0.iter().find_map(|it| it.downcast_ref())
    }
}

/// The inputs of the pure extension points.
#[derive(Clone, Copy)]
pub struct Cycle<'a> {
    /// The pod that needs a node.
    pub pod: &'a PodInfo,
    /// The state that the plugins observed for the pod.
    pub state: &'a CycleState,
    /// The nodes and their pods.
    pub snapshot: &'a Snapshot,
}

/// The inputs of the extension points that may wait and write.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    /// A client with the scheduler's permissions.
    pub client: &'a Client,
    /// The pod that needs a node.
    pub pod: &'a PodInfo,
    /// The state that the plugins observed and reserved for the pod.
    pub state: &'a CycleState,
}

/// The result of PostFilter. Both messages are added to the pod's condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostFilterResult {
    /// The plugin did nothing, so the next one tries. Preemption is the last.
    Unchanged(Option<String>),
    /// The plugin changed something that may let the pod fit later.
    Changed(String),
}

/// A plugin. Its methods are the extension points, in the order in which they run. A method is only
/// called if the plugin's [`Registration`](crate::Registration) names its point.
///
/// The methods that get the snapshot or a node, and `pre_enqueue`, run while the snapshot is
/// locked. They may read informers, but must not call `Informer::record`, whose handlers need the
/// lock.
#[allow(unused_variables)]
pub trait Plugin: Send + Sync + 'static {
    /// The events after which a pod that this plugin rejected may fit.
    fn events_to_register(&self) -> &'static [EventKind] {
        &[EventKind::Node]
    }

    /// The queueing hint: whether one such event may help this pod.
    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, snapshot: &Snapshot) -> bool {
        true
    }

    /// PreEnqueue: whether the pod may enter the active queue.
    ///
    /// # Errors
    /// A [`Refusal`] if the pod must wait.
    fn pre_enqueue(&self, pod: &PodInfo) -> Verdict {
        Ok(())
    }

    /// Reads from informers the state that the later points need for the pod. Always runs.
    fn observe(&self, pod: &PodInfo, state: &mut CycleState) {}

    /// PreFilter: the only nodes where the pod can fit, if the plugin knows them.
    fn node_names(&self, cycle: Cycle<'_>) -> Option<BTreeSet<String>> {
        None
    }

    /// PreFilter: checks the pod before any node, and returns the Filter for the nodes.
    ///
    /// # Errors
    /// A [`Refusal`] if the pod fits on no node.
    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        Ok(None)
    }

    /// PostFilter: runs when no node fits. Blocks the next pod.
    fn post_filter<'a>(&'a self, attempt: Attempt<'a>) -> BoxFuture<'a, PostFilterResult> {
        Box::pin(async { PostFilterResult::Unchanged(None) })
    }

    /// PreScore: returns the Score for the nodes that fit. `None` if the plugin has no preference.
    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, nodes: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        None
    }

    /// Scales the scores of all nodes to the range from 0 to [`SCORE_MAX`], if needed.
    fn normalize(&self, scores: &mut [i64]) {}

    /// Reserve: reserves what the pod needs besides node resources, before the next pod is
    /// scheduled.
    ///
    /// # Errors
    /// The reservation failed.
    fn reserve(
        &self,
        pod: &PodInfo,
        state: &mut CycleState,
        node: &NodeInfo,
    ) -> Result<(), String> {
        Ok(())
    }

    /// Undoes `reserve` and `pre_bind` after a failure. It is also called if they did not run.
    fn unreserve<'a>(&'a self, attempt: Attempt<'a>, node: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Permit: waits until the pod may be bound, without blocking other pods. The future is dropped
    /// if the pod is deleted, or after 15 minutes.
    fn permit<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// PreBind: prepares the binding, e.g. a volume, without blocking other pods. The future is
    /// dropped if the pod is deleted.
    fn pre_bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Bind: binds the pod. `Ok(false)` leaves it to the next plugin.
    fn bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async { Ok(false) })
    }

    /// PostBind: the pod was bound.
    fn post_bind(&self, attempt: Attempt<'_>, node: &str) {}
}

/// Scales scores so that the highest is [`SCORE_MAX`], as most plugins' `normalize` does.
pub fn scale_to_highest(scores: &mut [i64]) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    if highest > 0 {
        scores
            .iter_mut()
            .for_each(|score| *score = *score * SCORE_MAX / highest);
    }
}

/// The result of a PreFilter whose Filter has only one reason to reject a node.
///
/// # Errors
/// Never fails.
pub fn filter_by<'a>(
    refusal: Refusal,
    fits: impl Fn(&NodeInfo) -> bool + 'a,
) -> PreFilterResult<'a> {
    Ok(Some(Box::new(move |node| {
        if fits(node) {
            Ok(())
        } else {
            Err(refusal.clone())
        }
    })))
}
