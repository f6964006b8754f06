//! Compares a Service's target ports with the ports of its pods.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::Severity::{Error, Warning};
use crate::finding::{Problem, some_of};
use crate::object::{Pod, Service, port_text, protocol};

pub(super) fn check(service: &Service, pods: &[&Pod]) -> Vec<Problem> {
    let Some(first) = pods.first() else {
        return Vec::new();
    };
    let used: HashSet<_> = service
        .ports()
        .iter()
        .map(|it| (first.target(it), protocol(&it.protocol)))
        .collect();
    let check = |port: &ServicePort| match &port.target_port {
        Some(IntOrString::String(name)) => named(service, port, name, pods),
        // Clients of a headless Service choose the pod's port themselves.
        _ if service.is_headless() => None,
        _ => numbered(port, pods, &used),
    };
    service.ports().iter().filter_map(check).collect()
}

fn named(service: &Service, port: &ServicePort, name: &str, pods: &[&Pod]) -> Option<Problem> {
    let lacking = Vec::from_iter(pods.iter().filter(|pod| pod.target(port).is_none()));
    let pod = lacking.first()?;
    let protocol = protocol(&port.protocol);
    let declared = some_of(pod.ports().map(port_text));
    let cause = format!(
        "port {}: no container of {pod} has a {protocol} port named {name}; it declares {declared}",
        port.port
    );
    // During a rollout, only some pods have a new port.
    let severity = Error.unless(lacking.len() < pods.len() || service.is_headless());
    Some(severity.of(
        "NamedPortNotFound",
        &cause,
        "correct targetPort or protocol, or name the container's port",
    ))
}

/// A container may listen on ports that it does not declare. So this warns only if the pod declares
/// another port, which is not among the Service's `used` ones.
fn numbered(
    port: &ServicePort,
    pods: &[&Pod],
    used: &HashSet<(Option<i32>, &str)>,
) -> Option<Problem> {
    let pod = pods.first()?;
    let number = pod.target(port)?;
    let wanted = protocol(&port.protocol);
    if pods.iter().any(|pod| listens(pod, number, wanted)) {
        return None;
    }
    let unused = pod
        .ports()
        .filter(|it| !used.contains(&(Some(it.container_port), protocol(&it.protocol))));
    let likely = unused.min_by_key(|it| it.container_port != number)?;
    let declared = some_of(pod.ports().map(port_text));
    let cause = format!(
        "port {} leads to {number}/{wanted}, but {pod} declares only {declared}",
        port.port
    );
    let remedy = |change: String| {
        format!("set {change}, or declare {number}/{wanted} if the pod listens there")
    };
    if likely.container_port == number {
        return Some(Warning.of(
            "ProtocolMismatch",
            &cause,
            &remedy(format!("protocol to {}", protocol(&likely.protocol))),
        ));
    }
    let is_sidecars = pod
        .containers()
        .next()
        .is_some_and(|main| main.ports.is_empty());
    let remedy = remedy(format!("targetPort to {}", likely.container_port));
    Some(
        Warning
            .unless(is_sidecars)
            .of("TargetPortNotDeclared", &cause, &remedy),
    )
}

/// Whether the pod declares or probes a port.
fn listens(pod: &Pod, number: i32, wanted: &str) -> bool {
    let mut probes = pod
        .containers()
        .flat_map(|it| it.readiness_probe.iter().chain(&it.startup_probe));
    pod.ports()
        .any(|it| it.container_port == number && protocol(&it.protocol) == wanted)
        || (wanted == "TCP"
            && probes.any(|probe| super::readiness::port(probe) == Some(number.to_string())))
}
