//! The conditions of a Job.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// The condition of this type, if it is true.
pub(super) fn find<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind && condition.status == "True")
}

/// The condition `Complete` or `Failed` of a finished Job.
pub(crate) fn finished(job: &Job) -> Option<&JobCondition> {
    let status = job.status.as_ref()?;
    find(status, "Complete").or_else(|| find(status, "Failed"))
}

/// Sets a condition. A missing condition is not added as false.
pub(super) fn set(
    status: &mut JobStatus,
    kind: &str,
    value: bool,
    why: (&str, &str),
    now: Timestamp,
) {
    let value = if value { "True" } else { "False" };
    let (reason, message) = why;
    let known = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind);
    if known.map_or(value == "False", |known| {
        known.status == value && known.reason.as_deref() == Some(reason)
    }) {
        return;
    }
    let condition = JobCondition {
        type_: kind.to_owned(),
        status: value.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|known| known.type_ == kind) {
        Some(known) => *known = condition,
        None => conditions.push(condition),
    }
}
