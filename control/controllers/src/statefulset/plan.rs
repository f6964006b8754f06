//! Decides which pods and claims a StatefulSet creates and deletes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};

use super::pods::{identity, is_blocked, new_pod, ordinal, pod_name, wanted};
use super::rollout::Rollout;
use super::{claims, status};
use crate::history::{self, History, Versioned, revision_of};
use crate::objects::name;
use crate::owner::{claim, is_controlled_by};
use crate::pod;

/// How many pods one reconcile may create.
const BURST: usize = 500;

/// The maximum number of pods that one reconcile creates. The spec has the templates of both pods
/// and claims.
pub(super) fn burst(set: &StatefulSet) -> usize {
    let claims = set.spec.volume_claim_templates.as_ref().map_or(0, Vec::len);
    crate::pod_control::burst(&set.spec, (2 * BURST / claims.max(2)).max(1))
}

/// A StatefulSet, its pods and claims.
pub(crate) struct Observed {
    pub(crate) set: Arc<StatefulSet>,
    /// Its pods, and those without a controller that it may select.
    pub(crate) pods: Vec<Arc<Pod>>,
    /// Its revisions, and those without a controller that it may select.
    pub(crate) revisions: Vec<Arc<ControllerRevision>>,
    /// The claims of its present and future pods, by name.
    pub(crate) claims: HashMap<String, Arc<PersistentVolumeClaim>>,
    pub(crate) now: Timestamp,
}

pub(crate) struct Plan {
    pub(crate) adopt: Vec<Arc<Pod>>,
    pub(crate) release: Vec<Arc<Pod>>,
    pub(crate) history: History,
    pub(crate) changes: Changes,
    pub(crate) status: StatefulSetStatus,
    /// The time until the next ready pod becomes available.
    pub(crate) available_in: Option<SignedDuration>,
}

/// Changes of pods and claims.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) create_claims: Vec<PersistentVolumeClaim>,
    /// Claims with their new owners.
    pub(crate) own_claims: Vec<(Arc<PersistentVolumeClaim>, Vec<OwnerReference>)>,
    /// Adopted pods, with the labels that they lack.
    pub(crate) label: Vec<(Arc<Pod>, BTreeMap<String, String>)>,
    pub(crate) create: Vec<Pod>,
    pub(crate) delete: Vec<Arc<Pod>>,
}

impl Versioned for StatefulSet {
    const HASH: &'static str = "controller.kubernetes.io/hash";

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
        name(revision)
    }
}

/// A StatefulSet, and its pods by ordinal.
pub(super) struct Replicas<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) pods: BTreeMap<i32, &'a Arc<Pod>>,
    /// The ordinals that should have a pod.
    pub(super) wanted: Range<i32>,
    pub(super) rollout: Rollout<'a>,
    claims: &'a HashMap<String, Arc<PersistentVolumeClaim>>,
    now: Timestamp,
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let set = observed.set.as_ref();
    let mut claims = claim(&set.metadata, &set.spec.selector, &observed.pods);
    // The set owns only pods whose names match.
    let is_member = |pod: &Arc<Pod>| ordinal(set, pod).is_some();
    claims.adopt.retain(is_member);
    let own_uid = set.metadata.uid.as_deref().unwrap_or_default();
    let strays = claims
        .owned
        .iter()
        .filter(|pod| !is_member(pod) && is_controlled_by(&pod.metadata, own_uid));
    claims.release.extend(strays.cloned());
    claims.owned.retain(is_member);

    let known = set
        .status
        .as_ref()
        .and_then(|status| status.current_revision.as_deref())
        .unwrap_or_default();
    let live: BTreeSet<&str> = claims
        .owned
        .iter()
        .map(|pod| revision_of(pod))
        .chain([known])
        .collect();
    let history = history::plan(set, &observed.revisions, &live);
    let current = observed
        .revisions
        .iter()
        .find(|revision| name(revision.as_ref()) == known);

    let replicas = Replicas {
        set,
        pods: claims
            .owned
            .iter()
            .filter_map(|pod| Some((ordinal(set, pod)?, pod)))
            .collect(),
        wanted: wanted(set),
        rollout: Rollout::new(
            set,
            current.map_or(&history.update, |current| current),
            &history.update,
        ),
        claims: &observed.claims,
        now: observed.now,
    };
    let mut changes = Changes::default();
    match set.spec.pod_management_policy.as_deref() {
        _ if set.metadata.deletion_timestamp.is_some() => {}
        Some("Parallel") => plan_parallel(&replicas, &mut changes),
        _ => plan_ordered(&replicas, &mut changes),
    }
    let (status, available_in) = status::plan(&replicas);
    Plan {
        adopt: claims.adopt,
        release: claims.release,
        changes,
        status,
        available_in,
        history,
    }
}

/// Plans pods with the policy `Parallel`.
fn plan_parallel(replicas: &Replicas<'_>, changes: &mut Changes) {
    let burst = burst(replicas.set);
    for ordinal in replicas.wanted.clone() {
        if changes.create.len() == burst {
            break;
        }
        replicas.plan_wanted(ordinal, changes);
    }
    replicas.own_surplus_claims(changes);
    replicas
        .surplus()
        .filter(|pod| !is_terminating(pod))
        .for_each(|pod| changes.delete.push(Arc::clone(pod)));
    if changes.delete.is_empty() && changes.create.len() < burst {
        replicas.plan_update(changes);
    }
}

/// Plans pods with the policy `OrderedReady`: each step waits until the one before is complete.
fn plan_ordered(replicas: &Replicas<'_>, changes: &mut Changes) {
    if !replicas
        .wanted
        .clone()
        .all(|ordinal| replicas.plan_wanted(ordinal, changes))
    {
        return;
    }
    replicas.own_surplus_claims(changes);
    let mut surplus = replicas.surplus();
    if let Some(last) = surplus.next() {
        // Pods are deleted one by one. If several run but are not available, wait until only one is
        // left.
        let in_trouble =
            |pod: &Pod| !replicas.is_available(pod) && !pod::is_terminal(pod) && !is_blocked(pod);
        if !is_terminating(last) && (!in_trouble(last) || !surplus.any(|pod| in_trouble(pod))) {
            changes.delete.push(Arc::clone(last));
        }
        return;
    }
    replicas.plan_update(changes);
}

impl Replicas<'_> {
    /// Pods above the wanted number, or below the first ordinal; the highest ordinal first.
    fn surplus(&self) -> impl Iterator<Item = &Arc<Pod>> {
        let surplus = self
            .pods
            .iter()
            .rev()
            .filter(|(ordinal, _)| !self.wanted.contains(ordinal));
        surplus.map(|(_, pod)| *pod)
    }

    pub(super) fn is_available(&self, pod: &Pod) -> bool {
        !is_terminating(pod) && self.available_in(pod).is_some_and(|left| left.is_zero())
    }

    /// The time until a ready pod is available.
    pub(super) fn available_in(&self, pod: &Pod) -> Option<SignedDuration> {
        let is_running = pod::phase(pod) == "Running";
        let min_ready_seconds = self.set.spec.min_ready_seconds.unwrap_or(0);
        pod::available_in(pod, min_ready_seconds, self.now).filter(|_| is_running)
    }

    /// Plans the pod of one ordinal. Returns whether it is available.
    fn plan_wanted(&self, ordinal: i32, changes: &mut Changes) -> bool {
        let Some(pod) = self.pods.get(&ordinal) else {
            let pod_name = pod_name(self.set, ordinal);
            let mut known =
                claims::names(self.set, ordinal).filter_map(|name| self.claims.get(&name));
            if !known.any(|claim| claims::is_stale(claim, &pod_name)) {
                self.create_claims(ordinal, changes);
                let (template, revision) = self.rollout.revision_for(ordinal);
                changes
                    .create
                    .push(new_pod(self.set, ordinal, &template, revision));
            }
            return false;
        };
        self.own_claims(ordinal, pod, false, changes);
        if is_terminating(pod) {
            return false;
        }
        // The next pod of that name can only be created when this one is gone.
        if pod::is_terminal(pod)
            || self.rollout.is_abandoned(ordinal, pod) && !self.is_available(pod)
        {
            changes.delete.push(Arc::clone(pod));
            return false;
        }
        if pod::phase(pod) == "Pending" {
            self.create_claims(ordinal, changes);
        }
        let mut missing = identity(self.set, ordinal);
        missing.retain(|label, value| {
            pod.metadata
                .labels
                .as_ref()
                .and_then(|labels| labels.get(label))
                != Some(value)
        });
        if !missing.is_empty() {
            changes.label.push((Arc::clone(pod), missing));
        }
        self.is_available(pod)
    }

    fn own_surplus_claims(&self, changes: &mut Changes) {
        for (ordinal, pod) in self
            .pods
            .iter()
            .filter(|(ordinal, _)| !self.wanted.contains(ordinal))
        {
            self.own_claims(*ordinal, pod, true, changes);
        }
    }

    /// Creates the claims that are missing.
    fn create_claims(&self, ordinal: i32, changes: &mut Changes) {
        let new = claims::new_claims(self.set, ordinal);
        changes
            .create_claims
            .extend(new.filter(|claim| !self.claims.contains_key(name(claim))));
    }

    fn own_claims(&self, ordinal: i32, pod: &Pod, surplus: bool, changes: &mut Changes) {
        for claim in claims::names(self.set, ordinal).filter_map(|name| self.claims.get(&name)) {
            if let Some(owners) = claims::owners(self.set, claim, pod, surplus) {
                changes.own_claims.push((Arc::clone(claim), owners));
            }
        }
    }
}

pub(super) fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

#[cfg(test)]
mod tests;
