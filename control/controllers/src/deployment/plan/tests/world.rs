//! A simulated cluster with one Deployment. Its ReplicaSets follow the real plan of their
//! controller; a test decides what the pods do.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::*;
use crate::deployment::annotations::{REVISION, desired_replicas};
use crate::deployment::hash::same_template;
use crate::deployment::settings::{Strategy, available, wanted};
use crate::owner::is_controlled_by;
use crate::pod;
use crate::replicaset::plan as replica_set;

/// Containers of this image never become ready.
pub(super) const BROKEN: &str = "broken";

pub(super) struct World {
    pub(super) deployment: Deployment,
    pub(super) sets: Vec<ReplicaSet>,
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) clock: Timestamp,
    /// How many pods were created.
    created: usize,
}

impl World {
    pub(super) fn new(deployment: Deployment) -> Self {
        let clock = "2026-01-01T00:00:00Z".parse().unwrap();
        Self {
            deployment,
            sets: Vec::new(),
            pods: Vec::new(),
            clock,
            created: 0,
        }
    }

    pub(super) fn plan(&self) -> Plan {
        plan(&Observed {
            deployment: Arc::new(self.deployment.clone()),
            replica_sets: self.sets.iter().cloned().map(Arc::new).collect(),
            pods: self.pods.clone(),
            now: self.clock,
        })
    }

    /// One reconcile of the Deployment. Checks `maxSurge` and `maxUnavailable`. Returns whether
    /// anything changed.
    pub(super) fn step(&mut self) -> bool {
        self.clock += SignedDuration::from_secs(1);
        let plan = self.plan();
        let changed =
            !plan.steps.is_empty() || self.deployment.status.as_ref() != Some(&plan.status);
        let settings = Settings::of(&self.deployment.spec);
        // Proportional scaling ignores availability, as in Kubernetes.
        let is_resized =
            |set: &ReplicaSet| wanted(set) > 0 && desired_replicas(set) != Some(settings.replicas);
        let scales = settings.paused || self.sets.iter().any(is_resized);
        let total = self.total();
        let available = self.available();
        for step in plan.steps {
            self.apply(step);
        }
        let total_max = settings.replicas + settings.max_surge();
        assert!(
            self.total() <= total.max(total_max),
            "{} pods, at most {total_max}",
            self.total()
        );
        if matches!(settings.strategy, Strategy::Rolling { .. }) && !scales {
            let available_min = settings.replicas - settings.max_unavailable();
            assert!(
                self.available() >= available.min(available_min),
                "{} available",
                self.available()
            );
        }
        if let Some(revision) = plan.revision {
            let annotations = self.deployment.metadata.annotations.get_or_insert_default();
            annotations.insert(REVISION.to_owned(), revision.to_string());
        }
        self.deployment.status = Some(plan.status);
        changed
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Create(mut set) => {
                set.metadata.uid = set.metadata.name.clone();
                set.metadata.creation_timestamp = Some(Time(self.clock));
                set.metadata.generation = Some(1);
                self.assert_alone(&set, 0);
                self.sets.push(*set);
            }
            Step::Update { mut new, from } => {
                self.assert_alone(&new, from);
                let current = self
                    .sets
                    .iter_mut()
                    .find(|set| set.metadata.uid == new.metadata.uid)
                    .unwrap();
                // As the API server does. It tells the Deployment that the status is stale.
                new.metadata.generation = current
                    .metadata
                    .generation
                    .map(|old| old + i64::from(new.spec != current.spec));
                *current = *new;
            }
            Step::Delete(gone) => {
                let uid = gone.metadata.uid.as_deref().unwrap();
                let is_running =
                    |pod: &Arc<Pod>| pod::is_active(pod) && is_controlled_by(&pod.metadata, uid);
                assert!(
                    !self.pods.iter().any(is_running),
                    "{uid} is deleted with active pods"
                );
                self.sets
                    .retain(|set| set.metadata.uid != gone.metadata.uid);
            }
        }
    }

    /// With `Recreate`, a ReplicaSet is only scaled up when no other has pods.
    fn assert_alone(&self, set: &ReplicaSet, from: i32) {
        let settings = Settings::of(&self.deployment.spec);
        if settings.strategy == Strategy::Recreate && !settings.paused && wanted(set) > from {
            let uid = set.metadata.uid.as_deref().unwrap();
            let old = self
                .pods
                .iter()
                .find(|pod| !pod::is_terminal(pod) && !is_controlled_by(&pod.metadata, uid));
            assert!(
                old.is_none(),
                "still there: {:?}",
                old.map(|pod| &pod.metadata.name)
            );
        }
    }

    /// One reconcile of a ReplicaSet. Returns whether anything changed.
    pub(super) fn step_set(&mut self, index: usize) -> bool {
        let Some(set) = self.sets.get_mut(index) else {
            return false;
        };
        let plan = replica_set::plan(&replica_set::Observed {
            replica_set: Arc::new(set.clone()),
            pods: self.pods.clone(),
            related_by_node: HashMap::new(),
            now: self.clock,
        });
        let changed =
            plan.create > 0 || !plan.delete.is_empty() || set.status.as_ref() != Some(&plan.status);
        for _ in 0..plan.create {
            self.created += 1;
            let mut pod = pod::from_template(set, set.spec.template.as_ref().unwrap());
            pod.metadata.name = Some(format!("pod-{}", self.created));
            pod.metadata.uid = pod.metadata.name.clone();
            self.pods.push(Arc::new(pod));
        }
        for gone in &plan.delete {
            let pod = self
                .pods
                .iter_mut()
                .find(|pod| pod.metadata.uid == gone.metadata.uid)
                .unwrap();
            Arc::make_mut(pod).metadata.deletion_timestamp = Some(Time(self.clock));
        }
        set.status = Some(plan.status);
        changed
    }

    /// A deleted pod terminates; any other becomes ready if it can. Returns whether it changed.
    pub(super) fn step_pod(&mut self, index: usize) -> bool {
        let Some(pod) = self.pods.get(index) else {
            return false;
        };
        if pod.metadata.deletion_timestamp.is_some() {
            self.pods.remove(index);
            return true;
        }
        let broken = pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(BROKEN);
        if broken || pod::is_terminal(pod) || pod::is_ready(pod) {
            return false;
        }
        self.set_pod(index, "Running", "True");
        true
    }

    pub(super) fn set_pod(&mut self, index: usize, phase: &str, ready: &str) {
        let Some(pod) = self.pods.get_mut(index) else {
            return;
        };
        let condition = PodCondition {
            type_: "Ready".to_owned(),
            status: ready.to_owned(),
            last_transition_time: Some(Time(self.clock)),
            ..PodCondition::default()
        };
        let phase = Some(phase.to_owned());
        let conditions = Some(vec![condition]);
        Arc::make_mut(pod).status = Some(PodStatus {
            phase,
            conditions,
            ..PodStatus::default()
        });
    }

    /// Runs both controllers and the pods until nothing changes.
    pub(super) fn run(&mut self) {
        for _ in 0..200 {
            let mut changed = self.step();
            for index in 0..self.sets.len() {
                changed |= self.step_set(index);
            }
            for index in (0..self.pods.len()).rev() {
                changed |= self.step_pod(index);
            }
            if !changed {
                return;
            }
        }
        panic!("does not converge: {:?}", self.sizes());
    }

    /// Like [`World::run`], but also waits for the progress deadline.
    pub(super) fn run_to_the_end(&mut self) {
        self.run();
        while let Some(left) = self.plan().deadline_in {
            self.clock += left;
            self.run();
        }
    }

    pub(super) fn set_image(&mut self, image: &str) {
        let template = &mut self.deployment.spec.template;
        template.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }

    fn total(&self) -> i32 {
        self.sets.iter().map(wanted).sum()
    }

    /// Available pods, without those that will be deleted.
    fn available(&self) -> i32 {
        self.sets
            .iter()
            .map(|set| available(set).min(wanted(set)))
            .sum()
    }

    /// `spec.replicas` of each ReplicaSet, oldest first.
    pub(super) fn sizes(&self) -> Vec<i32> {
        self.sets.iter().map(wanted).collect()
    }

    /// Whether the ReplicaSet of the current template has all replicas.
    pub(super) fn is_rolled_out(&self) -> bool {
        let spec = &self.deployment.spec;
        let is_new =
            |set: &&ReplicaSet| same_template(set.spec.template.as_ref().unwrap(), &spec.template);
        let new: i32 = self.sets.iter().filter(is_new).map(wanted).sum();
        Some(new) == spec.replicas && new == self.total()
    }

    pub(super) fn reason(&self, kind: &str) -> String {
        let status = self.deployment.status.as_ref().unwrap();
        let condition = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_.as_deref() == Some(kind));
        condition
            .and_then(|condition| condition.reason.clone())
            .unwrap_or_default()
    }

    pub(super) fn revision(&self) -> i64 {
        revision(&self.deployment.metadata)
    }
}
