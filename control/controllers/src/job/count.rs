//! Counts finished pods in three steps: the status records the pod's UID, the finalizer is removed,
//! and the UID moves into the counters.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::ending::Ending;
use super::tally::{Member, Outcome, Tally, count, is_indexed};
use crate::objects::uid;
use crate::pod;

/// How many UIDs the status may contain, as in upstream.
const UNCOUNTED_MAX: usize = 500;

/// The next step for each finished pod.
pub(super) struct Counting {
    pub(super) status: JobStatus,
    /// Pods that lose their finalizer.
    pub(super) untrack: Vec<Arc<Pod>>,
}

/// Plans the counting. Pods of `ending` Jobs that still run are failures, unless the Job succeeds
/// or is being deleted.
pub(super) fn plan_counting(
    tally: &Tally<'_>,
    ending: Option<&Ending>,
    deleting: bool,
    current: &BTreeMap<i32, &Member<'_>>,
) -> Counting {
    let mut status = tally.stored.clone();
    let tracked: HashSet<&str> = tally
        .pods
        .iter()
        .filter(|member| member.tracked)
        .map(|member| uid(member.pod.as_ref()))
        .collect();
    let uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
    let mut succeeded = take_counted(uncounted.succeeded, &tracked, &mut status.succeeded);
    let mut failed = take_counted(uncounted.failed, &tracked, &mut status.failed);

    // Once the success is stored, it does not matter how the other pods end.
    let forgets = deleting || Ending::stored(tally.stored).is_some_and(|ending| ending.success);
    let fails = ending.is_some_and(|ending| !ending.success) && !deleting;
    let mut untrack = Vec::new();
    for member in tally.pods.iter().filter(|member| member.tracked) {
        let keeps_finalizer = member
            .index
            .and_then(|index| current.get(&index))
            .is_some_and(|last| Arc::ptr_eq(&last.pod, &member.pod));
        let outcome = match member.outcome {
            _ if forgets && !pod::is_terminal(&member.pod) => Some(Outcome::Ignored),
            None if fails => Some(Outcome::Failed),
            outcome => outcome,
        };
        let has_room = succeeded.len() + failed.len() < UNCOUNTED_MAX;
        match outcome {
            _ if keeps_finalizer => {}
            None => {}
            Some(_) if member.recorded => untrack.push(Arc::clone(&member.pod)),
            Some(Outcome::Ignored) => untrack.push(Arc::clone(&member.pod)),
            // The completed indexes are the record.
            Some(Outcome::Succeeded) if is_indexed(tally.spec) => {}
            Some(Outcome::Succeeded) if has_room => {
                succeeded.push(uid(member.pod.as_ref()).to_owned());
            }
            Some(Outcome::Failed) if has_room => failed.push(uid(member.pod.as_ref()).to_owned()),
            // The next reconcile records it.
            Some(_) => {}
        }
    }
    let list = |uids: Vec<String>| (!uids.is_empty()).then_some(uids);
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: list(succeeded),
        failed: list(failed),
    });
    if is_indexed(tally.spec) {
        status.succeeded = some(tally.succeeded);
        status.completed_indexes =
            Some(tally.completed.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = tally
            .spec
            .backoff_limit_per_index
            .map(|_| tally.failed_indexes.to_string());
    }
    Counting { status, untrack }
}

/// Adds the pods that have lost their finalizer to the counter, and returns the others.
fn take_counted(
    uids: Option<Vec<String>>,
    tracked: &HashSet<&str>,
    counter: &mut Option<i32>,
) -> Vec<String> {
    let (rest, done): (Vec<String>, Vec<String>) = uids
        .unwrap_or_default()
        .into_iter()
        .partition(|uid| tracked.contains(uid.as_str()));
    *counter = some(counter.unwrap_or(0).saturating_add(count(done.len())));
    rest
}

/// The API omits these numbers if they are 0.
pub(super) fn some(number: i32) -> Option<i32> {
    (number != 0).then_some(number)
}
