//! Validation of a Job's status. Other controllers may manage a Job (KEP-4368), so the status must
//! keep what clients rely on, e.g. that a finished Job stays finished.

use std::collections::BTreeSet;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};

use crate::field::{Errors, Path};
use crate::indexes::Indexes;
use crate::strategy::FieldError;
use crate::workload::not_negative;

/// Validates a status change. Errors that the old status already had are ignored.
pub(super) fn validate_update(errors: &mut Errors, new: &Job, old: &Job) {
    let spec = new.spec.clone().unwrap_or_default();
    let new = new.status.clone().unwrap_or_default();
    let old = old.status.clone().unwrap_or_default();
    validate_transition(errors, &spec, &new, &old);
    let known = problems(&spec, &old);
    errors.extend(
        problems(&spec, &new)
            .into_iter()
            .filter(|error| !known.contains(error))
            .collect(),
    );
}

fn has(status: &JobStatus, kind: &str) -> bool {
    status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == kind && condition.status == "True")
}

fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

fn validate_transition(errors: &mut Errors, spec: &JobSpec, new: &JobStatus, old: &JobStatus) {
    let path = Path::root("status");
    let conditions = path.child("conditions");
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if has(old, kind) && !has(new, kind) {
            errors.inconsistent(
                &conditions,
                &format!("cannot disable the terminal {kind}=True condition"),
            );
        }
    }
    if has(old, "SuccessCriteriaMet") && !has(new, "SuccessCriteriaMet") {
        errors.inconsistent(
            &conditions,
            "cannot disable the SuccessCriteriaMet=True condition",
        );
    }
    if new.failed.unwrap_or(0) < old.failed.unwrap_or(0) {
        errors.invalid(
            &path.child("failed"),
            new.failed.unwrap_or(0),
            "cannot decrease the failed counter",
        );
    }
    // Indexed Jobs that are scaled down lose completed indexes.
    let shrinks = is_indexed(spec) && spec.completions == spec.parallelism;
    if new.succeeded.unwrap_or(0) < old.succeeded.unwrap_or(0) && !shrinks {
        errors.invalid(
            &path.child("succeeded"),
            new.succeeded.unwrap_or(0),
            "cannot decrease the succeeded counter",
        );
    }
    if old.completion_time.is_some() && new.completion_time.is_some() {
        errors.immutable(
            &path.child("completionTime"),
            &new.completion_time,
            &old.completion_time,
        );
    }
    let suspended = spec.suspend == Some(true) || (has(old, "Suspended") && !has(new, "Suspended"));
    if old.start_time.is_some() && new.start_time != old.start_time && !suspended {
        let value = serde_json::to_value(&new.start_time).unwrap_or_default();
        errors.invalid(
            &path.child("startTime"),
            value,
            "field is immutable for unsuspended job once set",
        );
    }
}

/// The errors in a status, regardless of the old status.
fn problems(spec: &JobSpec, status: &JobStatus) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let path = Path::root("status");
    for (field, count) in [
        ("active", status.active),
        ("succeeded", status.succeeded),
        ("failed", status.failed),
        ("ready", status.ready),
        ("terminating", status.terminating),
    ] {
        not_negative(&mut errors, &path.child(field), count.map(i64::from));
    }
    if status.ready.unwrap_or(0) > status.active.unwrap_or(0) {
        errors.invalid(
            &path.child("ready"),
            status.ready,
            "cannot set more ready pods than active",
        );
    }
    validate_uncounted(&mut errors, &path.child("uncountedTerminatedPods"), status);
    validate_indexes(&mut errors, &path, spec, status);
    validate_conditions(&mut errors, &path.child("conditions"), status);
    if has(status, "Complete") || has(status, "Failed") {
        validate_finished(&mut errors, &path, spec, status);
    }
    validate_completion_time(&mut errors, &path.child("completionTime"), status);
    errors.into_vec()
}

fn validate_uncounted(errors: &mut Errors, path: &Path<'_>, status: &JobStatus) {
    let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
    let mut seen = BTreeSet::new();
    for (field, uids) in [
        ("succeeded", uncounted.succeeded),
        ("failed", uncounted.failed),
    ] {
        let path = path.child(field);
        for (i, uid) in uids.into_iter().flatten().enumerate() {
            if uid.is_empty() {
                errors.invalid(&path.index(i), uid, "must not be empty");
            } else if !seen.insert(uid.clone()) {
                errors.duplicate(&path.index(i), uid);
            }
        }
    }
}

fn validate_indexes(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec, status: &JobStatus) {
    let completed_at = path.child("completedIndexes");
    let completed = status.completed_indexes.as_deref().unwrap_or_default();
    if !is_indexed(spec) && !completed.is_empty() {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(&completed_at, completed, detail);
    }
    let failed_at = path.child("failedIndexes");
    let failed = status.failed_indexes.as_deref();
    if let Some(failed) = failed.filter(|_| spec.backoff_limit_per_index.is_none()) {
        errors.invalid(
            &failed_at,
            failed,
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        );
    }
    let Some(completions) = spec.completions else {
        return;
    };
    let completed = Indexes::parse(completed, completions).map_err(|why| {
        errors.invalid(
            &completed_at,
            completed,
            &format!("error parsing completedIndexes: {why}"),
        );
    });
    let Some(text) = failed else { return };
    match Indexes::parse(text, completions) {
        Err(why) => errors.invalid(
            &failed_at,
            text,
            &format!("error parsing failedIndexes: {why}"),
        ),
        Ok(failed)
            if completed
                .as_ref()
                .is_ok_and(|completed| completed.common(&failed) > 0) =>
        {
            errors.invalid(
                &failed_at,
                text,
                "failedIndexes and completedIndexes overlap",
            );
        }
        Ok(_) => {}
    }
}

fn validate_conditions(errors: &mut Errors, path: &Path<'_>, status: &JobStatus) {
    for success in ["Complete", "SuccessCriteriaMet"] {
        for failure in ["Failed", "FailureTarget"] {
            if has(status, success) && has(status, failure) {
                errors.inconsistent(
                    path,
                    &format!("cannot set {success}=True and {failure}=true conditions"),
                );
            }
        }
    }
    for (last, first) in [
        ("Complete", "SuccessCriteriaMet"),
        ("Failed", "FailureTarget"),
    ] {
        if has(status, last) && !has(status, first) {
            errors.inconsistent(
                path,
                &format!("cannot set {last}=True condition without the {first}=true condition"),
            );
        }
    }
}

fn validate_finished(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec, status: &JobStatus) {
    if status.active.unwrap_or(0) > 0 {
        errors.invalid(
            &path.child("active"),
            status.active,
            "active>0 is invalid for finished job",
        );
    }
    if status.terminating.unwrap_or(0) > 0 {
        errors.invalid(
            &path.child("terminating"),
            status.terminating,
            "terminating>0 is invalid for finished job",
        );
    }
    // A suspended Job without work is complete, though it never starts.
    let never_starts = spec.suspend == Some(true) && spec.completions == Some(0);
    if status.start_time.is_none() && !never_starts {
        errors.required(
            &path.child("startTime"),
            "startTime is required for finished job",
        );
    }
    let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
    if uncounted
        .succeeded
        .iter()
        .chain(&uncounted.failed)
        .any(|uids| !uids.is_empty())
    {
        let value = serde_json::to_value(uncounted).unwrap_or_default();
        errors.invalid(
            &path.child("uncountedTerminatedPods"),
            value,
            "must be empty for finished job",
        );
    }
}

fn validate_completion_time(errors: &mut Errors, path: &Path<'_>, status: &JobStatus) {
    let complete = has(status, "Complete");
    let Some(end) = &status.completion_time else {
        if complete {
            errors.required(path, "completionTime is required for Complete jobs");
        }
        return;
    };
    let value = || serde_json::to_value(end).unwrap_or_default();
    if !complete {
        errors.invalid(
            path,
            value(),
            "cannot set completionTime when there is no Complete=True condition",
        );
    }
    if status
        .start_time
        .as_ref()
        .is_some_and(|start| end.0 < start.0)
    {
        errors.invalid(path, value(), "must be equal to or after `startTime`");
    }
}
