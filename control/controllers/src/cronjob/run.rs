//! The controller. Its keys are CronJobs.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::DeleteParams;
use parking_lot::Mutex;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Reconciler, Requeue};

use super::plan::{self, Observed, Plan};
use crate::context::{Context, normal, wait, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, uid, with_keys_of};
use crate::owned::Owned;
use crate::owner::is_controlled_by;

/// The longest wait for the next scheduled time, because the system clock may be changed meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(600);

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        cron_jobs: Objects::namespaced(&context.informers),
        jobs: Owned::new(&context.informers),
        recorder: context.recorder("cronjob-controller"),
        rescheduled: Arc::default(),
    };
    let queue = context.queue::<Controller>("cronjob");
    let rescheduled = Arc::clone(&controller.rescheduled);
    controller.cron_jobs.informer().on_change(move |change| {
        let (Some(old), Some(new)) = (&change.old, &change.new) else {
            return;
        };
        if old.spec.schedule != new.spec.schedule || old.spec.time_zone != new.spec.time_zone {
            let mut times = rescheduled.lock();
            times.insert(ObjectKey::of(new.as_ref()), skep_wallclock::now());
        }
    });
    controller.cron_jobs.enqueue_on_change(&queue, "CronJob");
    // CronJobs adopt no Jobs.
    let jobs = &controller.jobs;
    jobs.enqueue_controllers(
        &controller.cron_jobs,
        |_| Cow::Owned(LabelSelector::default()),
        &queue,
        "Job",
    );
    context.run(controller, queue).await;
}

struct Controller {
    cron_jobs: Objects<CronJob>,
    jobs: Owned<Job>,
    recorder: Recorder,
    /// When a schedule was last changed.
    rescheduled: Arc<Mutex<HashMap<ObjectKey, Timestamp>>>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(cron_jobs);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let mut rescheduled = self.rescheduled.lock();
        let Some(cron_job) = self.cron_jobs.get(key) else {
            rescheduled.remove(key);
            return Ok(None);
        };
        let jobs = self.jobs.of(&key.namespace, uid(cron_job.as_ref()));
        let rescheduled = rescheduled.get(key).copied();
        Ok(Some(Observed {
            cron_job,
            jobs,
            rescheduled,
            local_zone: TimeZone::system(),
            now: skep_wallclock::now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let cron_job = observed.cron_job.as_ref();
        for job in &plan.delete {
            if let Err(error) = self
                .jobs
                .objects
                .delete(job, DeleteParams::background())
                .await
            {
                warning(
                    &self.recorder,
                    reference::<CronJob>(cron_job),
                    "FailedDelete",
                    format!("Deleted job: {}", error.answer()),
                );
                return Err(error);
            }
            let message = format!("Deleted job {}", name(job.as_ref()));
            normal(
                &self.recorder,
                reference::<CronJob>(cron_job),
                "SuccessfulDelete",
                message,
            );
        }
        let Some(job) = &plan.create else {
            return Ok(());
        };
        match self.jobs.objects.create(job).await {
            Ok(created) => {
                let message = format!("Created job {}", name(&created));
                normal(
                    &self.recorder,
                    reference::<CronJob>(cron_job),
                    "SuccessfulCreate",
                    message,
                );
                Ok(())
            }
            // A Job with another owner has the name.
            Err(error)
                if error.is_already_exists() && !self.owns(cron_job, &ObjectKey::of(job)) =>
            {
                Ok(())
            }
            Err(error) => {
                let message = format!("Error creating job: {}", error.answer());
                warning(
                    &self.recorder,
                    reference::<CronJob>(cron_job),
                    "FailedCreate",
                    message,
                );
                Err(error)
            }
        }
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let cron_job = &observed.cron_job;
        self.cron_jobs
            .update_status(cron_job, |cron_job| {
                cron_job.status = Some(plan.status.clone());
            })
            .await?;
        for (kind, reason, message) in &plan.events {
            self.recorder
                .event(*kind, reference(cron_job.as_ref()), reason, message.clone());
        }
        Ok(plan
            .next_in
            .map_or(Requeue::No, |next| Requeue::After(wait(next).min(WAIT_MAX))))
    }
}

impl Controller {
    /// Whether the Job with this name belongs to the CronJob, or is not known yet.
    fn owns(&self, cron_job: &CronJob, key: &ObjectKey) -> bool {
        self.jobs
            .objects
            .get(key)
            .is_none_or(|job| is_controlled_by(&job.metadata, uid(cron_job)))
    }
}
