//! The ReplicaSets of a Deployment, and the planned changes to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use super::annotations::{
    desired_replicas, replicas_annotations_outdated, revision, set_replicas_annotations,
    set_revision_annotations,
};
use super::conditions::Conditions;
use super::hash::{POD_TEMPLATE_HASH, same_template, template_hash};
use super::settings::{Settings, Strategy, deployment_name, wanted};
use crate::owner::controller_reference;

/// One write to a ReplicaSet.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Create(Box<ReplicaSet>),
    Update {
        new: Box<ReplicaSet>,
        /// `spec.replicas` before.
        from: i32,
    },
    Delete(Arc<ReplicaSet>),
}

/// The ReplicaSets of a Deployment, with all changes planned so far.
pub(crate) struct ReplicaSets<'a> {
    pub(crate) deployment: &'a Deployment,
    pub(crate) settings: Settings,
    pub(crate) new: Option<ReplicaSet>,
    /// By age, oldest first.
    pub(crate) old: Vec<ReplicaSet>,
    /// The highest revision of the old ReplicaSets, plus one.
    pub(crate) next_revision: i64,
    pub(crate) steps: Vec<Step>,
    pub(crate) conditions: Conditions,
    pub(crate) now: Timestamp,
}

impl<'a> ReplicaSets<'a> {
    pub(crate) fn new(
        deployment: &'a Deployment,
        settings: Settings,
        template: &PodTemplateSpec,
        owned: &[Arc<ReplicaSet>],
        now: Timestamp,
    ) -> Self {
        let mut sets: Vec<ReplicaSet> = owned.iter().map(|set| ReplicaSet::clone(set)).collect();
        sets.sort_by(|a, b| age_order(a).cmp(&age_order(b)));
        let is_new = |set: &ReplicaSet| {
            set.spec
                .template
                .as_ref()
                .is_some_and(|own| same_template(own, template))
        };
        // If several ReplicaSets have the template, the oldest is the new one, so that the choice
        // is stable.
        let new = sets.iter().position(is_new).map(|index| sets.remove(index));
        let next_revision = sets
            .iter()
            .map(|set| revision(&set.metadata))
            .max()
            .unwrap_or(0)
            .saturating_add(1);
        let conditions = Conditions::new(
            deployment
                .status
                .as_ref()
                .and_then(|status| status.conditions.clone()),
        );
        Self {
            deployment,
            settings,
            new,
            old: sets,
            next_revision,
            steps: Vec::new(),
            conditions,
            now,
        }
    }

    /// All ReplicaSets, old ones first.
    pub(crate) fn all(&self) -> impl Iterator<Item = &ReplicaSet> {
        self.old.iter().chain(&self.new)
    }

    /// Whether `spec.replicas` has changed since the ReplicaSets were last scaled. Then a rolling
    /// update first scales all of them in proportion. With `Recreate` that is not necessary: the
    /// old ReplicaSets are scaled to zero anyway.
    pub(crate) fn is_scaling(&self) -> bool {
        let mut active = self.all().filter(|set| wanted(set) > 0);
        matches!(self.settings.strategy, Strategy::Rolling { .. })
            && active.any(|set| {
                desired_replicas(set).is_some_and(|desired| desired != self.settings.replicas)
            })
    }

    /// Updates annotations and `minReadySeconds` of the new ReplicaSet, if it exists.
    pub(crate) fn update_new(&mut self) {
        let Some(new) = &mut self.new else { return };
        let before = new.clone();
        set_revision_annotations(new, self.deployment, self.next_revision);
        if new.spec.min_ready_seconds.unwrap_or(0) != self.settings.min_ready_seconds {
            new.spec.min_ready_seconds = Some(self.settings.min_ready_seconds);
        }
        if *new != before {
            let changed = new.clone();
            self.push_update(changed);
        }
        let name = self
            .new
            .as_ref()
            .and_then(|new| new.metadata.name.clone())
            .unwrap_or_default();
        self.conditions.set_found(&self.settings, &name, self.now);
    }

    /// Creates the new ReplicaSet.
    pub(crate) fn create_new(&mut self, replicas: i32) {
        let spec = &self.deployment.spec;
        let collisions = self
            .deployment
            .status
            .as_ref()
            .and_then(|status| status.collision_count)
            .unwrap_or(0);
        let mut new = new_replica_set(self.deployment, &spec.selector, &spec.template, collisions);
        new.spec.replicas = Some(replicas);
        new.spec.min_ready_seconds =
            (self.settings.min_ready_seconds > 0).then_some(self.settings.min_ready_seconds);
        set_revision_annotations(&mut new, self.deployment, self.next_revision);
        set_replicas_annotations(&mut new, &self.settings);
        let name = new.metadata.name.clone().unwrap_or_default();
        self.conditions.set_created(&self.settings, &name, self.now);
        self.steps.push(Step::Create(Box::new(new.clone())));
        self.new = Some(new);
    }

    /// Scales a ReplicaSet and updates its annotations. Returns whether the number of replicas
    /// changes.
    pub(crate) fn scale(&mut self, index: SetIndex, replicas: i32) -> bool {
        let set = match index {
            SetIndex::New => self.new.as_mut(),
            SetIndex::Old(index) => self.old.get_mut(index),
        };
        let Some(set) = set else { return false };
        let from = wanted(set);
        if from == replicas && !replicas_annotations_outdated(set, &self.settings) {
            return false;
        }
        set_replicas_annotations(set, &self.settings);
        set.spec.replicas = Some(replicas);
        let changed = set.clone();
        self.push_update_from(changed, from);
        from != replicas
    }

    fn push_update(&mut self, new: ReplicaSet) {
        let from = wanted(&new);
        self.push_update_from(new, from);
    }

    /// Adds an update, or merges it with the planned update of the same ReplicaSet.
    fn push_update_from(&mut self, changed: ReplicaSet, from: i32) {
        for step in &mut self.steps {
            match step {
                Step::Update { new, .. } if new.metadata.uid == changed.metadata.uid => {
                    **new = changed;
                    return;
                }
                _ => {}
            }
        }
        self.steps.push(Step::Update {
            new: Box::new(changed),
            from,
        });
    }
}

/// Identifies a ReplicaSet of a Deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetIndex {
    New,
    /// An index into the old ReplicaSets.
    Old(usize),
}

/// Oldest first, then by name.
pub(crate) fn age_order(set: &ReplicaSet) -> (Option<Timestamp>, Option<&str>) {
    (
        set.metadata.creation_timestamp.as_ref().map(|time| time.0),
        set.metadata.name.as_deref(),
    )
}

fn new_replica_set(
    deployment: &Deployment,
    selector: &LabelSelector,
    template: &PodTemplateSpec,
    collisions: i32,
) -> ReplicaSet {
    let hash = template_hash(template, collisions);
    let mut template = template.clone();
    let labels = template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    labels.insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = selector.clone();
    let pairs: &mut BTreeMap<_, _> = selector.match_labels.get_or_insert_default();
    pairs.insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
    // A name has at most 253 characters. Shorten the Deployment's name, not the hash.
    let base: String = deployment_name(deployment)
        .chars()
        .take(253 - 1 - hash.len())
        .collect();
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{base}-{hash}")),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![controller_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            selector,
            template: Some(template),
            ..ReplicaSetSpec::default()
        },
        status: None,
    }
}
