//! The next step for a workload and the Services that name it.
//!
//! A workload is scaled to zero only after all nodes have said that they keep new connections
//! waiting, and have no open one. They go on doing so until its pods have left the EndpointSlices.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use skep_balancing::sleep::{Phase, Settings, State};

use super::health::Obstacle;

/// The Services that name one workload as their scale target. With more, it is not scaled to zero,
/// and they get an Event.
#[doc(alias = "limit")]
pub(super) const WORKLOAD_SERVICES_MAX: usize = 64;
/// The seconds in which all nodes must confirm a drain.
const DRAIN_TIMEOUT_S: i64 = 30;
/// The seconds that a wake waits for the old pods to begin to stop. A StatefulSet stops one at a
/// time, and a Service may select other pods too.
const STOP_TIMEOUT_S: i64 = 10;
/// A workload may be created this many seconds after its Service without a warning.
const MISSING_GRACE_S: i64 = 10;
const RETRY_MAX_S: i64 = 300;

pub(super) struct Observed {
    /// Not empty.
    pub(super) members: Vec<Member>,
    pub(super) replicas: Result<i32, Unreadable>,
    /// What the workload's status says against a sleep.
    pub(super) obstacle: Option<Obstacle>,
    /// What the nodes have said about exactly these members and states.
    pub(super) answer: Option<Answer>,
    pub(super) now: Timestamp,
}

pub(super) struct Member {
    pub(super) service: Arc<Service>,
    pub(super) state: State,
    /// `None` if the annotations are gone.
    pub(super) settings: Option<Settings>,
    /// Whether an endpoint is ready, and whether one is or may become so.
    pub(super) has_ready: bool,
    pub(super) has_pods: bool,
    /// When the last of its pods became ready. `None` if one is not ready.
    pub(super) ready_since: Option<Timestamp>,
}

pub(super) struct Unreadable {
    pub(super) is_missing: bool,
    pub(super) message: String,
}

/// Of several answers, the greatest counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    Idle,
    /// A node does not have the Service's phase yet.
    Behind,
    /// The node with this name did not respond.
    Silent(String),
    /// Not idle for at least this many more seconds.
    Busy(u32),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Written before the states.
    pub(super) replicas: Option<i32>,
    /// For each member.
    pub(super) states: Vec<Option<State>>,
    /// A member's index, a reason and a message.
    pub(super) warnings: Vec<(usize, &'static str, String)>,
    pub(super) asks_nodes: bool,
    pub(super) again_in_s: Option<i64>,
}

impl Observed {
    fn age_s(&self, since: Timestamp) -> i64 {
        self.now.as_second() - since.as_second()
    }

    fn obstacle(&self) -> Option<Obstacle> {
        let mut members = self.members.iter();
        let is_ready =
            members.clone().all(|it| it.ready_since.is_some()) && members.any(|it| it.has_ready);
        self.obstacle.or((!is_ready).then_some(Obstacle::Unready))
    }

    fn all_in(&self, phase: Phase) -> bool {
        self.members
            .iter()
            .all(|member| member.is_settled_in(phase))
    }

    fn enter(&self, member: &Member, phase: Phase, replicas: i32) -> Option<State> {
        let target = member
            .settings
            .as_ref()
            .map(|_| member.state.target.clone())?;
        Some(State {
            phase,
            replicas,
            ..State::new(target, self.now)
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

impl Member {
    /// Whether it is in a phase, and nobody has asked for another.
    pub(super) fn is_settled_in(&self, phase: Phase) -> bool {
        self.state.phase == phase && self.state.wake_requested.is_none() && self.settings.is_some()
    }

    fn is_paused(&self) -> bool {
        self.settings.as_ref().is_some_and(|it| it.is_paused)
    }

    /// No client could use the workload before it was ready.
    fn usable_since(&self) -> Timestamp {
        let since = self.state.since;
        self.ready_since.map_or(since, |ready| ready.max(since))
    }

    fn idle_s(&self) -> i64 {
        self.settings
            .as_ref()
            .map_or(0, |settings| settings.idle_s.into())
    }

    fn wake_timeout_s(&self) -> i64 {
        self.settings
            .as_ref()
            .map_or(0, |settings| settings.wake_timeout_s.into())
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
    match &observed.replicas {
        Err(error) => plan_unreadable(observed, error, same),
        Ok(replicas) if observed.members.iter().any(Member::is_paused) => {
            plan_paused(observed, *replicas)
        }
        Ok(..=0) => plan_at_zero(observed, same),
        Ok(replicas) if observed.all_in(Phase::Awake) => plan_awake(observed, *replicas, same),
        Ok(replicas) if observed.all_in(Phase::Draining) => {
            plan_draining(observed, *replicas, same)
        }
        Ok(_) => plan_waking(observed, same),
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
    if observed.members.len() > WORKLOAD_SERVICES_MAX {
        let message = format!(
            "Not scaling to zero: more than {WORKLOAD_SERVICES_MAX} Services have this scale target"
        );
        return Plan {
            warnings: observed.warn_all("LimitExceeded", &message),
            ..same
        };
    }
    let left_s = observed
        .members
        .iter()
        .map(|it| it.idle_s() - observed.age_s(it.usable_since()))
        .max();
    let retry_s = observed
        .members
        .iter()
        .map(|it| it.idle_s().clamp(5, RETRY_MAX_S))
        .max();
    match &observed.answer {
        _ if left_s > Some(0) => Plan {
            again_in_s: left_s,
            ..same
        },
        None => Plan {
            asks_nodes: true,
            ..same
        },
        Some(Answer::Idle) => match observed.obstacle() {
            None => Plan {
                states: observed.enter_all(Phase::Draining, replicas),
                ..same
            },
            Some(obstacle) => {
                let message = format!("Not scaling the workload to zero: {obstacle}");
                Plan {
                    warnings: observed.warn_all("WorkloadNotReady", &message),
                    again_in_s: retry_s,
                    ..same
                }
            }
        },
        Some(Answer::Busy(seconds)) => Plan {
            again_in_s: Some((*seconds).into()),
            ..same
        },
        Some(Answer::Behind) => Plan {
            again_in_s: retry_s,
            ..same
        },
        Some(Answer::Silent(node)) => {
            let message =
                format!("Not scaling to zero: node {node} did not report its connections");
            Plan {
                warnings: observed.warn_all("NodeSilent", &message),
                again_in_s: retry_s,
                ..same
            }
        }
    }
}

fn plan_draining(observed: &Observed, replicas: i32, same: Plan) -> Plan {
    let is_current = |it: &Member| {
        it.state.replicas == replicas && observed.age_s(it.state.since) < DRAIN_TIMEOUT_S
    };
    let goes_on = observed.members.len() <= WORKLOAD_SERVICES_MAX
        && observed.members.iter().all(is_current)
        && observed.obstacle().is_none();
    match observed.answer {
        None | Some(Answer::Behind) if goes_on => Plan {
            asks_nodes: true,
            ..same
        },
        Some(Answer::Idle) if goes_on => Plan {
            replicas: Some(0),
            again_in_s: Some(0),
            ..same
        },
        _ => Plan {
            states: observed.enter_all(Phase::Awake, 0),
            ..same
        },
    }
}

fn plan_at_zero(observed: &Observed, mut plan: Plan) -> Plan {
    let members = &observed.members;
    let replicas = members
        .iter()
        .map(|it| it.state.replicas)
        .max()
        .unwrap_or(0);
    let is_released = replicas > 0 && members.iter().any(|it| it.settings.is_none());
    let patience_s = |it: &Member| {
        let waited_s = observed.age_s(it.state.wake_requested?).max(0);
        Some(STOP_TIMEOUT_S.min(it.wake_timeout_s() / 2) - waited_s)
    };
    let patience_s = members.iter().filter_map(patience_s).min();
    let is_stopping = members
        .iter()
        .any(|it| it.has_pods && it.state.phase == Phase::Draining);
    if is_released || patience_s.is_some_and(|left_s| !is_stopping || left_s <= 0) {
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
    Plan {
        again_in_s: patience_s,
        ..plan
    }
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
