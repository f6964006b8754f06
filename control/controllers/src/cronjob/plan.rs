//! Decides whether a CronJob creates or deletes Jobs.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skep_informer::{EventType, reference};
use skep_registry::{Schedule, time_zone};

use crate::job::finished;
use crate::objects::{name, uid};
use crate::owner::controller_reference;

/// The annotation with the time for which a Job was created.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed start times than this suggest clock skew.
const MISSED_MAX: usize = 100;

/// A CronJob and its Jobs.
pub(crate) struct Observed {
    pub(crate) cron_job: Arc<CronJob>,
    /// The Jobs that it controls.
    pub(crate) jobs: Vec<Arc<Job>>,
    /// When this process saw the schedule change. Earlier start times do not count as missed.
    pub(crate) rescheduled: Option<Timestamp>,
    /// The default time zone.
    pub(crate) local_zone: TimeZone,
    pub(crate) now: Timestamp,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) delete: Vec<Arc<Job>>,
    pub(crate) create: Option<Job>,
    pub(crate) status: CronJobStatus,
    pub(crate) events: Vec<(EventType, &'static str, String)>,
    /// The time until the next scheduled time.
    pub(crate) next_in: Option<SignedDuration>,
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let cron_job = observed.cron_job.as_ref();
    let mut plan = Plan::default();
    let mut jobs = observed.jobs.clone();
    jobs.sort_by(|a, b| name(a.as_ref()).cmp(name(b.as_ref())));
    plan_status(&mut plan, observed, &jobs);
    plan_history(&mut plan, &cron_job.spec, &jobs);
    if cron_job.metadata.deletion_timestamp.is_none() && cron_job.spec.suspend != Some(true) {
        match zone(&cron_job.spec, &observed.local_zone) {
            Ok(zone) => plan_next(&mut plan, observed, &jobs, &zone),
            Err(message) => plan
                .events
                .push((EventType::Warning, "UnknownTimeZone", message)),
        }
    }
    plan
}

/// The time for which the CronJob created this Job.
fn scheduled_at(job: &Job) -> Option<Timestamp> {
    job.metadata
        .annotations
        .as_ref()?
        .get(SCHEDULED)?
        .parse()
        .ok()
}

/// Whether the Job is unfinished and was created by the schedule, not by a user from the template.
fn is_active(job: &Job) -> bool {
    scheduled_at(job).is_some() && finished(job).is_none()
}

fn plan_status(plan: &mut Plan, observed: &Observed, jobs: &[Arc<Job>]) {
    let stored = observed.cron_job.status.clone().unwrap_or_default();
    let by_uid: HashMap<&str, &Arc<Job>> =
        jobs.iter().map(|job| (uid(job.as_ref()), job)).collect();
    let mut active = Vec::new();
    for known in stored.active.into_iter().flatten() {
        let job = known.uid.as_deref().and_then(|uid| by_uid.get(uid));
        let name = known.name.clone().unwrap_or_default();
        match job.map(|job| finished(job)) {
            Some(None) => active.push(known),
            Some(Some(condition)) => {
                let message = format!("Saw completed job: {name}, condition: {}", condition.type_);
                plan.events
                    .push((EventType::Normal, "SawCompletedJob", message));
            }
            None => plan.events.push((
                EventType::Normal,
                "MissingJob",
                format!("Active job went missing: {name}"),
            )),
        }
    }
    for job in jobs.iter().filter(|job| is_active(job)) {
        if !active.iter().any(|known| known.uid == job.metadata.uid) {
            active.push(reference(job.as_ref()));
        }
    }
    let scheduled = jobs
        .iter()
        .filter_map(|job| scheduled_at(job))
        .filter(|at| *at <= observed.now);
    let succeeded = jobs
        .iter()
        .filter_map(|job| job.status.as_ref()?.completion_time.as_ref())
        .map(|time| time.0);
    let latest = |stored: Option<Time>, seen: Option<Timestamp>| {
        stored.map(|time| time.0).max(seen).map(Time)
    };
    plan.status = CronJobStatus {
        active: (!active.is_empty()).then_some(active),
        last_schedule_time: latest(stored.last_schedule_time, scheduled.max()),
        last_successful_time: latest(stored.last_successful_time, succeeded.max()),
    };
}

/// Deletes the oldest finished Jobs above the limits.
fn plan_history(plan: &mut Plan, spec: &CronJobSpec, jobs: &[Arc<Job>]) {
    for (kind, limit) in [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit else { continue };
        let ended = jobs
            .iter()
            .filter(|job| finished(job).is_some_and(|condition| condition.type_ == kind));
        let mut ended: Vec<_> = ended
            .filter(|job| job.metadata.deletion_timestamp.is_none())
            .cloned()
            .collect();
        let start = |job: &Arc<Job>| {
            job.status
                .as_ref()
                .and_then(|status| status.start_time.as_ref())
                .map(|time| time.0)
        };
        ended.sort_by_key(|job| (start(job).is_none(), start(job)));
        ended.truncate(
            ended
                .len()
                .saturating_sub(usize::try_from(limit).unwrap_or(0)),
        );
        plan.delete.extend(ended);
    }
}

fn zone(spec: &CronJobSpec, local: &TimeZone) -> Result<TimeZone, String> {
    let Some(name) = spec.time_zone.as_deref() else {
        return Ok(local.clone());
    };
    time_zone(name).ok_or_else(|| format!("invalid timeZone: {name:?}: unknown time zone {name}"))
}

/// Creates the Job of the latest scheduled time, if it is missing.
fn plan_next(plan: &mut Plan, observed: &Observed, jobs: &[Arc<Job>], zone: &TimeZone) {
    let cron_job = observed.cron_job.as_ref();
    let now = observed.now;
    let spec = &cron_job.spec;
    let schedule = match Schedule::parse(&spec.schedule) {
        Ok(schedule) => schedule,
        Err(why) => {
            let message = format!("unparseable schedule: {:?} : {why}", spec.schedule);
            return plan
                .events
                .push((EventType::Warning, "UnparseableSchedule", message));
        }
    };
    let created = cron_job
        .metadata
        .creation_timestamp
        .as_ref()
        .map_or(now, |time| time.0);
    let last = plan
        .status
        .last_schedule_time
        .as_ref()
        .map_or(created, |time| time.0);
    let since = observed
        .rescheduled
        .map_or(last, |changed| changed.max(last));
    let due = schedule.latest(since, now, zone);
    let Some(next) = schedule.next(due.unwrap_or(since), zone) else {
        let message = format!("invalid schedule: {} : no date matches it", spec.schedule);
        return plan
            .events
            .push((EventType::Warning, "InvalidSchedule", message));
    };
    plan.next_in = Some(next.duration_since(now));
    let Some(due) = due else { return };

    let deadline = spec
        .starting_deadline_seconds
        .map(SignedDuration::from_secs);
    if deadline.is_some_and(|deadline| now.duration_since(due) > deadline) {
        let message = format!(
            "Missed scheduled time to start a job: {}",
            due.strftime("%a, %d %b %Y %H:%M:%S +0000")
        );
        return plan
            .events
            .push((EventType::Warning, "MissSchedule", message));
    }
    let first = deadline
        .and_then(|deadline| now.checked_sub(deadline).ok())
        .map_or(since, |first| first.max(since));
    let times = std::iter::successors(schedule.next(first, zone), |at| schedule.next(*at, zone));
    if times
        .take_while(|at| *at <= now)
        .take(MISSED_MAX + 1)
        .count()
        > MISSED_MAX
    {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds \
                       or check clock skew"
            .to_owned();
        plan.events
            .push((EventType::Warning, "TooManyMissedTimes", message));
    }
    let mut active = jobs.iter().filter(|job| is_active(job)).peekable();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if active.peek().is_some() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            return plan
                .events
                .push((EventType::Normal, "JobAlreadyActive", message.to_owned()));
        }
        Some("Replace") => {
            let replaced: Vec<_> = active
                .filter(|job| job.metadata.deletion_timestamp.is_none())
                .cloned()
                .collect();
            let stays =
                |known: &ObjectReference| replaced.iter().all(|job| job.metadata.uid != known.uid);
            let stay: Vec<_> = plan
                .status
                .active
                .take()
                .into_iter()
                .flatten()
                .filter(stays)
                .collect();
            plan.status.active = (!stay.is_empty()).then_some(stay);
            plan.delete.extend(replaced);
        }
        _ => {}
    }
    // Names have minute resolution, but `@every 10s` is valid.
    plan.create = Some(job_for(cron_job, due))
        .filter(|new| jobs.iter().all(|job| name(job.as_ref()) != name(new)));
}

/// The Job for a scheduled time.
fn job_for(cron_job: &CronJob, at: Timestamp) -> Job {
    let template = cron_job.spec.job_template.clone();
    let meta = template.metadata.unwrap_or_default();
    let zone = cron_job
        .spec
        .time_zone
        .as_deref()
        .and_then(time_zone)
        .unwrap_or(TimeZone::UTC);
    let offset = zone.to_offset(at);
    let shown = if offset.seconds() == 0 {
        at.to_string()
    } else {
        at.display_with_offset(offset).to_string()
    };
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED.to_owned(), shown);
    let metadata = ObjectMeta {
        namespace: cron_job.metadata.namespace.clone(),
        name: Some(format!("{}-{}", name(cron_job), at.as_second() / 60)),
        labels: meta.labels,
        annotations: Some(annotations),
        owner_references: Some(vec![controller_reference(cron_job)]),
        ..ObjectMeta::default()
    };
    Job {
        metadata,
        spec: template.spec,
        status: None,
    }
}

#[cfg(test)]
mod tests;
