//! Decides the next step for a Job.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use serde_json::Value;
use skep_informer::EventType;
use skep_kubernetes::selector;

use super::backoff::{Failures, ended_at};
use super::condition;
use super::count::{Counting, plan_counting, some};
use super::ending::{Ending, deadline_in, decide};
use super::scale::{Scaling, plan_scaling};
use super::tally::{Outcome, Tally, count, is_suspended};
use super::template::{finalizers, is_tracked, tracking_patch};
use crate::owner::{
    Claims, adopt_patch, claim, controller_reference, is_controlled_by, release_patch,
};
use crate::pod;

/// A Job and its pods.
pub(crate) struct Observed {
    pub(crate) job: Arc<Job>,
    /// Its pods, and those without a controller that it may select.
    pub(crate) pods: Vec<Arc<Pod>>,
    /// The failures up to the last reconcile. `None` after a controller restart.
    pub(crate) failures: Option<Failures>,
    pub(crate) now: Timestamp,
}

/// The actions, in order.
#[derive(Default)]
pub(crate) struct Plan {
    /// Merge patches: owner references and finalizers.
    pub(crate) patch: Vec<(Arc<Pod>, Value)>,
    pub(crate) delete: Vec<Arc<Pod>>,
    pub(crate) create: Vec<Pod>,
    pub(crate) status: JobStatus,
    /// The failures until now.
    pub(crate) failures: Option<Failures>,
    /// Events about changes of the status.
    pub(crate) events: Vec<(EventType, &'static str, String)>,
    /// The time until a backoff or the deadline expires.
    pub(crate) wake_in: Option<SignedDuration>,
}

/// Plans one Job that is not finished.
pub(crate) fn plan(observed: &Observed) -> Plan {
    let job = observed.job.as_ref();
    let spec = job.spec.clone().unwrap_or_default();
    let stored = job.status.clone().unwrap_or_default();
    let Claims {
        owned,
        adopt,
        release,
    } = claim_pods(job, &spec, &observed.pods);
    let mut changes = Vec::new();
    changes.extend(release.into_iter().map(|pod| {
        let mut patch = release_patch(&pod.metadata, uid(job));
        patch["metadata"]["finalizers"] = finalizers(&pod.metadata, false);
        (pod, patch)
    }));
    if Ending::stored(&stored).is_none() && !adopt.is_empty() {
        // The next reconcile counts them.
        changes.extend(adopt.into_iter().map(|pod| {
            let mut patch = adopt_patch(&pod.metadata, &controller_reference(job));
            patch["metadata"]["finalizers"] = finalizers(&pod.metadata, true);
            (pod, patch)
        }));
        return Plan {
            patch: changes,
            status: stored,
            ..Plan::default()
        };
    }
    let owned: Vec<_> = owned
        .into_iter()
        .filter(|pod| is_controlled_by(&pod.metadata, uid(job)))
        .collect();
    let mut plan = plan_owned(observed, &Tally::new(&spec, &stored, &owned));
    plan.patch.extend(changes);
    plan
}

/// Plans a Job and the pods that it controls.
fn plan_owned(observed: &Observed, tally: &Tally<'_>) -> Plan {
    let job = observed.job.as_ref();
    let now = observed.now;
    let deleting = job.metadata.deletion_timestamp.is_some();
    let failures = failures(tally, observed.failures);
    let ending = Ending::stored(tally.stored).or_else(|| decide(tally, now).filter(|_| !deleting));
    let goes_on = ending.is_none() && !deleting;
    let last_failures = if goes_on {
        tally.last_failures()
    } else {
        BTreeMap::new()
    };
    let scaling = match &ending {
        _ if deleting => Scaling::default(),
        None => plan_scaling(job, tally, &last_failures, failures, now),
        Some(_) => Scaling {
            delete: tally
                .active()
                .map(|member| Arc::clone(&member.pod))
                .collect(),
            ..Scaling::default()
        },
    };
    let Counting {
        mut status,
        untrack,
    } = plan_counting(tally, ending.as_ref(), deleting, &last_failures);
    let mut patch: Vec<_> = untrack
        .iter()
        .map(|pod| tracking_change(pod, false))
        .collect();
    if goes_on {
        // Surplus pods are not counted, and all others are.
        for pod in tally.active().map(|member| &member.pod) {
            let stays = !scaling
                .delete
                .iter()
                .any(|deleted| Arc::ptr_eq(deleted, pod));
            if stays != is_tracked(pod) {
                patch.push(tracking_change(pod, stays));
            }
        }
    }

    status.active = some(count(tally.active().count()));
    status.ready = Some(count(
        tally
            .active()
            .filter(|member| pod::is_ready(&member.pod))
            .count(),
    ));
    status.terminating = Some(count(tally.terminating().count()));
    match &ending {
        Some(ending) => set_ending(
            &mut status,
            ending,
            tally.pods.iter().all(|member| !member.tracked),
            now,
        ),
        None if !deleting => set_suspended(&mut status, is_suspended(tally.spec), now),
        None => {}
    }
    let deadline = deadline_in(tally, now).filter(|left| goes_on && !left.is_zero());
    Plan {
        patch,
        delete: scaling.delete,
        create: scaling.create,
        events: events(tally.spec, tally.stored, &status),
        status,
        failures: Some(failures),
        wake_in: [scaling.wait, deadline].into_iter().flatten().min(),
    }
}

fn uid(job: &Job) -> &str {
    job.metadata.uid.as_deref().unwrap_or_default()
}

fn claim_pods(job: &Job, spec: &JobSpec, pods: &[Arc<Pod>]) -> Claims<Pod> {
    let none = LabelSelector::default();
    let label_selector = spec.selector.as_ref().unwrap_or(&none);
    // Validation rejects an empty selector. If one gets through, it must not select all pods.
    let candidates = if selector::is_empty(label_selector) {
        &[][..]
    } else {
        pods
    };
    claim(&job.metadata, label_selector, candidates)
}

fn tracking_change(pod: &Arc<Pod>, tracked: bool) -> (Arc<Pod>, Value) {
    (Arc::clone(pod), tracking_patch(&pod.metadata, tracked))
}

/// The failures since the last success. After a controller restart, they are rebuilt from the pods
/// that were already counted.
fn failures(tally: &Tally<'_>, known: Option<Failures>) -> Failures {
    let ended = |counted: bool| {
        let pods = tally
            .pods
            .iter()
            .filter(move |member| (member.recorded || !member.tracked) == counted);
        pods.filter_map(|member| {
            Some((ended_at(&member.pod), member.outcome? == Outcome::Succeeded))
        })
    };
    known
        .unwrap_or_else(|| Failures::default().after(ended(true)))
        .after(ended(false))
}

/// Sets the interim condition, and the terminal one when all pods have finished and are counted.
fn set_ending(status: &mut JobStatus, ending: &Ending, is_settled: bool, now: Timestamp) {
    let (first, last) = ending.conditions();
    let why = (ending.reason.as_str(), ending.message.as_str());
    condition::set(status, first, true, why, now);
    let running = status.active.unwrap_or(0) + status.terminating.unwrap_or(0);
    let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
    if !is_settled || running > 0 || uncounted != Default::default() {
        return;
    }
    condition::set(status, last, true, why, now);
    let start = status.start_time.get_or_insert(Time(now)).0;
    if ending.success {
        status.completion_time = Some(Time(now.max(start)));
    }
}

/// Sets the condition `Suspended` and the start time. A Job is suspended once it has no pods.
fn set_suspended(status: &mut JobStatus, suspended: bool, now: Timestamp) {
    if !suspended {
        let resumes = condition::find(status, "Suspended").is_some();
        condition::set(
            status,
            "Suspended",
            false,
            ("JobResumed", "Job resumed"),
            now,
        );
        if resumes || status.start_time.is_none() {
            status.start_time = Some(Time(now));
        }
    } else if status.active.is_none() {
        condition::set(
            status,
            "Suspended",
            true,
            ("JobSuspended", "Job suspended"),
            now,
        );
        status.start_time = None;
    }
}

/// Reasons of failures, which become the reasons of events.
const FAILURES: [&str; 5] = [
    "PodFailurePolicy",
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
];

fn events(
    spec: &JobSpec,
    old: &JobStatus,
    new: &JobStatus,
) -> Vec<(EventType, &'static str, String)> {
    let became =
        |kind: &str| condition::find(new, kind).filter(|_| condition::find(old, kind).is_none());
    let mut events = Vec::new();
    if became("Suspended").is_some() {
        events.push((EventType::Normal, "Suspended", "Job suspended".to_owned()));
    } else if condition::find(old, "Suspended").is_some()
        && condition::find(new, "Suspended").is_none()
    {
        events.push((EventType::Normal, "Resumed", "Job resumed".to_owned()));
    }
    if became("Complete").is_some() {
        if spec
            .completions
            .is_some_and(|completions| new.succeeded.unwrap_or(0) > completions)
        {
            let message = "Too many succeeded pods running after completion count reached";
            events.push((
                EventType::Warning,
                "TooManySucceededPods",
                message.to_owned(),
            ));
        }
        events.push((EventType::Normal, "Completed", "Job completed".to_owned()));
    }
    if let Some(failed) = became("Failed") {
        let reason = FAILURES
            .into_iter()
            .find(|reason| failed.reason.as_deref() == Some(reason))
            .unwrap_or("Failed");
        events.push((
            EventType::Warning,
            reason,
            failed.message.clone().unwrap_or_default(),
        ));
    }
    events
}

#[cfg(test)]
mod tests;
