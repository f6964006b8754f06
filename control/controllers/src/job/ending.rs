//! Decides whether a Job finishes, and why.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{JobCondition, JobStatus};

use super::condition::find;
use super::policy;
use super::tally::{Tally, is_suspended};
use crate::pod;

/// Why a Job finishes. Its pods are deleted, and the terminal condition follows when all are
/// counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ending {
    pub(super) success: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl Ending {
    /// The ending that the status contains.
    pub(super) fn stored(status: &JobStatus) -> Option<Self> {
        let read = |success: bool, condition: &JobCondition| Self {
            success,
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        };
        let success = find(status, "SuccessCriteriaMet").map(|condition| read(true, condition));
        success.or_else(|| find(status, "FailureTarget").map(|condition| read(false, condition)))
    }

    fn failure(reason: &str, message: &str) -> Option<Self> {
        Some(Self {
            success: false,
            reason: reason.to_owned(),
            message: message.to_owned(),
        })
    }

    fn success(reason: &str, message: &str) -> Option<Self> {
        Some(Self {
            success: true,
            reason: reason.to_owned(),
            message: message.to_owned(),
        })
    }

    /// The types of the interim and the terminal condition.
    pub(super) fn conditions(&self) -> (&'static str, &'static str) {
        if self.success {
            ("SuccessCriteriaMet", "Complete")
        } else {
            ("FailureTarget", "Failed")
        }
    }
}

/// Decides whether the Job ends now.
pub(super) fn decide(tally: &Tally<'_>, now: Timestamp) -> Option<Ending> {
    failure(tally, now).or_else(|| success(tally))
}

fn failure(tally: &Tally<'_>, now: Timestamp) -> Option<Ending> {
    let spec = tally.spec;
    let mut rules = tally.pods.iter().filter_map(|member| member.rule.as_ref());
    if let Some(rule) = rules.find(|rule| rule.action == "FailJob") {
        return Ending::failure("PodFailurePolicy", &rule.why);
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if tally.failed > limit || restarts_too_often(tally, limit) {
        return Ending::failure(
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        );
    }
    if deadline_in(tally, now).is_some_and(|left| left.is_zero()) {
        return Ending::failure(
            "DeadlineExceeded",
            "Job was active longer than specified deadline",
        );
    }
    let failed = tally.failed_indexes.len();
    if spec.max_failed_indexes.is_some_and(|most| failed > most) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Ending::failure("MaxFailedIndexesExceeded", message);
    }
    if failed > 0
        && spec
            .completions
            .is_some_and(|all| tally.succeeded.saturating_add(failed) >= all)
    {
        return Ending::failure("FailedIndexes", "Job has failed indexes");
    }
    None
}

/// With the restart policy `OnFailure`, restarts of containers count, too.
fn restarts_too_often(tally: &Tally<'_>, limit: i32) -> bool {
    let policy = tally
        .spec
        .template
        .spec
        .as_ref()
        .and_then(|spec| spec.restart_policy.as_deref());
    let running = tally
        .pods
        .iter()
        .filter(|member| matches!(pod::phase(&member.pod), "Pending" | "Running"));
    let statuses = running
        .filter_map(|member| member.pod.status.as_ref())
        .flat_map(|status| {
            status
                .container_statuses
                .iter()
                .chain(&status.init_container_statuses)
                .flatten()
        });
    let restarts = statuses.fold(0_i32, |sum, status| {
        sum.saturating_add(status.restart_count)
    });
    policy == Some("OnFailure") && restarts >= limit.max(1)
}

/// The time until `activeDeadlineSeconds` expires. A suspended Job has no deadline.
pub(super) fn deadline_in(tally: &Tally<'_>, now: Timestamp) -> Option<SignedDuration> {
    let seconds = tally
        .spec
        .active_deadline_seconds
        .filter(|_| !is_suspended(tally.spec))?;
    let start = tally
        .stored
        .start_time
        .as_ref()
        .map_or(now, |start| start.0);
    Some(
        SignedDuration::from_secs(seconds)
            .saturating_sub(now.duration_since(start))
            .max(SignedDuration::ZERO),
    )
}

fn success(tally: &Tally<'_>) -> Option<Ending> {
    let spec = tally.spec;
    let completions = spec.completions.unwrap_or(0);
    let policy = spec.success_policy.as_ref();
    if let Some(message) =
        policy.and_then(|policy| policy::success(policy, completions, &tally.completed))
    {
        return Ending::success("SuccessPolicy", &message);
    }
    // Without `completions`, one success is enough, and the other pods may finish.
    let enough = spec
        .completions
        .map_or(tally.succeeded > 0, |all| tally.succeeded >= all);
    if enough && tally.active().next().is_none() {
        return Ending::success(
            "CompletionsReached",
            "Reached expected number of succeeded pods",
        );
    }
    None
}
