//! Deletes finished Jobs after `ttlSecondsAfterFinished`.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use kube::api::DeleteParams;
use skep_reconcile::{Reconciler, Requeue};

use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::job::finished;
use crate::objects::{ObjectKey, Objects, with_keys_of};

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        jobs: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("ttlafterfinished");
    controller.jobs.enqueue_on_change(&queue, "Job");
    context.run(controller, queue).await;
}

struct Controller {
    jobs: Objects<Job>,
}

/// The time until the Job is deleted; zero if the TTL has expired. `None` if the Job stays.
fn time_left(job: &Job, now: Timestamp) -> Option<SignedDuration> {
    let seconds = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let ended = finished(job)
        .filter(|_| job.metadata.deletion_timestamp.is_none())?
        .last_transition_time
        .as_ref()?;
    let left =
        SignedDuration::from_secs(i64::from(seconds)).saturating_sub(now.duration_since(ended.0));
    Some(left.max(SignedDuration::ZERO))
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = (Arc<Job>, Timestamp);
    /// The time until the Job is deleted.
    type Plan = Option<SignedDuration>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(jobs);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        Ok(self.jobs.get(key).map(|job| (job, now())))
    }

    fn plan((job, now): &Self::Observed) -> Option<SignedDuration> {
        time_left(job, *now)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        (job, _): &Self::Observed,
        left: &Option<SignedDuration>,
    ) -> Result<(), Error> {
        if left.is_some_and(|left| left.is_zero()) {
            // If the Job has changed, its TTL may have too.
            self.jobs
                .delete_unchanged(job, DeleteParams::foreground())
                .await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Self::Observed,
        left: &Option<SignedDuration>,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let left = left.filter(|left| !left.is_zero());
        Ok(left.map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn only_finished_jobs_with_a_ttl_are_deleted() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let left = |ttl: Value, kind: &str, deleted: Value| {
            let condition = json!({
                "type": kind,
                "status": "True",
                "lastTransitionTime": "2026-01-01T00:00:30Z",
            });
            let job = json!({
                "metadata": {"deletionTimestamp": deleted}, "status": {"conditions": [condition]},
                "spec": {"ttlSecondsAfterFinished": ttl, "template": {}},
            });
            time_left(&from_value(job).unwrap(), now).map(|left| left.as_secs())
        };
        assert_eq!(left(json!(100), "Complete", Value::Null), Some(70));
        assert_eq!(left(json!(0), "Failed", Value::Null), Some(0));
        assert_eq!(left(json!(30), "Complete", Value::Null), Some(0));
        assert_eq!(left(Value::Null, "Complete", Value::Null), None);
        assert_eq!(left(json!(0), "Suspended", Value::Null), None);
        assert_eq!(
            left(json!(0), "Complete", json!("2026-01-01T00:00:40Z")),
            None
        );
    }
}
