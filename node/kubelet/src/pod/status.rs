//! Builds a pod's status: a pure function of its spec, its last status, the runtime's state and the
//! probes' results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    self, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, HostIP, Pod, PodIP, PodSpec, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::backoff::Backoffs;
use super::plan::{Applied, AtExit, at_exit, backoff_key, is_sidecar, round};
use super::runtime::{Container, Exit, Runtime, State};
use super::{conditions, phase};
use crate::allocation::Deferred;
use crate::config::POD_LEVEL;

/// The input of [`build`].
#[derive(Debug)]
pub(crate) struct StatusInput<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) runtime: &'a Runtime,
    /// Containers that are being started or stopped.
    pub(crate) busy: &'a BTreeSet<String>,
    pub(crate) backoffs: &'a Backoffs,
    /// The last failure of each container.
    pub(crate) failures: &'a BTreeMap<String, Failure>,
    /// The resources applied to the pod's cgroups.
    pub(crate) applied: &'a Applied,
    /// A resize that does not fit on the node.
    pub(crate) deferred: Option<&'a Deferred>,
    /// The pod's generation of the resize in progress.
    pub(crate) resizing: Option<i64>,
    /// Ids of containers that have passed their startup probe or have none.
    pub(crate) started: &'a BTreeSet<String>,
    /// Ids of containers that pass their readiness probe or have none.
    pub(crate) ready: &'a BTreeSet<String>,
    pub(crate) host_network: bool,
    pub(crate) node_ips: &'a [IpAddr],
    /// Reason and message, if the kubelet has failed the pod.
    pub(crate) failed: Option<&'a (String, String)>,
    /// The pod is being evicted.
    pub(crate) is_evicted: bool,
    /// The condition [`skep_netmodel::REACHABLE`], if the pod has it.
    pub(crate) is_reachable: Option<bool>,
    /// The pod is ending: containers that do not run will not be restarted.
    pub(crate) stop: bool,
    pub(crate) now: Timestamp,
}

/// Why a container cannot be created or started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The reason in the status: `ErrImagePull`, `CreateContainerConfigError`, …
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) since: Timestamp,
    pub(crate) retry_at: Timestamp,
}

/// The beginning of the message of a pod that the node has not admitted.
pub(super) const REJECTED: &str = "Pod was rejected: ";

/// Builds the status.
pub(crate) fn build(input: &StatusInput<'_>) -> PodStatus {
    let Some(spec) = &input.pod.spec else {
        return PodStatus::default();
    };
    let old = input.pod.status.clone().unwrap_or_default();
    let outline = PodStatus {
        start_time: old.start_time.clone().or(Some(Time(input.now))),
        qos_class: old
            .qos_class
            .clone()
            .or_else(|| Some(crate::config::qos_class(spec).to_owned())),
        observed_generation: input.pod.metadata.generation,
        reason: input
            .failed
            .map(|(reason, _)| reason.clone())
            .or_else(|| old.reason.clone()),
        message: input
            .failed
            .map(|(_, message)| message.clone())
            .or_else(|| old.message.clone()),
        ..PodStatus::default()
    };
    let is_rejected = outline
        .message
        .as_deref()
        .is_some_and(|message| message.starts_with(REJECTED));
    if is_rejected && input.runtime.sandboxes.is_empty() {
        // Without container statuses, kubectl shows the pod's reason.
        return PodStatus {
            phase: Some("Failed".to_owned()),
            conditions: conditions::of_others(&old),
            ..outline
        };
    }
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let mut init_statuses: Vec<_> = inits
        .iter()
        .map(|container| container_status(input, spec, &old, container))
        .collect();
    let mut statuses: Vec<_> = spec
        .containers
        .iter()
        .map(|container| container_status(input, spec, &old, container))
        .collect();
    statuses.sort_by(|a, b| a.name.cmp(&b.name));
    let added: Vec<_> = super::ephemeral(spec)
        .iter()
        .map(|container| container_status(input, spec, &old, container))
        .collect();
    let phase = phase::phase(input, spec, &old, &init_statuses, &statuses);
    let conditions = conditions::build(input, spec, &old, &phase, &init_statuses, &statuses);
    if phase == "Failed" && input.runtime.stopped() {
        end_waiting(&mut init_statuses, &mut statuses);
    }
    let pod_ips = pod_ips(input, &old);
    let applied = input
        .applied
        .pod
        .as_ref()
        .map_or(old.resources.as_ref(), |applied| applied.get(POD_LEVEL));
    PodStatus {
        resources: spec
            .resources
            .as_ref()
            .map(|allocated| applied.unwrap_or(allocated).clone()),
        allocated_resources: spec
            .resources
            .as_ref()
            .and_then(|allocated| allocated.requests.clone()),
        conditions: Some(conditions),
        container_statuses: Some(statuses),
        init_container_statuses: (!init_statuses.is_empty()).then_some(init_statuses),
        ephemeral_container_statuses: (!added.is_empty()).then_some(added),
        host_ip: input.node_ips.first().map(ToString::to_string),
        host_ips: Some(
            input
                .node_ips
                .iter()
                .map(|ip| HostIP { ip: ip.to_string() })
                .collect(),
        ),
        pod_ip: pod_ips.first().map(ToString::to_string),
        pod_ips: (!pod_ips.is_empty()).then(|| {
            pod_ips
                .iter()
                .map(|ip| PodIP { ip: ip.to_string() })
                .collect()
        }),
        phase: Some(phase),
        ..outline
    }
}

/// Ends the containers of a failed pod that were next to start. Later ones keep waiting.
fn end_waiting(inits: &mut [ContainerStatus], mains: &mut [ContainerStatus]) {
    let has_run = |status: &ContainerStatus| status.container_id.is_some();
    let is_initialized = mains.iter().any(has_run) || inits.last().is_none_or(|last| last.ready);
    let reached = inits.iter().rposition(has_run).unwrap_or(0) + 1;
    for status in inits
        .iter_mut()
        .take(reached)
        .chain(mains.iter_mut().filter(|_| is_initialized))
    {
        if status
            .state
            .as_ref()
            .is_none_or(|state| state.terminated.is_none())
        {
            status.state = Some(ContainerState {
                terminated: Some(lost(None)),
                ..ContainerState::default()
            });
        }
    }
}

/// The end of a container that the runtime does not know.
fn lost(container_id: Option<String>) -> ContainerStateTerminated {
    ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        container_id,
        ..ContainerStateTerminated::default()
    }
}

fn pod_ips(input: &StatusInput<'_>, old: &PodStatus) -> Vec<String> {
    if input.host_network {
        return input.node_ips.iter().map(ToString::to_string).collect();
    }
    match input.runtime.ready_sandbox() {
        Some(sandbox) if !sandbox.ips.is_empty() => {
            sandbox.ips.iter().map(ToString::to_string).collect()
        }
        // An ended pod keeps its last address.
        _ => old
            .pod_ips
            .iter()
            .flatten()
            .map(|ip| ip.ip.clone())
            .collect(),
    }
}

fn container_status(
    input: &StatusInput<'_>,
    spec: &PodSpec,
    old: &PodStatus,
    container: &v1::Container,
) -> ContainerStatus {
    let name = &container.name;
    let is_init = spec
        .init_containers
        .iter()
        .flatten()
        .any(|init| init.name == *name);
    let is_added = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .any(|added| added.name == *name);
    let known = match (is_init, is_added) {
        (true, _) => &old.init_container_statuses,
        (_, true) => &old.ephemeral_container_statuses,
        _ => &old.container_statuses,
    };
    let known = known.iter().flatten().find(|status| status.name == *name);
    let mut status = ContainerStatus {
        name: name.clone(),
        image: container.image.clone().unwrap_or_default(),
        started: Some(false),
        state: Some(waiting(input, spec, container)),
        last_state: Some(ContainerState::default()),
        ..ContainerStatus::default()
    };
    let instances: Vec<&Container> = input.runtime.instances(name).collect();
    // An instance that never ran says nothing about the container.
    let ran = instances
        .iter()
        .position(|instance| !matches!(instance.state, State::Created));
    let recursive = ran.map_or(&[][..], |index| &instances[index].recursive_mounts);
    let mounts = container.volume_mounts.as_ref();
    status.volume_mounts = mounts.map(|all| all.iter().map(|one| mount(one, recursive)).collect());
    let Some(instance) = ran.map(|index| instances[index]) else {
        keep_known_status(input, known, &mut status);
        return status;
    };
    let previous = instances
        .iter()
        .skip_while(|other| other.id != instance.id)
        .skip(1)
        .find_map(|other| terminated(other));
    let previous = previous.or_else(|| known_last_state(known, instance));
    status.restart_count = i32::try_from(instance.attempt).unwrap_or(i32::MAX);
    status.container_id = Some(container_id(&instance.id));
    status.image.clone_from(&instance.image);
    status.image_id.clone_from(&instance.image_id);
    status.user = instance
        .user
        .clone()
        .map(|user| v1::ContainerUser { linux: Some(user) });
    let allocated = container.resources.clone().unwrap_or_default();
    status.allocated_resources.clone_from(&allocated.requests);
    let other = instance.running() && input.applied.resize_of(spec, container).is_some();
    status.resources = input
        .applied
        .containers
        .get(name)
        .filter(|_| other)
        .cloned()
        .or(Some(allocated));
    match &instance.state {
        State::Running { started } => {
            status.started = Some(input.started.contains(&instance.id));
            let counts = !is_added && (!is_init || is_sidecar(container));
            status.ready = counts && input.ready.contains(&instance.id);
            let running = ContainerStateRunning {
                started_at: Some(Time(*started)),
            };
            status.state = Some(ContainerState {
                running: Some(running),
                ..ContainerState::default()
            });
            status.last_state = Some(previous.unwrap_or_default());
        }
        State::Exited(exit) => {
            let terminated = terminated(instance).unwrap_or_default();
            match restart_reason(input, spec, container, instance.round, exit) {
                Some(reason) => {
                    status.state = Some(ContainerState {
                        waiting: Some(reason),
                        ..ContainerState::default()
                    });
                    status.last_state = Some(terminated);
                }
                None => {
                    status.state = Some(terminated);
                    status.last_state = Some(previous.unwrap_or_default());
                    status.ready = is_init && !is_sidecar(container) && exit.code == 0;
                }
            }
        }
        State::Created | State::Unknown => status.last_state = Some(previous.unwrap_or_default()),
    }
    status
}

fn mount(mount: &v1::VolumeMount, recursive_mounts: &[String]) -> v1::VolumeMountStatus {
    let recursive = if recursive_mounts.contains(&mount.mount_path) {
        "Enabled"
    } else {
        "Disabled"
    };
    let read_only = mount.read_only.filter(|is| *is);
    v1::VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        recursive_read_only: read_only.map(|_| recursive.to_owned()),
        ..v1::VolumeMountStatus::default()
    }
}

/// Keeps the API's status of a container that the runtime does not know.
fn keep_known_status(
    input: &StatusInput<'_>,
    known: Option<&ContainerStatus>,
    status: &mut ContainerStatus,
) {
    let Some(known) = known else { return };
    status.restart_count = known.restart_count;
    status.last_state = Some(known.last_state.clone().unwrap_or_default());
    let ended = known
        .state
        .as_ref()
        .is_some_and(|state| state.terminated.is_some());
    if known.container_id.is_some() && (ended || input.stop) {
        let terminated = known
            .state
            .as_ref()
            .and_then(|state| state.terminated.clone());
        let terminated = terminated.unwrap_or_else(|| lost(known.container_id.clone()));
        *status = ContainerStatus {
            state: Some(ContainerState {
                terminated: Some(terminated),
                ..ContainerState::default()
            }),
            ready: ended && known.ready,
            started: Some(false),
            ..known.clone()
        };
    }
}

/// The last state from the API, if the runtime has already removed the previous instance.
fn known_last_state(
    known: Option<&ContainerStatus>,
    instance: &Container,
) -> Option<ContainerState> {
    let known = known?;
    if known.container_id.as_deref() == Some(&container_id(&instance.id)) {
        return known.last_state.clone();
    }
    known
        .state
        .as_ref()
        .filter(|state| state.terminated.is_some())
        .or(known.last_state.as_ref())
        .cloned()
}

fn terminated(instance: &Container) -> Option<ContainerState> {
    let exit = instance.exit()?;
    let terminated = ContainerStateTerminated {
        container_id: Some(container_id(&instance.id)),
        exit_code: exit.code,
        reason: Some(exit.reason.clone()),
        message: Some(exit.message.clone()).filter(|message| !message.is_empty()),
        started_at: Some(Time(exit.started)),
        finished_at: Some(Time(exit.finished)),
        signal: None,
    };
    Some(ContainerState {
        terminated: Some(terminated),
        ..ContainerState::default()
    })
}

/// The reason why an ended container waits for its restart. `None` if it is not restarted, or is
/// restarted at once.
fn restart_reason(
    input: &StatusInput<'_>,
    spec: &PodSpec,
    container: &v1::Container,
    own_round: u32,
    exit: &Exit,
) -> Option<ContainerStateWaiting> {
    let is_added = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .any(|added| added.name == container.name);
    let restarts_all = own_round < round(spec, input.runtime);
    if input.stop
        || is_added
        || (!restarts_all && at_exit(spec, container, exit.code) == AtExit::Nothing)
    {
        return None;
    }
    if let Some(failure) = input.failures.get(&container.name) {
        return Some(waiting_state(&failure.reason, &failure.message));
    }
    if input.busy.contains(&container.name) {
        return None;
    }
    if restarts_all {
        return Some(waiting_state("RestartingAllContainers", ""));
    }
    let (delay, _) = input
        .backoffs
        .waiting(&backoff_key(container), exit.finished, input.now)?;
    let pod = &input.pod.metadata;
    let text = format!(
        "back-off {} restarting failed container={} pod={}_{}({})",
        go_duration(delay.as_secs().cast_signed()),
        container.name,
        pod.name.as_deref().unwrap_or_default(),
        pod.namespace.as_deref().unwrap_or_default(),
        pod.uid.as_deref().unwrap_or_default(),
    );
    Some(waiting_state("CrashLoopBackOff", &text))
}

/// The state of a container without an instance.
fn waiting(input: &StatusInput<'_>, spec: &PodSpec, container: &v1::Container) -> ContainerState {
    let has_inits = spec
        .init_containers
        .as_ref()
        .is_some_and(|inits| !inits.is_empty());
    let of_image_volume = input
        .failures
        .get(super::plan::SANDBOX)
        .filter(|failure| failure.reason != super::sandbox::FAILED);
    let waiting = match input.failures.get(&container.name).or(of_image_volume) {
        Some(failure) => waiting_state(&failure.reason, &failure.message),
        None if has_inits => waiting_state("PodInitializing", ""),
        None => waiting_state("ContainerCreating", ""),
    };
    ContainerState {
        waiting: Some(waiting),
        ..ContainerState::default()
    }
}

fn waiting_state(reason: &str, message: &str) -> ContainerStateWaiting {
    ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()).filter(|message| !message.is_empty()),
    }
}

/// The runtime's name for itself, such as `containerd` or `cri-o`.
pub(crate) static RUNTIME_NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// A container id in the API's format.
pub(crate) fn container_id(id: &str) -> String {
    format!("{}://{id}", runtime_name())
}

pub(super) fn runtime_name() -> &'static str {
    RUNTIME_NAME.get().map_or("containerd", String::as_str)
}

/// Formats seconds as Go does: `10s`, `2m40s`, `5m0s`.
pub(crate) fn go_duration(seconds: i64) -> String {
    if seconds < 60 {
        format!("{seconds}s")
    } else {
        format!("{}m{}s", seconds / 60, seconds % 60)
    }
}

#[cfg(test)]
mod tests;
