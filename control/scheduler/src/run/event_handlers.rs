//! Updates the snapshot and the queue from the informers.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use skep_informer::{Informer, Informers, Watchable};
use tokio::time::Instant;

use super::Shared;
use super::state::State;
use crate::framework::ClusterEvent;
use crate::handle::Handle;
use crate::pod_info::{PodInfo, PodResources};
use crate::profile::profile_of;

/// An object before and after a change. One of them exists.
type Handler<K> = fn(&Shared, &mut State, Option<&Arc<K>>, Option<&Arc<K>>);

/// Starts following the cluster, and waits for the initial sync. Returns false if the process stops
/// first.
pub(super) async fn follow(shared: &Arc<Shared>, informers: &Informers, handle: &Handle) -> bool {
    let to = Arc::downgrade(shared);
    handle.listen(move |event| {
        if let Some(shared) = to.upgrade() {
            shared.change(|state| state.on_event(event));
        }
    });
    let replays = [
        add_handler(shared, informers.get(), on_namespace),
        add_handler(shared, informers.get(), on_budget),
        add_handler(shared, informers.get(), on_node),
        add_handler(shared, informers.get(), on_pod),
    ];
    let is_synced = informers.synced().await;
    replays
        .into_iter()
        .filter(|_| is_synced)
        .for_each(|replay| replay());
    is_synced
}

/// Returns a function that replays all objects to the handler. The informer may already have synced
/// for another component.
fn add_handler<K: Watchable>(
    shared: &Arc<Shared>,
    informer: Informer<K>,
    handler: Handler<K>,
) -> Box<dyn FnOnce() + Send> {
    let to = Arc::downgrade(shared);
    informer.on_change(move |change| {
        if let Some(shared) = to.upgrade() {
            shared
                .change(|state| handler(&shared, state, change.old.as_ref(), change.new.as_ref()));
        }
    });
    let shared = Arc::clone(shared);
    Box::new(move || {
        for (namespace, name) in informer.names() {
            // Read under the lock, so that an object is never replayed after an event for a later
            // version.
            let replay = |state: &mut State| {
                informer
                    .get(&namespace, &name)
                    .map(|object| handler(&shared, state, None, Some(&object)))
            };
            if let Err(error) = skep_supervisor::catch(|| shared.with(replay)) {
                tracing::error!(
                    namespace,
                    name,
                    %error,
                    "event handler failed; ignoring this object"
                );
            }
        }
    })
}

fn on_namespace(
    _: &Shared,
    state: &mut State,
    old: Option<&Arc<Namespace>>,
    new: Option<&Arc<Namespace>>,
) {
    let Some(name) = new.or(old).map(|namespace| namespace.name_any()) else {
        return;
    };
    state
        .snapshot
        .set_namespace(&name, new.map(|namespace| namespace.labels().clone()));
    state.on_event(ClusterEvent::Object {
        kind: "Namespace",
        namespace: "",
        name: &name,
    });
}

fn on_budget(
    _: &Shared,
    state: &mut State,
    old: Option<&Arc<PodDisruptionBudget>>,
    new: Option<&Arc<PodDisruptionBudget>>,
) {
    let Some(latest) = new.or(old) else { return };
    state.budgets.set(
        &latest.namespace().unwrap_or_default(),
        &latest.name_any(),
        new.map(Arc::as_ref),
    );
}

fn on_node(_: &Shared, state: &mut State, old: Option<&Arc<Node>>, new: Option<&Arc<Node>>) {
    let Some(latest) = new.or(old) else { return };
    state.set_node(&latest.name_any(), new.map(Arc::as_ref));
}

fn on_pod(shared: &Shared, state: &mut State, old: Option<&Arc<Pod>>, new: Option<&Arc<Pod>>) {
    fn uid(pod: &Pod) -> &str {
        pod.metadata.uid.as_deref().unwrap_or_default()
    }
    if let (Some(old), None) = (old, new) {
        state.remove_pod(uid(old));
    }
    let Some(pod) = new else { return };
    match bound_to(pod) {
        _ if is_terminal(pod) => state.remove_pod(uid(pod)),
        Some(node) => {
            state.queue.remove(uid(pod));
            state.set_pod(PodResources::new(pod), node, false);
        }
        // The event for another component's write can arrive after the one for the binding.
        None if state
            .snapshot
            .pod(uid(pod))
            .is_some_and(|placed| !placed.is_assumed) => {}
        None if pod.metadata.deletion_timestamp.is_some() => state.remove_pod(uid(pod)),
        None => {
            let Some(profile) = profile_of(&shared.profiles, pod) else {
                return;
            };
            if old.is_some_and(|old| schedulable_part(old) == schedulable_part(pod)) {
                return;
            }
            let info = PodInfo::new(Arc::clone(pod));
            let is_known = state.queue.contains(uid(pod));
            if is_known || state.snapshot.pod(uid(pod)).is_none() {
                state
                    .queue
                    .add_or_update(info.clone(), profile, Instant::now());
            }
            // An earlier scheduler process may have nominated the pod.
            if let Some(node) = nominated_to(pod).filter(|_| !is_known) {
                state.nominate(&info, node);
            }
        }
    }
}

/// A pod that ended uses no resources.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(crate) fn bound_to(pod: &Pod) -> Option<&str> {
    pod.spec
        .as_ref()?
        .node_name
        .as_deref()
        .filter(|node| !node.is_empty())
}

pub(crate) fn nominated_to(pod: &Pod) -> Option<&str> {
    pod.status
        .as_ref()?
        .nominated_node_name
        .as_deref()
        .filter(|node| !node.is_empty())
}

/// The fields of a pending pod that plugins use. The scheduler's own condition must not requeue it.
fn schedulable_part(pod: &Pod) -> impl PartialEq + use<'_> {
    let claims = pod.status.as_ref().map(|status| {
        (
            &status.resource_claim_statuses,
            &status.extended_resource_claim_status,
        )
    });
    (
        &pod.metadata.uid,
        &pod.metadata.labels,
        &pod.metadata.owner_references,
        &pod.spec,
        claims,
    )
}
