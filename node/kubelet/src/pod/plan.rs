//! Decides what to do next for a pod: a pure function of its spec, the runtime's state and recent
//! failures.

mod resize;
mod restart;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self, Pod, PodSpec};

use super::backoff::Backoffs;
use super::runtime::{Container, Runtime};

pub(crate) use resize::{Applied, RESIZE, Resize};
pub(crate) use restart::{AtExit, at_exit, round};

/// The key of tasks that work on the sandbox. No container can have this name.
pub(crate) const SANDBOX: &str = "/sandbox";

/// The delay before a failed task is retried.
pub(crate) const RETRY: Duration = Duration::from_secs(5);

/// The input of [`plan`].
#[derive(Debug)]
pub(crate) struct PlanInput<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) runtime: &'a Runtime,
    pub(crate) backoffs: &'a Backoffs,
    /// When failed tasks may be retried, by container or [`SANDBOX`].
    pub(crate) retry_at: &'a BTreeMap<String, Timestamp>,
    /// Tasks in progress, by container or [`SANDBOX`].
    pub(crate) busy: &'a BTreeSet<String>,
    /// The containers in `busy` that are being started.
    pub(crate) starting: &'a BTreeSet<String>,
    /// Containers that failed a probe, by id.
    pub(crate) unhealthy: &'a BTreeMap<String, Unhealthy>,
    /// Ids of running containers that have passed their startup probe or have none.
    pub(crate) started: &'a BTreeSet<String>,
    /// The resources applied to the pod's cgroups.
    pub(crate) applied: &'a Applied,
    /// Ids of containers that were stopped for a resize.
    pub(crate) restarting: &'a BTreeSet<String>,
    /// The pod must end: it is being deleted, has failed, or has finished.
    pub(crate) stop: bool,
    pub(crate) now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unhealthy {
    pub(crate) probe: &'static str,
    pub(crate) grace_s: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    CreateSandbox {
        attempt: u32,
    },
    StopSandbox {
        id: String,
    },
    RemoveSandbox {
        id: String,
    },
    Start {
        name: String,
        attempt: u32,
    },
    Stop {
        id: String,
        name: String,
        why: StopReason,
        grace_s: Option<i64>,
    },
    Remove {
        id: String,
    },
    /// Resizes the cgroups of the pod and of these running containers.
    Resize {
        names: Vec<String>,
    },
}

/// Why a container is stopped. The event's message depends on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StopReason {
    PodEnds,
    SpecChanged,
    /// The resize requires a restart.
    Resized,
    SandboxGone,
    /// A rule restarts all containers of the pod.
    RestartAll,
    Probe(&'static str),
}

/// The actions to take now, and when to plan again if nothing changes before.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) actions: Vec<Action>,
    pub(crate) wake_at: Option<Timestamp>,
}

impl Plan {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |it| it.min(at)));
    }
}

/// Whether an init container is a sidecar, which keeps running beside the main containers.
pub(crate) fn is_sidecar(container: &v1::Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The hash by which a running container is compared with its spec. As upstream, it covers the name
/// and the image only.
pub(crate) fn spec_hash(container: &v1::Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    let hash = [container.name.as_bytes(), b"\0", image.as_bytes()]
        .concat()
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        });
    format!("{hash:x}")
}

/// The back-off key of a container. With another image, the back-off starts over.
pub(crate) fn backoff_key(container: &v1::Container) -> String {
    format!("{}/{}", container.name, spec_hash(container))
}

/// Whether the pod has finished by itself: no container runs, and none will be restarted.
pub(crate) fn finished(pod: &Pod, runtime: &Runtime) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let round = round(spec, runtime);
    let last_code = |container: &v1::Container| {
        let code = runtime
            .latest(&container.name)
            .filter(|it| it.round == round)?
            .exit()?
            .code;
        (at_exit(spec, container, code) == AtExit::Nothing).then_some(code)
    };
    let init_failed = spec
        .init_containers
        .iter()
        .flatten()
        .filter_map(last_code)
        .any(|code| code != 0);
    init_failed
        || (!spec.containers.is_empty()
            && spec
                .containers
                .iter()
                .all(|container| last_code(container).is_some()))
}

/// Plans the next step for a pod.
pub(crate) fn plan(input: &PlanInput<'_>) -> Plan {
    let mut plan = Plan::default();
    let Some(spec) = &input.pod.spec else {
        return plan;
    };
    plan_garbage(input, &mut plan);
    if input.stop {
        plan_stop(input, spec, &StopReason::PodEnds, &mut plan);
        return plan;
    }
    let Some(sandbox) = input.runtime.ready_sandbox() else {
        plan_sandbox(input, spec, &mut plan);
        return plan;
    };
    let planner = Planner {
        input,
        spec,
        sandbox: &sandbox.id,
        round: round(spec, input.runtime),
    };
    if planner.plan_restart_all(&mut plan) || planner.plan_resize(&mut plan) {
        return plan;
    }
    if planner.plan_init(&mut plan) {
        for container in &spec.containers {
            planner.plan_container(container, &mut plan);
        }
    }
    keep_next_start(input, &mut plan);
    for container in super::ephemeral(spec) {
        planner.plan_ephemeral(&container, &mut plan);
    }
    plan
}

/// Containers start one at a time, in the order of the spec: pods count on an earlier container
/// and its `postStart` hook. Those that failed to start come last, so that they starve no other.
fn keep_next_start(input: &PlanInput<'_>, plan: &mut Plan) {
    let is_free =
        !super::containers(input.pod).any(|container| input.starting.contains(&container.name));
    let names = plan.actions.iter().filter_map(|action| match action {
        Action::Start { name, .. } if is_free => Some(name),
        _ => None,
    });
    let next = names.min_by_key(|name| input.retry_at.get(*name)).cloned();
    plan.actions.retain(
        |action| !matches!(action, Action::Start { name, .. } if Some(name) != next.as_ref()),
    );
}

/// Stops the running containers: first the main ones, then the sidecars in reverse order, and the
/// sandboxes last.
fn plan_stop(input: &PlanInput<'_>, spec: &PodSpec, why: &StopReason, plan: &mut Plan) {
    let sidecars: Vec<&str> = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| is_sidecar(container))
        .map(|container| container.name.as_str())
        .collect();
    let (late, early): (Vec<_>, Vec<_>) = input
        .runtime
        .containers
        .iter()
        .filter(|container| container.alive())
        .partition(|container| sidecars.contains(&container.name.as_str()));
    let next = if early.is_empty() {
        let rank =
            |container: &&&Container| sidecars.iter().position(|name| *name == container.name);
        late.iter().max_by_key(rank).into_iter().copied().collect()
    } else {
        early
    };
    for container in &next {
        if !input.busy.contains(&container.name) {
            plan.actions.push(Action::Stop {
                id: container.id.clone(),
                name: container.name.clone(),
                why: why.clone(),
                grace_s: None,
            });
        }
    }
    if next.is_empty() && input.busy.is_empty() {
        let ready = input
            .runtime
            .sandboxes
            .iter()
            .filter(|sandbox| sandbox.ready);
        plan.actions
            .extend(ready.map(|sandbox| Action::StopSandbox {
                id: sandbox.id.clone(),
            }));
    }
}

/// There is no ready sandbox: stops the containers of the old one, then creates a new one if
/// containers are left to run.
fn plan_sandbox(input: &PlanInput<'_>, spec: &PodSpec, plan: &mut Plan) {
    if input.runtime.containers.iter().any(Container::alive) {
        plan_stop(input, spec, &StopReason::SandboxGone, plan);
        return;
    }
    if input.busy.contains(SANDBOX) {
        return;
    }
    let never_ran = input
        .runtime
        .containers
        .iter()
        .all(|container| container.exit().is_none());
    let mut all = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|init| !is_sidecar(init))
        .chain(&spec.containers);
    let may_restart = all.any(|container| container.restart_policy.is_some());
    if spec.restart_policy.as_deref() == Some("Never") && !never_ran && !may_restart {
        return;
    }
    if let Some(at) = input.retry_at.get(SANDBOX).filter(|at| **at > input.now) {
        plan.wake(*at);
        return;
    }
    let attempt = input
        .runtime
        .sandboxes
        .first()
        .map_or(0, |sandbox| sandbox.attempt + 1);
    plan.actions.push(Action::CreateSandbox { attempt });
}

/// Removes old instances of containers. The newest instance and the newest dead one stay, for logs
/// and status.
fn plan_garbage(input: &PlanInput<'_>, plan: &mut Plan) {
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for container in &input.runtime.containers {
        let newer = seen.entry(&container.name).or_default();
        *newer += 1;
        let kept = if matches!(container.state, super::runtime::State::Created) {
            1
        } else {
            2
        };
        if *newer > kept && !container.alive() && !input.busy.contains(&container.name) {
            plan.actions.push(Action::Remove {
                id: container.id.clone(),
            });
        }
    }
    let used = |id: &str| {
        input
            .runtime
            .containers
            .iter()
            .any(|container| container.sandbox == id)
    };
    for sandbox in input
        .runtime
        .sandboxes
        .iter()
        .skip(1)
        .filter(|_| !input.busy.contains(SANDBOX))
    {
        if sandbox.ready {
            plan.actions.push(Action::StopSandbox {
                id: sandbox.id.clone(),
            });
        } else if !used(&sandbox.id) {
            plan.actions.push(Action::RemoveSandbox {
                id: sandbox.id.clone(),
            });
        }
    }
}

struct Planner<'a> {
    input: &'a PlanInput<'a>,
    spec: &'a PodSpec,
    sandbox: &'a str,
    round: u32,
}

impl<'a> Planner<'a> {
    /// The newest instance of a container in this sandbox and round.
    fn latest(&self, name: &'a str) -> Option<&'a Container> {
        self.input
            .runtime
            .latest_in(self.sandbox, name)
            .filter(|it| it.round == self.round)
    }

    /// Kills the containers of the last round, and waits for the back-off of the one that triggered
    /// the restart. Returns whether the next round has to wait.
    fn plan_restart_all(&self, plan: &mut Plan) -> bool {
        let input = self.input;
        let mut waits = false;
        let all = &input.runtime.containers;
        let has_begun = all.iter().any(|it| it.round == self.round);
        for instance in all.iter().filter(|it| it.round < self.round) {
            if instance.alive() && !input.busy.contains(&instance.name) {
                let id = instance.id.clone();
                let name = instance.name.clone();
                plan.actions.push(Action::Stop {
                    id,
                    name,
                    why: StopReason::RestartAll,
                    grace_s: Some(0),
                });
            }
            waits |= instance.alive();
            let cause = restart::ends_round(self.spec, instance)
                .zip(instance.exit())
                .filter(|_| !has_begun);
            let backoff = cause.and_then(|(own, exit)| {
                input
                    .backoffs
                    .waiting(&backoff_key(own), exit.finished, input.now)
            });
            if let Some((_, end)) = backoff {
                plan.wake(end);
                waits = true;
            }
        }
        waits
    }

    /// Starts the init containers in order. Returns whether the main containers may run.
    fn plan_init(&self, plan: &mut Plan) -> bool {
        let inits = self.spec.init_containers.as_deref().unwrap_or_default();
        let initialized = self
            .spec
            .containers
            .iter()
            .any(|container| self.latest(&container.name).is_some());
        for container in inits {
            let instance = self.latest(&container.name);
            let done = match instance {
                Some(current) if is_sidecar(container) => {
                    current.running() && self.input.started.contains(&current.id)
                }
                Some(current) => current.exit().is_some_and(|exit| exit.code == 0),
                None => false,
            };
            if is_sidecar(container) || (!done && !initialized) {
                self.plan_container(container, plan);
            }
            if !done && !initialized {
                return false;
            }
        }
        true
    }

    /// Starts an ephemeral container once, without waiting for the init containers.
    fn plan_ephemeral(&self, container: &v1::Container, plan: &mut Plan) {
        let status = self
            .input
            .pod
            .status
            .as_ref()
            .and_then(|status| status.ephemeral_container_statuses.as_ref());
        let ran = status
            .into_iter()
            .flatten()
            .any(|it| it.name == container.name && it.container_id.is_some());
        let known = ran || self.input.runtime.latest(&container.name).is_some();
        if !known && !self.input.busy.contains(&container.name) {
            self.plan_start(container, plan);
        }
    }

    fn plan_container(&self, container: &'a v1::Container, plan: &mut Plan) {
        let input = self.input;
        if input.busy.contains(&container.name) {
            return;
        }
        let Some(instance) = self.latest(&container.name) else {
            self.plan_start(container, plan);
            return;
        };
        let changed = instance.hash != spec_hash(container);
        if instance.alive() {
            let unhealthy = input.unhealthy.get(&instance.id);
            let why = match unhealthy {
                _ if changed => StopReason::SpecChanged,
                Some(unhealthy) => StopReason::Probe(unhealthy.probe),
                None if instance.running()
                    && input.applied.resize_of(self.spec, container) == Some(Resize::Restart) =>
                {
                    StopReason::Resized
                }
                None if instance.running() => return,
                None => StopReason::PodEnds,
            };
            let grace_s = unhealthy.and_then(|unhealthy| unhealthy.grace_s);
            plan.actions.push(Action::Stop {
                id: instance.id.clone(),
                name: instance.name.clone(),
                why,
                grace_s,
            });
            return;
        }
        let changed = changed || input.restarting.contains(&instance.id);
        match instance.exit() {
            Some(exit)
                if !changed && at_exit(self.spec, container, exit.code) == AtExit::Nothing => {}
            Some(exit) => {
                let waiting =
                    input
                        .backoffs
                        .waiting(&backoff_key(container), exit.finished, input.now);
                match waiting.filter(|_| !changed) {
                    Some((_, end)) => plan.wake(end),
                    None => self.plan_start(container, plan),
                }
            }
            None => self.plan_start(container, plan),
        }
    }

    fn plan_start(&self, container: &v1::Container, plan: &mut Plan) {
        if let Some(at) = self
            .input
            .retry_at
            .get(&container.name)
            .filter(|at| **at > self.input.now)
        {
            plan.wake(*at);
            return;
        }
        let attempt = next_attempt(self.input.pod, self.input.runtime, &container.name);
        plan.actions.push(Action::Start {
            name: container.name.clone(),
            attempt,
        });
    }
}

/// The restart count of the next instance: from the runtime, or else from the pod's status.
pub(crate) fn next_attempt(pod: &Pod, runtime: &Runtime, name: &str) -> u32 {
    if let Some(instance) = runtime.latest(name) {
        return instance.attempt + 1;
    }
    let status = pod.status.as_ref();
    let statuses = status
        .and_then(|status| status.container_statuses.as_ref())
        .into_iter()
        .flatten();
    let inits = status
        .and_then(|status| status.init_container_statuses.as_ref())
        .into_iter()
        .flatten();
    statuses
        .chain(inits)
        .find(|status| status.name == name && status.container_id.is_some())
        .map_or(0, |status| {
            u32::try_from(status.restart_count).unwrap_or(0) + 1
        })
}

#[cfg(test)]
mod tests;
