//! Updates of a StatefulSet's pods.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};

use super::plan::{Changes, Replicas, is_terminating};
use super::pods::{is_blocked, wanted};
use crate::deployment::scaled_value;
use crate::history::{revision_of, template};
use crate::objects::name;

/// `spec.updateStrategy`, with the current and the update revision.
pub(super) struct Rollout<'a> {
    set: &'a StatefulSet,
    /// Pods are updated only when a user deletes them.
    on_delete: bool,
    /// Pods below this ordinal keep the current revision.
    first: i32,
    /// How many pods may be unavailable during an update.
    max_unavailable: usize,
    current: &'a ControllerRevision,
    update: &'a ControllerRevision,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(
        set: &'a StatefulSet,
        current: &'a ControllerRevision,
        update: &'a ControllerRevision,
    ) -> Self {
        let strategy = set.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let unavailable = unavailable.map_or(1, |value| {
            scaled_value(value, set.spec.replicas.unwrap_or(1), false)
        });
        Self {
            set,
            on_delete: strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete"),
            first: wanted(set)
                .start
                .saturating_add(rolling.and_then(|rolling| rolling.partition).unwrap_or(0)),
            // A small percentage can be less than one pod.
            max_unavailable: usize::try_from(unavailable).unwrap_or(0).max(1),
            current,
            update,
        }
    }

    /// The names of the current revision and of the new one. They are the same if no update is
    /// under way.
    pub(super) fn revisions(&self) -> (&'a str, &'a str) {
        (name(self.current), name(self.update))
    }

    /// The template of a new pod, and the name of its revision.
    pub(super) fn revision_for(&self, ordinal: i32) -> (Cow<'a, PodTemplateSpec>, &'a str) {
        let keeps = ordinal < self.first && name(self.current) != name(self.update);
        match template(self.current).filter(|_| keeps) {
            Some(template) => (Cow::Owned(template), name(self.current)),
            None => (Cow::Borrowed(&self.set.spec.template), name(self.update)),
        }
    }

    /// Whether a pod is to be replaced by one of the new revision.
    fn is_outdated(&self, ordinal: i32, pod: &Pod) -> bool {
        !self.on_delete && ordinal >= self.first && revision_of(pod) != name(self.update)
    }

    /// Whether an outdated pod can be replaced before it is available: it cannot run, or it is from
    /// an abandoned update.
    pub(super) fn is_abandoned(&self, ordinal: i32, pod: &Pod) -> bool {
        self.is_outdated(ordinal, pod)
            && (is_blocked(pod) || revision_of(pod) != name(self.current))
    }
}

impl Replicas<'_> {
    /// Plans the next step of a rolling update: deletes outdated pods, the highest ordinal first.
    pub(super) fn plan_update(&self, changes: &mut Changes) {
        let present = || {
            self.pods
                .range(self.wanted.clone())
                .rev()
                .filter(|(_, pod)| !is_terminating(pod))
        };
        let missing = self.wanted.len() - present().count();
        let is_outdated = |ordinal: i32, pod: &Pod| self.rollout.is_outdated(ordinal, pod);
        let unavailable = || present().filter(|(_, pod)| !self.is_available(pod));
        let mut unavailable_count = missing + unavailable().count();
        let mut replaced = missing
            + unavailable()
                .filter(|(ordinal, pod)| !is_outdated(**ordinal, pod))
                .count();
        for (_, pod) in present().filter(|(ordinal, pod)| is_outdated(**ordinal, pod)) {
            let is_available = self.is_available(pod);
            let bound = if is_available {
                unavailable_count
            } else {
                replaced
            };
            if bound < self.rollout.max_unavailable {
                changes.delete.push(Arc::clone(pod));
                unavailable_count += usize::from(is_available);
                replaced += 1;
            }
        }
    }
}
