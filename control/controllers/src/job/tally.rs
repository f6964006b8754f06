//! The pods of a Job, and their totals.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use skep_registry::Indexes;

use super::backoff::ended_at;
use super::ending::Ending;
use super::policy::{Match, matching_rule};
use super::template::{self, is_tracked};
use crate::objects::uid;
use crate::pod;

/// How a finished pod is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    Failed,
    /// Nothing, e.g. because of the pod failure policy.
    Ignored,
}

/// A pod of the Job.
pub(super) struct Member<'a> {
    pub(super) pod: Arc<Pod>,
    /// Its completion index, if the Job is indexed.
    pub(super) index: Option<i32>,
    /// Whether the pod has the finalizer, so that its outcome is not counted yet.
    pub(super) tracked: bool,
    /// Whether its outcome is in the stored status.
    pub(super) recorded: bool,
    /// `None` while it runs.
    pub(super) outcome: Option<Outcome>,
    /// The rule for its failure.
    pub(super) rule: Option<Match<'a>>,
}

/// The pods of a Job, and their totals.
pub(super) struct Tally<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) stored: &'a JobStatus,
    pub(super) pods: Vec<Member<'a>>,
    /// How many pods have succeeded, or how many indexes are completed.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    pub(super) completed: Indexes,
    /// Indexes that are not tried again. Only with `backoffLimitPerIndex`.
    pub(super) failed_indexes: Indexes,
}

impl<'a> Tally<'a> {
    pub(super) fn new(spec: &'a JobSpec, stored: &'a JobStatus, pods: &[Arc<Pod>]) -> Self {
        let completions = spec.completions.unwrap_or(0);
        let parse = |text: &Option<String>| {
            let mut indexes =
                Indexes::parse(text.as_deref().unwrap_or_default(), i32::MAX).unwrap_or_default();
            indexes.truncate(completions);
            indexes
        };
        let completed = parse(&stored.completed_indexes);
        let failed_indexes = parse(&stored.failed_indexes);
        let mut tally = Self {
            spec,
            stored,
            pods: Vec::new(),
            succeeded: 0,
            failed: 0,
            completed,
            failed_indexes,
        };
        let uncounted = stored.uncounted_terminated_pods.clone().unwrap_or_default();
        let succeeded = uncounted.succeeded.unwrap_or_default();
        let failed = uncounted.failed.unwrap_or_default();
        let recorded: HashSet<&str> = succeeded
            .iter()
            .chain(&failed)
            .map(String::as_str)
            .collect();
        tally.pods = pods
            .iter()
            .map(|pod| tally.member(pod, recorded.contains(uid(pod.as_ref()))))
            .collect();

        let new = |outcome| {
            let is_new = move |member: &&Member<'_>| {
                member.tracked && !member.recorded && member.outcome == Some(outcome)
            };
            tally.pods.iter().filter(is_new)
        };
        tally.failed = stored
            .failed
            .unwrap_or(0)
            .saturating_add(count(failed.len() + new(Outcome::Failed).count()));
        if is_indexed(spec) {
            let completed: Vec<i32> = new(Outcome::Succeeded)
                .filter_map(|member| member.index)
                .collect();
            completed
                .into_iter()
                .for_each(|index| tally.completed.insert(index));
            tally.succeeded = tally.completed.len();
        } else {
            let new = new(Outcome::Succeeded).count();
            tally.succeeded = stored
                .succeeded
                .unwrap_or(0)
                .saturating_add(count(succeeded.len() + new));
        }
        let exhausted: Vec<i32> = tally
            .pods
            .iter()
            .filter(|member| tally.is_exhausted(member))
            .filter_map(|member| member.index)
            .collect();
        exhausted
            .into_iter()
            .for_each(|index| tally.failed_indexes.insert(index));
        tally
    }

    fn member(&self, pod: &Arc<Pod>, recorded: bool) -> Member<'a> {
        let completions = self.spec.completions.unwrap_or(0);
        let index = template::completion_index(pod)
            .filter(|index| is_indexed(self.spec) && *index < completions);
        // Once the Job ends, it deletes its pods itself.
        let deleted = pod.metadata.deletion_timestamp.is_some()
            && !replaces_only_failed(self.spec)
            && Ending::stored(self.stored).is_none();
        let failed = pod::phase(pod) == "Failed" || (deleted && !pod::is_terminal(pod));
        let rule = self
            .spec
            .pod_failure_policy
            .as_ref()
            .filter(|_| failed)
            .and_then(|policy| matching_rule(policy, pod));
        let outcome = match pod::phase(pod) {
            "Succeeded" | "Failed" if is_indexed(self.spec) && index.is_none() => {
                Some(Outcome::Ignored)
            }
            "Succeeded" if index.is_some_and(|index| self.failed_indexes.contains(index)) => {
                Some(Outcome::Ignored)
            }
            "Succeeded" => Some(Outcome::Succeeded),
            _ if rule.as_ref().is_some_and(|rule| rule.action == "Ignore") => {
                Some(Outcome::Ignored)
            }
            _ => failed.then_some(Outcome::Failed),
        };
        let completed = outcome == Some(Outcome::Succeeded)
            && index.is_some_and(|index| self.completed.contains(index));
        let tracked = is_tracked(pod);
        let pod = Arc::clone(pod);
        Member {
            pod,
            index,
            tracked,
            recorded: recorded || completed,
            outcome,
            rule,
        }
    }

    /// Whether this failure of an index is the last that its limit allows.
    fn is_exhausted(&self, member: &Member<'_>) -> bool {
        let (Some(limit), Some(index)) = (self.spec.backoff_limit_per_index, member.index) else {
            return false;
        };
        let at_once = member
            .rule
            .as_ref()
            .is_some_and(|rule| rule.action == "FailIndex");
        member.tracked
            && member.outcome == Some(Outcome::Failed)
            && !self.completed.contains(index)
            && (at_once || template::failures(&member.pod).counted >= limit)
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Member<'a>> {
        self.pods
            .iter()
            .filter(|member| pod::is_active(&member.pod))
    }

    /// Pods that are being deleted and still run.
    pub(super) fn terminating(&self) -> impl Iterator<Item = &Member<'a>> {
        let is_terminating =
            |pod: &Pod| pod.metadata.deletion_timestamp.is_some() && !pod::is_terminal(pod);
        self.pods
            .iter()
            .filter(move |member| is_terminating(&member.pod))
    }

    /// The last failed pod of each index that needs another one. It keeps its finalizer, because
    /// the next pod continues its count of failures (KEP-3850).
    pub(super) fn last_failures(&self) -> BTreeMap<i32, &Member<'a>> {
        let mut last: BTreeMap<i32, &Member<'a>> = BTreeMap::new();
        if self.spec.backoff_limit_per_index.is_none() {
            return last;
        }
        let active: HashSet<i32> = self.active().filter_map(|member| member.index).collect();
        let ended = |outcome| matches!(outcome, Some(Outcome::Failed | Outcome::Ignored));
        for member in self
            .pods
            .iter()
            .filter(|member| member.tracked && !member.recorded && ended(member.outcome))
        {
            let Some(index) = member.index else { continue };
            if active.contains(&index)
                || self.completed.contains(index)
                || self.failed_indexes.contains(index)
            {
                continue;
            }
            let rank = |member: &Member<'_>| {
                (
                    template::failures(&member.pod).total(),
                    ended_at(&member.pod),
                )
            };
            if last
                .get(&index)
                .is_none_or(|other| rank(other) <= rank(member))
            {
                last.insert(index, member);
            }
        }
        last
    }
}

pub(super) fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

pub(super) fn is_suspended(spec: &JobSpec) -> bool {
    spec.suspend == Some(true)
}

/// Whether a deleted pod is replaced only after it has ended (KEP-3939).
pub(super) fn replaces_only_failed(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Whether another controller manages the Job (KEP-4368).
pub(super) fn is_managed_elsewhere(job: &Job) -> bool {
    let manager = job
        .spec
        .as_ref()
        .and_then(|spec| spec.managed_by.as_deref());
    manager.is_some_and(|manager| manager != "kubernetes.io/job-controller")
}

pub(super) fn count(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}
