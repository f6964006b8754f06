//! The next step for a workload and the Services that name it.
//!
//! A workload is scaled to zero only after nodes have begun to keep its new connections waiting,
//! and the nodes of its pods have found those idle afterwards. Connections go on waiting until the
//! pods have left the EndpointSlices.

use std::collections::BTreeSet;

use jiff::Timestamp;
use skep_balancing::sleep::report::Failure;
use skep_balancing::sleep::{Phase, State};

use super::health::Obstacle;
use super::member::Member;
use super::workload::{BeforeSleep, Release};

/// The Services that name one workload as their scale target. With more, it is not scaled to zero,
/// and they get an Event.
#[doc(alias = "limit")]
pub(super) const WORKLOAD_SERVICES_MAX: usize = 64;
/// The seconds in which the nodes of a workload's pods must report them, and confirm a drain.
const REPORT_TIMEOUT_S: i64 = 15;
/// The seconds that a wake waits for the old pods to begin to stop. A StatefulSet stops one at a
/// time.
const STOP_TIMEOUT_S: i64 = 10;
/// A workload may be created this many seconds after its Service without a warning.
const MISSING_GRACE_S: i64 = 10;
const RETRY_MAX_S: i64 = 300;
/// Whoever restores the replicas within this many seconds is probably a controller.
const RESTORED_WITHIN_S: i64 = 30;

pub(super) struct Observed {
    /// Not empty.
    pub(super) members: Vec<Member>,
    pub(super) replicas: Result<i32, Unreadable>,
    pub(super) release: Release,
    /// What speaks against a sleep, apart from the members' pods.
    pub(super) obstacle: Option<Obstacle>,
    /// What the nodes of the members' pods say.
    pub(super) answer: Answer,
    /// Whether Skep is being uninstalled.
    pub(super) is_suspended: bool,
    pub(super) now: Timestamp,
}

pub(super) struct Unreadable {
    pub(super) is_missing: bool,
    pub(super) message: String,
}

/// Of several answers, the greatest counts. Each but the last names a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    Idle,
    /// The node has not confirmed the drain yet.
    Behind(String),
    /// The node's report lacks a Service.
    Silent(String),
    Unmeasured(String, Failure),
    Busy,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Written before the states.
    pub(super) replicas: Option<i32>,
    /// For each member.
    pub(super) states: Vec<Option<State>>,
    /// Whether the release from before the sleep gets pods beside the new one.
    pub(super) falls_back: bool,
    /// What the workload's annotation says afterwards.
    pub(super) before: Option<BeforeSleep>,
    /// A member's index, a reason and a message.
    pub(super) warnings: Vec<(usize, &'static str, String)>,
    pub(super) again_in_s: Option<i64>,
}

impl Observed {
    fn age_s(&self, since: Timestamp) -> i64 {
        self.now.as_second() - since.as_second()
    }

    fn obstacle(&self, replicas: i32) -> Option<Obstacle> {
        let members = || self.members.iter();
        let is_ready =
            members().all(|it| it.ready_since.is_some()) && members().any(|it| it.has_ready);
        let pods = BTreeSet::from_iter(members().flat_map(|it| &it.pods));
        let is_selected =
            usize::try_from(replicas) == Ok(pods.len()) && !members().any(|it| it.has_other_pods);
        self.obstacle
            .clone()
            .or((!is_selected).then_some(Obstacle::Selection))
            .or((!is_ready).then_some(Obstacle::Unready))
    }

    fn all_in(&self, phase: Phase) -> bool {
        self.members
            .iter()
            .all(|member| member.is_settled_in(phase))
    }

    fn is_paused(&self) -> bool {
        self.members.iter().any(Member::is_paused)
    }

    /// Whether the workload was just scaled to zero, and nothing here would wake it.
    fn was_just_scaled_to_zero(&self) -> bool {
        let is_recent = |it: &Member| {
            (it.is_settled_in(Phase::Draining) || it.is_settled_in(Phase::Asleep))
                && self.age_s(it.state.since) < RESTORED_WITHIN_S
        };
        self.release.before.is_some()
            && !self.release.is_new()
            && self.members.iter().all(is_recent)
    }

    /// The replicas from before the sleep. A Service that was created meanwhile does not know them.
    fn former_replicas(&self) -> i32 {
        let recorded = self.release.before.as_ref().map_or(0, |it| it.replicas);
        let of_members = self.members.iter().map(|it| it.state.replicas).max();
        of_members
            .filter(|replicas| *replicas > 0)
            .unwrap_or(recorded)
    }

    fn enter(&self, member: &Member, phase: Phase, replicas: i32) -> Option<State> {
        member.settings.as_ref()?;
        let is_readiness_known = self.release.is_probed && !member.publishes_unready();
        Some(State {
            phase,
            replicas,
            is_readiness_unknown: phase != Phase::Awake && !is_readiness_known,
            ..State::new(member.state.target.clone(), self.now)
        })
    }

    fn enter_all(&self, phase: Phase, replicas: i32) -> Vec<Option<State>> {
        self.members
            .iter()
            .map(|member| self.enter(member, phase, replicas))
            .collect()
    }

    fn warn_all(&self, reason: &'static str, message: &str) -> Vec<(usize, &'static str, String)> {
        (0..self.members.len().min(WORKLOAD_SERVICES_MAX))
            .map(|index| (index, reason, message.to_owned()))
            .collect()
    }
}

pub(super) fn plan(observed: &Observed) -> Plan {
    let same = Plan {
        states: observed
            .members
            .iter()
            .map(|it| Some(it.state.clone()))
            .collect(),
        ..Plan::default()
    };
    let plan = match &observed.replicas {
        replicas if observed.is_suspended => plan_suspended(observed, replicas.as_ref().ok()),
        Err(error) => plan_unreadable(observed, error, same),
        Ok(replicas) if observed.is_paused() => plan_paused(observed, *replicas),
        Ok(..=0) => plan_at_zero(observed, same),
        Ok(_) if observed.was_just_scaled_to_zero() => plan_restored(observed, same),
        Ok(replicas) if observed.all_in(Phase::Awake) => plan_awake(observed, *replicas, same),
        Ok(replicas) if observed.all_in(Phase::Draining) => {
            plan_draining(observed, *replicas, same)
        }
        Ok(_) => plan_waking(observed, same),
    };
    match observed.replicas {
        Ok(replicas) if plan.states.iter().any(Option::is_some) => {
            plan_release(observed, replicas, plan)
        }
        _ => plan,
    }
}

/// Remembers the release with which the workload went to sleep, until it is not needed as a
/// fallback for a later one.
fn plan_release(observed: &Observed, replicas: i32, plan: Plan) -> Plan {
    let release = &observed.release;
    let members = || observed.members.iter();
    if plan.replicas.unwrap_or(replicas) <= 0 {
        let current = || BeforeSleep {
            replicas: observed.former_replicas(),
            template: release.template.clone(),
        };
        let earlier = release.before.clone().filter(|_| replicas <= 0);
        return Plan {
            before: earlier.or_else(|| Some(current())),
            ..plan
        };
    }
    let works = members().any(|it| it.has_ready) && !release.is_unproven;
    if replicas > 0 && (!release.is_new() || works) {
        return plan;
    }

    // The new release runs alone until a client waits, or until connections no longer would.
    let is_needed = members().any(|it| it.state.wake_requested.is_some())
        || plan
            .warnings
            .iter()
            .any(|(_, reason, _)| *reason == "WakeTimedOut")
        || members().all(|it| it.state.phase == Phase::Awake);
    // The Deployment's controller would undo this if it still knew the workload at zero.
    let is_due = replicas > 0 && is_needed && !observed.is_paused();
    let falls_back = is_due && release.is_observed;
    Plan {
        falls_back,
        again_in_s: (is_due && !falls_back).then_some(1).or(plan.again_in_s),
        before: release.before.clone().filter(|_| !falls_back),
        ..plan
    }
}

/// Wakes the workload, since nothing will be able to afterwards, and removes all state.
fn plan_suspended(observed: &Observed, replicas: Option<&i32>) -> Plan {
    let is_asleep = replicas.is_some_and(|replicas| *replicas <= 0) && !observed.is_paused();
    let is_unknown = observed.replicas.as_ref().is_err_and(|it| !it.is_missing);
    let kept = |member: &Member| is_unknown.then(|| member.state.clone());
    Plan {
        replicas: is_asleep.then(|| observed.former_replicas().max(1)),
        states: observed.members.iter().map(kept).collect(),
        again_in_s: is_unknown.then_some(1),
        ..Plan::default()
    }
}

/// Scales nothing, and records the replicas for the first wake after the pause.
fn plan_paused(observed: &Observed, replicas: i32) -> Plan {
    let phase = if replicas > 0 {
        Phase::Awake
    } else {
        Phase::Asleep
    };
    let state = |member: &Member| {
        let former = &member.state;
        let replicas = if replicas > 0 {
            replicas
        } else {
            former.replicas
        };
        let mut state = observed.enter(member, phase, replicas)?;
        if former.phase == phase {
            state.since = former.since;
        }
        Some(state)
    };
    Plan {
        states: observed.members.iter().map(state).collect(),
        ..Plan::default()
    }
}

fn plan_awake(observed: &Observed, replicas: i32, same: Plan) -> Plan {
    let members = || observed.members.iter();
    let left_s = members().map(|it| it.idle_s() - observed.age_s(it.usable_since()));
    let left_s = left_s.max().unwrap_or(0);
    let retry_s = members().map(|it| it.idle_s().clamp(5, RETRY_MAX_S)).max();
    let again_in = |seconds| Plan {
        states: same.states.clone(),
        again_in_s: seconds,
        ..Plan::default()
    };
    let refuse = |reason, why: &dyn std::fmt::Display| Plan {
        warnings: observed.warn_all(reason, &format!("Not scaling the workload to zero: {why}")),
        ..again_in(retry_s)
    };

    if observed.members.len() > WORKLOAD_SERVICES_MAX {
        let why = format!("more than {WORKLOAD_SERVICES_MAX} Services have this scale target");
        return refuse("LimitExceeded", &why);
    }
    match (&observed.answer, observed.obstacle(replicas)) {
        _ if left_s > 0 => again_in(Some(left_s)),
        // The node reports when that changes.
        (Answer::Busy, _) => again_in(None),
        (_, Some(obstacle)) => refuse(obstacle.reason(), &obstacle),
        (Answer::Unmeasured(node, failure), _) => {
            refuse("NotMeasured", &format_args!("on node {node}, {failure}"))
        }
        (Answer::Silent(node) | Answer::Behind(node), _) => match left_s + REPORT_TIMEOUT_S {
            ..=0 => refuse(
                "NodeSilent",
                &format_args!("node {node} does not report its pods"),
            ),
            patience_s => again_in(Some(patience_s)),
        },
        (Answer::Idle, None) if !observed.release.is_observed => again_in(Some(1)),
        (Answer::Idle, None) => Plan {
            states: observed.enter_all(Phase::Draining, replicas),
            ..Plan::default()
        },
    }
}

fn plan_draining(observed: &Observed, replicas: i32, same: Plan) -> Plan {
    let members = || observed.members.iter();
    let age_s = members().map(|it| observed.age_s(it.state.since)).max();
    let left_s = REPORT_TIMEOUT_S - age_s.unwrap_or(0);
    let goes_on = observed.members.len() <= WORKLOAD_SERVICES_MAX
        && members().all(|it| it.state.replicas == replicas)
        && members().all(|it| it.changed_at < Some(it.state.since))
        && observed.obstacle(replicas).is_none();

    let mut warnings = Vec::new();
    match &observed.answer {
        Answer::Idle if goes_on && left_s > 0 => {
            return Plan {
                // A change that was not read may be a new release.
                replicas: observed.release.is_observed.then_some(0),
                again_in_s: Some(0),
                ..same
            };
        }
        Answer::Behind(_) if goes_on && left_s > 0 => {
            return Plan {
                again_in_s: Some(left_s),
                ..same
            };
        }
        Answer::Behind(node) if goes_on => {
            let message = format!("Not scaling the workload to zero: node {node} does not answer");
            warnings = observed.warn_all("NodeSilent", &message);
        }
        _ => {}
    }
    Plan {
        states: observed.enter_all(Phase::Awake, 0),
        warnings,
        ..same
    }
}

fn plan_at_zero(observed: &Observed, mut plan: Plan) -> Plan {
    let members = &observed.members;
    let replicas = observed.former_replicas();
    let is_released = replicas > 0 && members.iter().any(|it| it.settings.is_none());
    // Connections would go to these pods, and never wake the workload.
    let has_other_pods = members
        .iter()
        .any(|it| it.has_pods && it.state.phase == Phase::Asleep);
    let obstacle_in_s = observed.obstacle.as_ref().and_then(Obstacle::ends_sleep);
    let obstacle_in_s = obstacle_in_s.map(|time| -observed.age_s(time));

    let patience_s = |it: &Member| {
        let waited_s = observed.age_s(it.state.wake_requested?).max(0);
        Some(STOP_TIMEOUT_S.min(it.wake_timeout_s() / 2) - waited_s)
    };
    let patience_s = members.iter().filter_map(patience_s).min();
    let is_stopping = members
        .iter()
        .any(|it| it.has_pods && it.state.phase == Phase::Draining);
    let is_called = patience_s.is_some_and(|left_s| !is_stopping || left_s <= 0);
    let must_run = observed.release.is_new()
        || has_other_pods
        || obstacle_in_s.is_some_and(|left_s| left_s <= 0);

    if is_released || is_called || (must_run && !is_stopping) {
        return Plan {
            replicas: Some(replicas.max(1)),
            states: observed.enter_all(Phase::Waking, replicas),
            ..plan
        };
    }
    for (member, state) in members.iter().zip(&mut plan.states) {
        let has_stopped = !is_stopping && !member.has_pods && member.state.phase != Phase::Asleep;
        if has_stopped || member.settings.is_none() {
            *state = observed.enter(member, Phase::Asleep, replicas);
        }
    }
    let obstacle_in_s = obstacle_in_s.filter(|left_s| *left_s > 0);
    Plan {
        again_in_s: patience_s.into_iter().chain(obstacle_in_s).min(),
        ..plan
    }
}

fn plan_restored(observed: &Observed, same: Plan) -> Plan {
    let message = "The workload was scaled up again at once. If an operator or a GitOps tool sets \
                   its replicas, name the operator's resource as the scale target, or make the \
                   tool ignore them";
    let warnings = observed.warn_all("ReplicasRestored", message);
    plan_waking(observed, Plan { warnings, ..same })
}

/// The workload has replicas, whoever gave it them.
fn plan_waking(observed: &Observed, mut plan: Plan) -> Plan {
    for (index, (member, state)) in observed.members.iter().zip(&mut plan.states).enumerate() {
        let left_s = member.wake_timeout_s() - observed.age_s(member.state.since);
        if member.is_settled_in(Phase::Awake) {
            continue;
        }
        if member.has_ready || member.settings.is_none() {
            *state = observed.enter(member, Phase::Awake, 0);
        } else if member.state.phase != Phase::Waking {
            *state = observed.enter(member, Phase::Waking, member.state.replicas);
        } else if left_s > 0 {
            plan.again_in_s = Some(
                plan.again_in_s
                    .map_or(left_s, |other_s| other_s.min(left_s)),
            );
        } else {
            let target = &member.state.target;
            let timeout_s = member.wake_timeout_s();
            let message = format!(
                "No pod of {target} became ready in {timeout_s}s; waiting connections are refused"
            );
            plan.warnings.push((index, "WakeTimedOut", message));
            *state = observed.enter(member, Phase::Awake, 0);
        }
    }
    plan
}

fn plan_unreadable(observed: &Observed, error: &Unreadable, mut plan: Plan) -> Plan {
    let mut again_in_s = RETRY_MAX_S;
    for (index, (member, state)) in observed.members.iter().zip(&mut plan.states).enumerate() {
        let State {
            target,
            phase,
            since,
            replicas,
            wake_requested,
            ..
        } = &member.state;
        // Nothing may keep connections from pods that run.
        let is_blocked = *phase == Phase::Draining && member.has_ready;
        if is_blocked || (member.settings.is_none() && error.is_missing) {
            *state = observed.enter(member, Phase::Awake, *replicas);
        } else if wake_requested.is_some_and(|time| observed.age_s(time) > member.wake_timeout_s())
        {
            *state = Some(State {
                wake_requested: None,
                ..member.state.clone()
            });
        }
        if wake_requested.is_some() || observed.age_s(*since) >= MISSING_GRACE_S {
            plan.warnings.push((
                index,
                "FailedGetScale",
                format!("Cannot scale {target}: {}", error.message),
            ));
        }
        again_in_s = again_in_s.min(observed.age_s(wake_requested.unwrap_or(*since)).max(1));
    }
    Plan {
        again_in_s: Some(again_in_s),
        ..plan
    }
}
