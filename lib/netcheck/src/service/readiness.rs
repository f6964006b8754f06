//! Why pods are not ready.

use k8s_openapi::api::core::v1::Probe;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::Severity::Error;
use crate::finding::{Problem, cut, some_of};
use crate::index::Index;
use crate::object::{ContainerStatus, Pod, Service, States};

/// The time that a pod gets for its volumes, images and init containers.
const START_S: i64 = 300;

/// Reports the pods that share the worst cause. While one pod serves, it is only a note.
pub(super) fn check(index: &Index<'_>, service: &Service, pods: &[&Pod]) -> Option<Problem> {
    let publishes_all = service.spec.publish_not_ready_addresses == Some(true);
    let serves = |pod: &Pod| pod.is_ready() || (publishes_all && !pod.status.addresses.is_empty());
    let unready = pods
        .iter()
        .filter(|pod| !serves(pod))
        .take_while(|pod| index.charge(pod.cost().saturating_pow(2)));
    let mut unready = Vec::from_iter(unready.map(|pod| (&pod.metadata.name, why(index, pod))));
    unready.sort_by_key(|(_, problem)| problem.severity);
    let cause = &unready.first()?.1.cause;
    let ready = pods.len() - unready.len();
    let names = some_of(
        unready
            .iter()
            .filter(|(_, problem)| problem.cause == *cause)
            .map(|(name, _)| name),
    );
    let (_, mut worst) = unready.swap_remove(0);
    worst.cause = cut(&format!(
        "{ready} of {} pods are ready; in {names}, {}",
        pods.len(),
        worst.cause
    ));
    worst.severity = worst.severity.unless(ready > 0);
    Some(worst)
}

fn why(index: &Index<'_>, pod: &Pod) -> Problem {
    let describe = format!("see kubectl describe -n {} {pod}", pod.metadata.namespace);
    let created = &pod.metadata.creation_timestamp;
    if pod.spec.node_name.is_empty() {
        let why = pod
            .condition("PodScheduled")
            .map_or("no scheduler has tried", |it| it.message.as_str());
        let cause = format!("no node is assigned: {why}");
        return Error
            .unless(index.is_recent(created))
            .of("PodsNotScheduled", &cause, &describe);
    }
    let statuses = pod
        .status
        .init_container_statuses
        .iter()
        .chain(&pod.status.container_statuses);
    let problems = statuses
        .filter(|it| !it.ready)
        .filter_map(|status| container(index, pod, status, &describe));
    problems
        .min_by_key(|problem| problem.severity)
        .unwrap_or_else(|| {
            let message = pod
                .condition("Ready")
                .map(|it| it.message.as_str())
                .filter(|message| !message.is_empty());
            let silent = || format!("node {} does not report readiness", pod.spec.node_name);
            let cause =
                message.map_or_else(silent, |message| format!("the kubelet reports: {message}"));
            Error
                .unless(index.age_s(created) < START_S)
                .of("PodsNotReady", &cause, &describe)
        })
}

fn container(
    index: &Index<'_>,
    pod: &Pod,
    status: &ContainerStatus,
    describe: &str,
) -> Option<Problem> {
    let ContainerStatus {
        name,
        state: States {
            waiting,
            running,
            terminated,
        },
        restart_count,
        ..
    } = status;
    if let Some(state) = waiting
        .as_ref()
        .or(terminated.as_ref().filter(|_| *restart_count > 0))
    {
        let is_starting = matches!(
            state.reason.as_str(),
            "" | "ContainerCreating" | "PodInitializing"
        );
        let cause = format!(
            "container {name} does not run: {}: {}",
            state.reason, state.message
        );
        return (!is_starting).then(|| {
            Error.of(
                "ContainerFails",
                cause.trim_end_matches([':', ' ']),
                describe,
            )
        });
    }
    let spec = pod.containers().find(|container| container.name == *name)?;
    let (kind, probe) = match &spec.startup_probe {
        Some(probe) if status.started != Some(true) => ("startup", probe),
        _ => ("readiness", spec.readiness_probe.as_ref()?),
    };
    let attempts_s = i64::from(probe.period_seconds.unwrap_or(10))
        * i64::from(probe.failure_threshold.unwrap_or(3));
    let allowed_s = i64::from(probe.initial_delay_seconds.unwrap_or(0)) + attempts_s;
    let is_early = index.age_s(&running.as_ref()?.started_at) <= allowed_s && *restart_count == 0;
    let verb = if is_early {
        "has not yet passed"
    } else {
        "fails"
    };
    let cause = format!(
        "container {name} {verb} its {kind} probe ({})",
        action(probe)
    );
    Some(Error.unless(is_early).of(
        "ProbeFails",
        &cause,
        &format!("fix the probe or the application; {describe}"),
    ))
}

fn action(probe: &Probe) -> String {
    let port = port(probe).unwrap_or_default();
    match (&probe.http_get, &probe.exec) {
        (Some(http), _) => format!("GET {} on port {port}", http.path.as_deref().unwrap_or("/")),
        (_, Some(exec)) => format!(
            "exec {}",
            exec.command.as_deref().unwrap_or_default().join(" ")
        ),
        _ if probe.grpc.is_some() => format!("gRPC on port {port}"),
        _ => format!("TCP port {port}"),
    }
}

/// The name or number of a probe's port.
pub(super) fn port(probe: &Probe) -> Option<String> {
    match probe
        .http_get
        .as_ref()
        .map(|it| &it.port)
        .or(probe.tcp_socket.as_ref().map(|it| &it.port))
    {
        Some(IntOrString::Int(number)) => Some(number.to_string()),
        Some(IntOrString::String(name)) => Some(name.clone()),
        None => probe.grpc.as_ref().map(|grpc| grpc.port.to_string()),
    }
}
