//! The backoff after pod failures: ten seconds after the first, doubled for each further one.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use crate::pod::condition;

const FIRST_S: i64 = 10;
const LONGEST_S: i64 = 600;

/// The failures of a Job since its last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Failures {
    count: u32,
    last: Option<Timestamp>,
}

impl Failures {
    /// Adds finished pods: their finish time, and whether they succeeded.
    pub(super) fn after(self, ended: impl IntoIterator<Item = (Timestamp, bool)>) -> Self {
        let mut ended: Vec<_> = ended.into_iter().collect();
        ended.sort_unstable();
        ended.into_iter().fold(self, |failures, (at, succeeded)| {
            if succeeded {
                Self::default()
            } else {
                Self {
                    count: failures.count.saturating_add(1),
                    last: Some(at),
                }
            }
        })
    }

    /// The time until the next pod may be created.
    pub(super) fn wait(self, now: Timestamp) -> SignedDuration {
        self.last
            .map_or(SignedDuration::ZERO, |last| wait(self.count, last, now))
    }
}

/// The time until the next pod may be created, after this many failures.
pub(super) fn wait(failures: u32, last: Timestamp, now: Timestamp) -> SignedDuration {
    let doubled = 1_i64
        .checked_shl(failures.saturating_sub(1))
        .and_then(|factor| factor.checked_mul(FIRST_S));
    let delay = doubled
        .filter(|delay| *delay > 0)
        .map_or(LONGEST_S, |delay| delay.min(LONGEST_S));
    SignedDuration::from_secs(delay)
        .saturating_sub(now.duration_since(last))
        .max(SignedDuration::ZERO)
}

/// A pod's finish time, as precisely as it is known.
pub(super) fn ended_at(pod: &Pod) -> Timestamp {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    let containers: Option<Vec<Timestamp>> = statuses
        .map(|status| {
            Some(
                status
                    .state
                    .as_ref()?
                    .terminated
                    .as_ref()?
                    .finished_at
                    .as_ref()?
                    .0,
            )
        })
        .collect();
    let deleted = || {
        let grace =
            SignedDuration::from_secs(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
        pod.metadata
            .deletion_timestamp
            .as_ref()?
            .0
            .checked_sub(grace)
            .ok()
    };
    let not_ready = || {
        let ready = condition(pod, "Ready").filter(|ready| ready.status == "False")?;
        ready.last_transition_time.as_ref().map(|time| time.0)
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let last = containers.and_then(|times| times.into_iter().max());
    last.or_else(not_ready)
        .or_else(deleted)
        .or_else(created)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn each_failure_doubles_the_wait_and_a_success_ends_it() {
        let seconds = |failures: Failures, now: i64| failures.wait(at(now)).as_secs();
        let one = Failures::default().after([(at(100), false)]);
        assert_eq!(
            (seconds(one, 100), seconds(one, 104), seconds(one, 200)),
            (10, 6, 0)
        );
        let three = one.after([(at(120), false), (at(110), false)]);
        assert_eq!(seconds(three, 120), 40);
        assert_eq!(
            seconds(three.after([(at(130), false), (at(125), true)]), 130),
            10
        );
        assert_eq!(seconds(three.after([(at(130), true)]), 130), 0);
        for failures in 7..100 {
            assert_eq!(wait(failures, at(0), at(0)).as_secs(), 600);
        }
    }

    #[test]
    fn the_end_of_a_pod_is_that_of_its_last_container() {
        let ended = |meta: Value, status: Value| {
            ended_at(&from_value(json!({"metadata": meta, "status": status})).unwrap()).as_second()
        };
        let container = |state: Value| {
            let mut status =
                json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0});
            status["state"] = state;
            status
        };
        let finished =
            |at: &str| container(json!({"terminated": {"exitCode": 1, "finishedAt": at}}));
        let created = json!({"creationTimestamp": "1970-01-01T00:00:01Z"});
        let both = json!([
            finished("1970-01-01T00:01:00Z"),
            finished("1970-01-01T00:00:50Z")
        ]);
        assert_eq!(
            ended(created.clone(), json!({"containerStatuses": both})),
            60
        );
        let running = json!([
            finished("1970-01-01T00:01:00Z"),
            container(json!({"running": {}}))
        ]);
        let not_ready = json!([{
            "type": "Ready",
            "status": "False",
            "lastTransitionTime": "1970-01-01T00:00:40Z",
        }]);
        assert_eq!(
            ended(
                created.clone(),
                json!({"containerStatuses": running, "conditions": not_ready})
            ),
            40
        );
        let deleted =
            json!({"deletionTimestamp": "1970-01-01T00:01:00Z", "deletionGracePeriodSeconds": 30});
        assert_eq!(ended(deleted, json!({})), 30);
        assert_eq!(ended(created, json!({})), 1);
    }
}
