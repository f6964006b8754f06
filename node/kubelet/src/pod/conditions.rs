//! Pod conditions. The kubelet writes its own and leaves the others unchanged.

use k8s_openapi::api::core::v1::{ContainerStatus, PodCondition, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_netmodel::REACHABLE;

use super::plan::{RESIZE, is_sidecar, round};
use super::status::StatusInput;

/// The conditions that the kubelet writes.
pub(crate) const OWNED: [&str; 8] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodResizePending",
    "PodResizeInProgress",
    RESTARTING,
    REACHABLE,
];
const RESTARTING: &str = "AllContainersRestarting";

/// Set by the scheduler, or by the node for a pod that was created with its name.
pub(super) const SCHEDULED: &str = "PodScheduled";
/// Tells controllers that the pod did not fail by itself. Never removed.
const DISRUPTED: &str = "DisruptionTarget";
/// The `DisruptionTarget` reason when the node terminates the pod.
pub(super) const TERMINATED: &str = "TerminationByKubelet";

struct Verdict {
    status: bool,
    reason: Option<String>,
    message: Option<String>,
}

impl Verdict {
    fn yes() -> Self {
        Self {
            status: true,
            reason: None,
            message: None,
        }
    }

    fn no(reason: &str, message: Option<String>) -> Self {
        Self {
            status: false,
            reason: Some(reason.to_owned()),
            message,
        }
    }
}

pub(crate) fn build(
    input: &StatusInput<'_>,
    spec: &PodSpec,
    old: &PodStatus,
    phase: &str,
    inits: &[ContainerStatus],
    mains: &[ContainerStatus],
) -> Vec<PodCondition> {
    let previous = old.conditions.as_deref().unwrap_or_default();
    let containers_ready = containers_ready(spec, phase, inits, mains);
    let ready = ready(spec, previous, phase, &containers_ready);
    let verdicts = [
        ("PodReadyToStartContainers", sandbox_ready(input)),
        ("Initialized", initialized(spec, phase, inits, mains)),
        ("Ready", ready),
        ("ContainersReady", containers_ready),
    ];
    let mut conditions: Vec<PodCondition> = verdicts
        .into_iter()
        .map(|(type_, verdict)| condition(input, previous, type_, verdict))
        .collect();
    let round = round(spec, input.runtime);
    if round > 0 {
        let status = !input.stop
            && input
                .runtime
                .containers
                .iter()
                .all(|instance| instance.round < round);
        let reason = status.then(|| "RestartAllContainersStarted".to_owned());
        conditions.push(condition(
            input,
            previous,
            RESTARTING,
            Verdict {
                status,
                reason,
                message: None,
            },
        ));
    }
    conditions.extend(resize_conditions(input, previous));
    if let Some(is_reachable) = input.is_reachable {
        let verdict = if is_reachable {
            Verdict::yes()
        } else {
            Verdict::no("WaitingForNodes", None)
        };
        conditions.push(condition(input, previous, REACHABLE, verdict));
    }
    conditions.push(condition(input, previous, SCHEDULED, Verdict::yes()));
    conditions.extend(of_others(old).into_iter().flatten());
    if input.is_evicted && !previous.iter().any(|other| other.type_ == DISRUPTED) {
        let message = input.failed.map(|(_, message)| message.clone());
        let verdict = Verdict {
            status: true,
            reason: Some(TERMINATED.to_owned()),
            message,
        };
        conditions.push(condition(input, previous, DISRUPTED, verdict));
    }
    conditions
}

/// The conditions that the kubelet does not write.
pub(super) fn of_others(old: &PodStatus) -> Option<Vec<PodCondition>> {
    let is_other =
        |it: &&PodCondition| it.type_ != SCHEDULED && !OWNED.contains(&it.type_.as_str());
    let others: Vec<_> = old
        .conditions
        .iter()
        .flatten()
        .filter(is_other)
        .cloned()
        .collect();
    (!others.is_empty()).then_some(others)
}

fn condition(
    input: &StatusInput<'_>,
    previous: &[PodCondition],
    type_: &str,
    verdict: Verdict,
) -> PodCondition {
    let status = if verdict.status { "True" } else { "False" };
    let before = previous
        .iter()
        .find(|condition| condition.type_ == type_ && condition.status == status);
    PodCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: verdict.reason,
        message: verdict.message,
        last_probe_time: None,
        last_transition_time: before
            .and_then(|condition| condition.last_transition_time.clone())
            .or(Some(Time(input.now))),
        observed_generation: input.pod.metadata.generation,
    }
}

/// The conditions that exist only during a resize. Their generation is that of the resize.
fn resize_conditions(input: &StatusInput<'_>, previous: &[PodCondition]) -> Vec<PodCondition> {
    let failure = input
        .failures
        .get(RESIZE)
        .map(|failure| failure.message.as_str());
    let deferred = input.deferred.map(|it| {
        (
            "PodResizePending",
            Some(it.reason),
            Some(&*it.message),
            it.generation,
        )
    });
    let resizing = input.resizing.map(|generation| {
        (
            "PodResizeInProgress",
            failure.map(|_| "Error"),
            failure,
            generation,
        )
    });
    let condition =
        |(type_, reason, message, generation): (&str, Option<&str>, Option<&str>, i64)| {
            let before = previous
                .iter()
                .find(|it| it.type_ == type_ && it.reason.as_deref() == reason);
            let since = before
                .and_then(|it| it.last_transition_time.clone())
                .unwrap_or(Time(input.now));
            PodCondition {
                type_: type_.to_owned(),
                status: "True".to_owned(),
                reason: reason.map(str::to_owned),
                message: message.map(str::to_owned),
                last_probe_time: Some(since.clone()),
                last_transition_time: Some(since),
                observed_generation: Some(generation),
            }
        };
    deferred
        .into_iter()
        .chain(resizing)
        .map(condition)
        .collect()
}

fn sandbox_ready(input: &StatusInput<'_>) -> Verdict {
    let ready = input
        .runtime
        .ready_sandbox()
        .is_some_and(|sandbox| input.host_network || !sandbox.ips.is_empty());
    Verdict {
        status: ready,
        reason: None,
        message: None,
    }
}

fn initialized(
    spec: &PodSpec,
    phase: &str,
    inits: &[ContainerStatus],
    mains: &[ContainerStatus],
) -> Verdict {
    if phase == "Succeeded" {
        return Verdict {
            reason: Some("PodCompleted".to_owned()),
            ..Verdict::yes()
        };
    }
    let main_ran = mains.iter().any(|status| status.container_id.is_some());
    let incomplete: Vec<&str> = inits
        .iter()
        .filter(|status| {
            if sidecar(spec, &status.name) {
                status.started != Some(true)
            } else {
                !status.ready
            }
        })
        .map(|status| status.name.as_str())
        .collect();
    if incomplete.is_empty() || main_ran {
        return Verdict::yes();
    }
    let message = format!(
        "containers with incomplete status: [{}]",
        incomplete.join(" ")
    );
    Verdict::no("ContainersNotInitialized", Some(message))
}

fn containers_ready(
    spec: &PodSpec,
    phase: &str,
    inits: &[ContainerStatus],
    mains: &[ContainerStatus],
) -> Verdict {
    match phase {
        "Succeeded" => return Verdict::no("PodCompleted", None),
        "Failed" => return Verdict::no("PodFailed", None),
        _ => {}
    }
    let sidecars = inits.iter().filter(|status| sidecar(spec, &status.name));
    let unready: Vec<&str> = sidecars
        .chain(mains)
        .filter(|status| !status.ready)
        .map(|status| status.name.as_str())
        .collect();
    if unready.is_empty() {
        return Verdict::yes();
    }
    Verdict::no(
        "ContainersNotReady",
        Some(format!(
            "containers with unready status: [{}]",
            unready.join(" ")
        )),
    )
}

fn ready(spec: &PodSpec, previous: &[PodCondition], phase: &str, containers: &Verdict) -> Verdict {
    if !containers.status {
        let reason = match phase {
            "Succeeded" => "PodCompleted",
            "Failed" => "PodFailed",
            _ => "ContainersNotReady",
        };
        return Verdict::no(reason, containers.message.clone());
    }
    let mut open = Vec::new();
    for gate in spec.readiness_gates.iter().flatten() {
        match previous
            .iter()
            .find(|condition| condition.type_ == gate.condition_type)
        {
            None => open.push(format!(
                "corresponding condition of pod readiness gate \"{}\" does not exist.",
                gate.condition_type
            )),
            Some(condition) if condition.status != "True" => {
                open.push(format!(
                    "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                    gate.condition_type, condition.status
                ));
            }
            Some(_) => {}
        }
    }
    if open.is_empty() {
        Verdict::yes()
    } else {
        Verdict::no("ReadinessGatesNotReady", Some(open.join(", ")))
    }
}

fn sidecar(spec: &PodSpec, name: &str) -> bool {
    spec.init_containers
        .iter()
        .flatten()
        .any(|init| init.name == name && is_sidecar(init))
}
