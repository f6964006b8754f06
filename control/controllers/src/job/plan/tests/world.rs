//! A simulated cluster with one Job. Writes happen one by one, so that the controller can stop
//! between any two.

use std::collections::HashSet;

use serde_json::{json, to_value};
use skep_codec::from_value;
use skep_registry::Registry;

use super::*;
use crate::job::condition::finished;
use crate::job::tally::replaces_only_failed;
use crate::job::template::completion_index;
use crate::objects;

pub(super) struct World {
    pub(super) job: Job,
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) clock: Timestamp,
    pub(super) events: Vec<&'static str>,
    /// The oracle: how many tracked pods have succeeded and failed.
    pub(super) ended: (i32, i32),
    /// Running pods whose deletion counts as a failure.
    evicted: HashSet<String>,
    /// Pods whose containers have exited: only finalizers keep them.
    released: HashSet<String>,
    failures: Option<Failures>,
    created: usize,
}

impl World {
    /// A Job with the API's defaults.
    pub(super) fn new(spec: Value) -> Self {
        let mut job =
            json!({"metadata": {"name": "j", "namespace": "n", "uid": "u"}, "spec": spec});
        let container =
            json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        job["spec"]["template"] = json!({"spec": container});
        let registry = Registry::builtin();
        let strategy = &registry.get("batch", "v1", "jobs").unwrap().strategy;
        let mut object = strategy.decode(job).unwrap().object;
        strategy.default(&mut *object);
        strategy.prepare_for_create(&mut *object);
        assert_eq!(strategy.validate(&*object), []);
        Self {
            job: from_value(object.to_value()).unwrap(),
            pods: Vec::new(),
            clock: "2026-01-01T00:00:00Z".parse().unwrap(),
            events: Vec::new(),
            ended: (0, 0),
            evicted: HashSet::new(),
            released: HashSet::new(),
            failures: None,
            created: 0,
        }
    }

    pub(super) fn spec(&mut self) -> &mut JobSpec {
        self.job.spec.as_mut().unwrap()
    }

    pub(super) fn status(&self) -> JobStatus {
        self.job.status.clone().unwrap_or_default()
    }

    pub(super) fn plan(&self) -> Plan {
        let job = Arc::new(self.job.clone());
        let pods = self.pods.clone();
        plan(&Observed {
            job,
            pods,
            failures: self.failures,
            now: self.clock,
        })
    }

    /// One reconcile that stops after `writes` writes. Returns whether it changed anything.
    pub(super) fn step(&mut self, writes: usize) -> bool {
        if finished(&self.job).is_some() {
            return false;
        }
        let plan = self.plan();
        let before = self.active().count();
        let total = plan.patch.len() + plan.delete.len() + plan.create.len();
        let mut left = writes;
        let mut may_write = || {
            let may = left > 0;
            left = left.saturating_sub(1);
            may
        };
        for (pod, patch) in plan.patch.iter().filter(|_| may_write()) {
            self.patch(pod, patch);
        }
        for pod in plan.delete.iter().filter(|_| may_write()) {
            self.delete(objects::uid(pod.as_ref()));
        }
        for pod in plan.create.into_iter().filter(|_| may_write()) {
            self.create(pod);
        }
        self.check_pods(before);
        let changes = self.job.status.as_ref() != Some(&plan.status);
        if !may_write() {
            self.failures = None;
            return true;
        }
        self.write_status(plan.status);
        self.failures = plan.failures;
        self.events
            .extend(plan.events.iter().map(|(_, reason, _)| *reason));
        total > 0 || changes
    }

    fn active(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods
            .iter()
            .filter(|pod| pod::is_active(pod) && is_controlled_by(&pod.metadata, "u"))
    }

    /// There are never more pods than `parallelism`, nor two new ones for an index.
    fn check_pods(&self, before: usize) {
        let spec = self.job.spec.as_ref().unwrap();
        let now = self.active().count();
        if now <= before {
            return;
        }
        let own = self
            .pods
            .iter()
            .filter(|pod| is_controlled_by(&pod.metadata, "u"));
        let running = if replaces_only_failed(spec) {
            own.filter(|pod| !pod::is_terminal(pod)).count()
        } else {
            now
        };
        let most = usize::try_from(spec.parallelism.unwrap()).unwrap();
        assert!(running <= most, "{running} pods, at most {most}");
        if spec.completion_mode.as_deref() == Some("Indexed") {
            let indexes: HashSet<_> = self.active().map(|pod| completion_index(pod)).collect();
            assert_eq!(indexes.len(), now, "two pods for an index");
        }
    }

    /// Stores the status if the API accepts it.
    fn write_status(&mut self, status: JobStatus) {
        let registry = Registry::builtin();
        let strategy = &registry.get("batch", "v1", "jobs").unwrap().strategy;
        let object = |job: &Job| strategy.decode(to_value(job).unwrap()).unwrap().object;
        let old = object(&self.job);
        self.job.status = Some(status);
        assert_eq!(
            strategy.validate_status_update(&*object(&self.job), &*old),
            [],
            "{:?}",
            self.job.status
        );
    }

    pub(super) fn create(&mut self, mut pod: Pod) {
        self.created += 1;
        let name = format!("pod-{}", self.created);
        pod.metadata.uid = Some(name.clone());
        pod.metadata.name = Some(name);
        pod.metadata.creation_timestamp = Some(Time(self.clock));
        self.pods.push(Arc::new(pod));
    }

    fn find(&mut self, uid: &str) -> Option<&mut Pod> {
        self.pods
            .iter_mut()
            .find(|pod| objects::uid(pod.as_ref()) == uid)
            .map(Arc::make_mut)
    }

    fn patch(&mut self, pod: &Pod, patch: &Value) {
        let uid = objects::uid(pod);
        let Some(current) = self.find(uid) else {
            return;
        };
        for (key, value) in patch["metadata"].as_object().unwrap() {
            match key.as_str() {
                "finalizers" => current.metadata.finalizers = from_value(value.clone()).unwrap(),
                "ownerReferences" => {
                    current.metadata.owner_references = from_value(value.clone()).unwrap();
                }
                _ => {}
            }
        }
        self.collect();
    }

    pub(super) fn delete(&mut self, uid: &str) {
        let now = self.clock;
        let Some(pod) = self.find(uid) else { return };
        pod.metadata.deletion_timestamp.get_or_insert(Time(now));
        if pod::is_terminal(pod) {
            self.released.insert(uid.to_owned());
        }
        self.collect();
    }

    /// Deletes a pod externally. This counts as a failure unless the pod must terminate first.
    pub(super) fn evict(&mut self, index: usize) {
        let Some(pod) = self.pods.get(index).cloned() else {
            return;
        };
        let uid = objects::uid(pod.as_ref());
        let counts = self.counts(&pod) && Ending::stored(&self.status()).is_none();
        if pod::is_active(&pod) && counts && !replaces_only_failed(self.job.spec.as_ref().unwrap())
        {
            self.ended.1 += 1;
            self.evicted.insert(uid.to_owned());
        }
        self.delete(uid);
    }

    /// Terminates the containers of a pod.
    pub(super) fn end(&mut self, index: usize, succeeds: bool) {
        let Some(pod) = self
            .pods
            .get(index)
            .cloned()
            .filter(|pod| !pod::is_terminal(pod))
        else {
            return;
        };
        let uid = objects::uid(pod.as_ref()).to_owned();
        let uncounted = self
            .status()
            .uncounted_terminated_pods
            .and_then(|pods| pods.failed)
            .unwrap_or_default();
        if self.counts(&pod) && !uncounted.contains(&uid) {
            // The controller never saw the deletion.
            self.ended.1 -= i32::from(self.evicted.remove(&uid));
            if succeeds {
                self.ended.0 += 1;
            } else {
                self.ended.1 += 1;
            }
        }
        let status = json!({
            "phase": if succeeds { "Succeeded" } else { "Failed" },
            "containerStatuses": [{
                "name": "c",
                "image": "",
                "imageID": "",
                "ready": false,
                "restartCount": 0,
                "state": {
                    "terminated": {
                        "exitCode": i32::from(!succeeds),
                        "finishedAt": self.clock.to_string(),
                    },
                },
            }],
        });
        self.find(&uid).unwrap().status = from_value(status).unwrap();
        if pod.metadata.deletion_timestamp.is_some() {
            self.released.insert(uid);
        }
        self.collect();
    }

    fn counts(&self, pod: &Pod) -> bool {
        is_tracked(pod) && is_controlled_by(&pod.metadata, "u")
    }

    /// Removes pods that nothing keeps.
    fn collect(&mut self) {
        let released = &self.released;
        let kept = |pod: &Arc<Pod>| {
            !released.contains(objects::uid(pod.as_ref())) || pod.metadata.finalizers.is_some()
        };
        self.pods.retain(kept);
    }

    /// Reconciles until nothing changes.
    pub(super) fn settle(&mut self) {
        for _ in 0..100 {
            if !self.step(usize::MAX) {
                return;
            }
        }
        panic!("does not converge: {:?}", self.job.status);
    }

    /// Runs all pods until the Job is finished.
    pub(super) fn run(&mut self, succeeds: impl Fn(&Pod) -> bool) {
        for _ in 0..200 {
            self.settle();
            if finished(&self.job).is_some() {
                return;
            }
            let own = |pod: &Pod| is_controlled_by(&pod.metadata, "u");
            for index in (0..self.pods.len())
                .rev()
                .filter(|index| own(&self.pods[*index]))
                .collect::<Vec<_>>()
            {
                let succeeds = succeeds(&self.pods[index]);
                self.end(index, succeeds);
            }
            if let Some(wait) = self.plan().wake_in {
                self.clock += wait;
            }
        }
        panic!("not finished: {:?}", self.job.status);
    }

    /// The reason of the last condition.
    pub(super) fn reason(&self) -> String {
        finished(&self.job)
            .and_then(|condition| condition.reason.clone())
            .unwrap_or_default()
    }
}
