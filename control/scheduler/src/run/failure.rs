//! Reports pods that cannot be scheduled.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use skep_informer::{EventType, Lenient, reference};
use tokio::time::Instant;
use tracing::{debug, warn};

use super::metrics::{self, Outcome};
use super::{Turn, bound_to, nominated_to};

pub(super) const UNSCHEDULABLE: &str = "Unschedulable";
/// The number of attempts to write the status if the pod changes concurrently.
const WRITES_MAX: usize = 5;

impl Turn {
    /// Reports an error, and lets the pod try again after its backoff.
    pub(super) async fn fail(self, reason: String) {
        warn!(reason, "failed to schedule pod; retrying after backoff");
        metrics::observe(&self.profile.scheduler_name, Outcome::Error, self.began);
        self.shared
            .with(|state| state.queue.retry(self.pod.uid(), Instant::now()));
        self.report("SchedulerError", &reason).await;
        self.shared
            .change(|state| state.queue.release(self.pod.uid()));
    }

    /// Writes the event, the PodScheduled condition, and the nomination that the snapshot has.
    pub(super) async fn report(&self, reason: &str, message: &str) {
        let shared = &self.shared;
        let pod = &self.pod;
        let is_same = |current: &std::sync::Arc<Pod>| current.metadata.uid == pod.pod.metadata.uid;
        let Some(mut current) = shared.pods.get(pod.namespace(), pod.name()).filter(is_same) else {
            // The pod's creation event can arrive after its deletion event.
            return shared.with(|state| state.remove_pod(pod.uid()));
        };
        self.recorder().event(
            EventType::Warning,
            reference(pod.pod.as_ref()),
            "FailedScheduling",
            message,
        );
        let node = shared.with(|state| {
            state
                .snapshot
                .nominated_node(pod.uid())
                .map(|node| node.name().to_owned())
        });
        let api: Api<Lenient<Pod>> = Api::namespaced(shared.client.clone(), pod.namespace());
        for _ in 0..WRITES_MAX {
            let conditions = with_condition(&current, reason, message);
            let is_written = conditions.is_none() && nominated_to(&current) == node.as_deref();
            if is_written || !is_same(&current) || bound_to(&current).is_some() {
                return;
            }
            let mut patch = json!({
                "metadata": {"resourceVersion": current.metadata.resource_version},
                "status": {"nominatedNodeName": node},
            });
            if let Some(conditions) = conditions {
                patch["status"]["conditions"] = json!(conditions);
            }
            let latest = match api
                .patch_status(pod.name(), &PatchParams::default(), &Patch::Merge(patch))
                .await
            {
                Err(kube::Error::Api(status)) if status.is_conflict() => api.get(pod.name()).await,
                Ok(Lenient(written)) => return shared.pods.record(written),
                failed => failed,
            };
            match latest {
                Ok(Lenient(latest)) => current = latest.into(),
                // The next attempt writes the condition.
                Err(error) => return debug!(%error, "failed to write the PodScheduled condition"),
            }
        }
    }
}

/// The pod's conditions with `PodScheduled` set to false; `None` if nothing changes.
fn with_condition(pod: &Pod, reason: &str, message: &str) -> Option<Vec<PodCondition>> {
    let mut conditions = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default();
    let known = conditions
        .iter()
        .position(|condition| condition.type_ == "PodScheduled")
        .map(|at| conditions.remove(at));
    let was_false = known.as_ref().is_some_and(|known| known.status == "False");
    if let Some(known) = &known
        && was_false
        && known.reason.as_deref() == Some(reason)
        && known.message.as_deref() == Some(message)
    {
        return None;
    }
    let since = known
        .filter(|_| was_false)
        .and_then(|known| known.last_transition_time);
    conditions.push(PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: since.or_else(|| Some(Time(Timestamp::now()))),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    });
    Some(conditions)
}

#[cfg(test)]
mod tests {
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn the_condition_says_why_the_last_attempt_failed() {
        let since = "2026-01-01T00:00:00Z";
        let condition = json!({
            "type": "PodScheduled",
            "status": "False",
            "reason": UNSCHEDULABLE,
            "message": "no room",
            "lastTransitionTime": since,
        });
        let pod: Pod = from_value(json!({"status": {"conditions": [condition]}})).unwrap();
        assert_eq!(with_condition(&pod, UNSCHEDULABLE, "no room"), None);
        let changed = with_condition(&pod, "SchedulerError", "no volume").unwrap();
        let [condition] = changed.as_slice() else {
            panic!("{changed:?}")
        };
        assert_eq!(condition.reason.as_deref(), Some("SchedulerError"));
        assert_eq!(condition.message.as_deref(), Some("no volume"));
        assert_eq!(
            condition.last_transition_time,
            Some(Time(since.parse().unwrap())),
            "it was false before"
        );
    }
}
