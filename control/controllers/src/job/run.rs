//! The controller. Its keys are Jobs.

use std::borrow::Cow;
use std::collections::HashMap;

use futures::future::{join, join_all};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use parking_lot::Mutex;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Reconciler, Requeue};

use super::backoff::Failures;
use super::condition::finished;
use super::orphan;
use super::plan::{self, Observed, Plan};
use super::tally::is_managed_elsewhere;
use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};
use crate::owned::Owned;
use crate::pod_control::PodControl;

pub(crate) async fn run(context: Context) {
    let recorder = context.recorder("job-controller");
    let controller = Controller {
        jobs: Objects::namespaced(&context.informers),
        pods: Owned::new(&context.informers),
        control: PodControl::new(&context.informers, recorder.clone()),
        recorder,
        failures: Mutex::default(),
    };
    let queue = context.queue::<Controller>("job");
    controller.jobs.enqueue_on_change(&queue, "Job");
    controller
        .pods
        .enqueue_controllers(&controller.jobs, selector, &queue, "Pod");
    join(orphan::run(context.clone()), context.run(controller, queue)).await;
}

fn selector(job: &Job) -> Cow<'_, LabelSelector> {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.map_or_else(|| Cow::Owned(LabelSelector::default()), Cow::Borrowed)
}

struct Controller {
    jobs: Objects<Job>,
    pods: Owned<Pod>,
    control: PodControl,
    recorder: Recorder,
    /// The recent failures of each Job, with its UID. Deleted pods leave no other trace.
    failures: Mutex<HashMap<ObjectKey, (Option<String>, Failures)>>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(jobs);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let mut known = self.failures.lock();
        let Some(job) = self
            .jobs
            .get(key)
            .filter(|job| finished(job).is_none() && !is_managed_elsewhere(job))
        else {
            known.remove(key);
            return Ok(None);
        };
        let failures = known
            .get(key)
            .filter(|(uid, _)| *uid == job.metadata.uid)
            .map(|(_, failures)| *failures);
        let pods = self.pods.candidates(job.as_ref(), &selector(&job));
        Ok(Some(Observed {
            job,
            pods,
            failures,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let patched = join_all(
            plan.patch
                .iter()
                .map(|(pod, patch)| self.pods.objects.merge(pod, patch)),
        )
        .await;
        if let Some(error) = patched
            .into_iter()
            .filter_map(Result::err)
            .find(|error| !error.is_not_found())
        {
            return Err(error);
        }
        self.control
            .delete(observed.job.as_ref(), &plan.delete)
            .await?;
        self.control
            .create(
                observed.job.as_ref(),
                &plan.create.iter().collect::<Vec<_>>(),
            )
            .await
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        self.jobs
            .update_status(&observed.job, |job| job.status = Some(plan.status.clone()))
            .await?;
        let uid = observed.job.metadata.uid.clone();
        if let Some(failures) = plan.failures {
            self.failures.lock().insert(key.clone(), (uid, failures));
        }
        for (kind, reason, message) in &plan.events {
            self.recorder.event(
                *kind,
                reference(observed.job.as_ref()),
                reason,
                message.clone(),
            );
        }
        Ok(plan
            .wake_in
            .map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}
