//! A simulated StatefulSet with its pods and claims. Each [`World::step`] checks that the plan
//! stays within its bounds and touches only its own pods.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::*;

/// Containers of this image never start.
pub(super) const BROKEN: &str = "broken";

pub(super) struct World {
    pub(super) set: StatefulSet,
    pub(super) claims: HashMap<String, Arc<PersistentVolumeClaim>>,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    clock: Timestamp,
    created: usize,
}

impl World {
    /// A set of three replicas. `spec` has further fields.
    pub(super) fn new(spec: Value) -> Self {
        let mut set = json!({
            "metadata": {"name": "db", "namespace": "default", "uid": "s", "generation": 1},
            "spec": {
                "replicas": 3,
                "serviceName": "dbs",
                "revisionHistoryLimit": 2,
                "updateStrategy": super::rolling(0, 1),
                "selector": {"matchLabels": {"app": "db"}},
                "template": {
                    "metadata": {"labels": {"app": "db"}},
                    "spec": {"containers": [{"name": "c", "image": "a"}]},
                },
                "volumeClaimTemplates": [{
                    "metadata": {"name": "data", "labels": {"tier": "gold"}},
                }],
            },
        });
        for (field, value) in spec.as_object().unwrap() {
            set["spec"][field] = value.clone();
        }
        // Pods with the same labels and another owner.
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "x",
            "uid": "x",
            "controller": true,
        });
        let foreign = |name: &str, owners: Value| {
            let labels = json!({"app": "db"});
            let meta =
                json!({"name": name, "uid": name, "labels": labels, "ownerReferences": owners});
            Arc::new(from_value(json!({"metadata": meta, "spec": {"containers": []}})).unwrap())
        };
        Self {
            set: from_value(set).unwrap(),
            claims: HashMap::new(),
            pods: vec![
                foreign("db-x", json!([owner])),
                foreign("db-01", Value::Null),
            ],
            revisions: Vec::new(),
            clock: "2026-01-01T00:00:00Z".parse().unwrap(),
            created: 0,
        }
    }

    pub(super) fn plan(&self) -> Plan {
        plan(&Observed {
            set: Arc::new(self.set.clone()),
            pods: self.pods.clone(),
            revisions: self.revisions.clone(),
            claims: self.claims.clone(),
            now: self.clock,
        })
    }

    fn index(&self, ordinal: i32) -> Option<usize> {
        self.pods
            .iter()
            .position(|pod| name(pod.as_ref()) == format!("db-{ordinal}"))
    }

    fn available(&self) -> usize {
        let is_available = |pod: &Arc<Pod>| pod::is_ready(pod) && pod::is_active(pod);
        let pods = wanted(&self.set).filter_map(|ordinal| self.pods.get(self.index(ordinal)?));
        pods.filter(|pod| is_available(pod)).count()
    }

    /// One reconcile. Returns whether it changed anything.
    pub(super) fn step(&mut self) -> bool {
        self.step_until(usize::MAX)
    }

    /// One reconcile that is killed after some writes.
    pub(super) fn step_until(&mut self, writes: usize) -> bool {
        let mut left = 0..writes;
        let mut is_killed = || left.next().is_none();
        let plan = self.plan();
        let available = self.available();
        assert!(plan.adopt.is_empty() && plan.release.is_empty());
        if is_killed() {
            return true;
        }
        let mut changed = plan.history.play(&mut self.revisions);
        let changes = plan.changes;
        changed |= !changes.create.is_empty()
            || !changes.delete.is_empty()
            || !changes.own_claims.is_empty();
        for claim in changes.create_claims {
            if is_killed() {
                return true;
            }
            assert!(
                self.claims
                    .insert(name(&claim).to_owned(), Arc::new(claim))
                    .is_none()
            );
        }
        for (claim, owners) in changes.own_claims {
            if is_killed() {
                return true;
            }
            let current = self.claims.get_mut(name(claim.as_ref())).unwrap();
            Arc::make_mut(current).metadata.owner_references =
                (!owners.is_empty()).then_some(owners);
        }
        for gone in &changes.delete {
            if is_killed() {
                return true;
            }
            assert!(
                is_controlled_by(&gone.metadata, "s"),
                "deletes what it does not own: {gone:?}"
            );
            let pod = self
                .pods
                .iter_mut()
                .find(|pod| pod.metadata.uid == gone.metadata.uid)
                .unwrap();
            Arc::make_mut(pod).metadata.deletion_timestamp = Some(Time(self.clock));
        }
        let is_parallel = self.set.spec.pod_management_policy.as_deref() == Some("Parallel");
        assert!(
            is_parallel || changes.create.len() + changes.delete.len() <= self.max_unavailable()
        );
        for mut pod in changes.create {
            if is_killed() {
                return true;
            }
            assert!(
                self.pods
                    .iter()
                    .all(|it| it.metadata.name != pod.metadata.name),
                "two pods of one ordinal"
            );
            self.created += 1;
            pod.metadata.uid = Some(self.created.to_string());
            pod.status = Some(from_value(json!({"phase": "Pending"})).unwrap());
            self.pods.push(Arc::new(pod));
        }
        let least = wanted(&self.set)
            .len()
            .saturating_sub(self.max_unavailable());
        assert!(
            self.available() >= available.min(least),
            "{} available, at least {least}",
            self.available()
        );
        if is_killed() {
            return true;
        }
        changed |= self.set.status.as_ref() != Some(&plan.status);
        self.set.status = Some(plan.status);
        changed
    }

    fn max_unavailable(&self) -> usize {
        let strategy = self.set.spec.update_strategy.as_ref().unwrap();
        let bound = strategy
            .rolling_update
            .as_ref()
            .and_then(|rolling| rolling.max_unavailable.as_ref());
        usize::try_from(bound.map_or(1, |bound| crate::deployment::scaled_value(bound, 0, false)))
            .unwrap()
    }

    /// The kubelet starts a pod or removes it. Returns whether anything changed.
    pub(super) fn step_pod(&mut self, ordinal: i32) -> bool {
        let Some(index) = self.index(ordinal) else {
            return false;
        };
        let pod = &self.pods[index];
        if is_terminating(pod) {
            self.pods.remove(index);
        } else if can_run(pod) && !pod::is_ready(pod) {
            self.set_ready(ordinal, "True");
        } else {
            return false;
        }
        true
    }

    /// The garbage collector deletes the claims whose pod is gone. Returns whether there were any.
    pub(super) fn collect_claims(&mut self) -> bool {
        let claim_count = self.claims.len();
        let pods = &self.pods;
        let is_gone = |owner: &OwnerReference| {
            owner.kind == "Pod"
                && pods
                    .iter()
                    .all(|pod| pod.metadata.uid.as_ref() != Some(&owner.uid))
        };
        self.claims.retain(|_, claim| {
            !claim
                .metadata
                .owner_references
                .iter()
                .flatten()
                .any(is_gone)
        });
        self.claims.len() < claim_count
    }

    /// Runs the controller, the pods and the garbage collector until nothing changes.
    pub(super) fn run(&mut self) {
        for _ in 0..200 {
            let mut changed = self.step();
            (0..12).for_each(|ordinal| changed |= self.step_pod(ordinal));
            changed |= self.collect_claims();
            if !changed {
                return;
            }
        }
        panic!("does not converge: {:?}", self.images());
    }

    /// The ordinals and images of its pods.
    pub(super) fn images(&self) -> Vec<(i32, &str)> {
        let pods =
            (0..12).filter_map(|ordinal| Some((ordinal, self.pods.get(self.index(ordinal)?)?)));
        pods.map(|(ordinal, pod)| {
            (
                ordinal,
                pod.spec.as_ref().unwrap().containers[0]
                    .image
                    .as_deref()
                    .unwrap(),
            )
        })
        .collect()
    }

    pub(super) fn pod(&self, ordinal: i32) -> &Pod {
        &self.pods[self.index(ordinal).unwrap()]
    }

    pub(super) fn set_image(&mut self, image: &str) {
        self.set.spec.template.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }

    /// Deletes a pod externally.
    pub(super) fn delete(&mut self, ordinal: i32) {
        if let Some(index) = self.index(ordinal) {
            Arc::make_mut(&mut self.pods[index])
                .metadata
                .deletion_timestamp = Some(Time(self.clock));
        }
    }

    pub(super) fn set_phase(&mut self, ordinal: i32, phase: &str) {
        if let Some(index) = self.index(ordinal) {
            Arc::make_mut(&mut self.pods[index]).status =
                Some(from_value(json!({"phase": phase})).unwrap());
        }
    }

    /// Sets the condition Ready of a pod that runs.
    pub(super) fn set_ready(&mut self, ordinal: i32, ready: &str) {
        let Some(index) = self
            .index(ordinal)
            .filter(|index| can_run(&self.pods[*index]))
        else {
            return;
        };
        let condition =
            json!({"type": "Ready", "status": ready, "lastTransitionTime": Time(self.clock)});
        let status = json!({"phase": "Running", "conditions": [condition]});
        Arc::make_mut(&mut self.pods[index]).status = Some(from_value(status).unwrap());
    }
}

fn can_run(pod: &Pod) -> bool {
    pod::is_active(pod) && pod.spec.as_ref().unwrap().containers[0].image.as_deref() != Some(BROKEN)
}
