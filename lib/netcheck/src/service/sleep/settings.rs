//! Compares the settings for scaling to zero with the Service's addresses and its pods' probes.

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use skep_balancing::sleep::{
    EMPTY_CONNECTIONS, IGNORED_PORTS, IGNORED_SOURCES, Settings, WAKE_TIMEOUT, WAKE_TIMEOUT_MAX_S,
};
use skep_balancing::{FORWARDING_MODE, PORT_RANGES};

use crate::Severity::{Error, Warning};
use crate::finding::Problem;
use crate::index::Index;
use crate::object::{Container, Pod, Service};

/// Reports pods that are ready too early or too late for a wake.
pub(super) fn probes(service: &Service, settings: &Settings, pod: &Pod) -> Vec<Problem> {
    let unknown = |why: &str, remedy: &str| {
        let cause = format!(
            "{why}; after a wake, waiting TCP connections are held until the port is open, but \
             UDP, later clients and all under a policy that denies nodes may be refused"
        );
        Warning.of("ReadinessUnknown", &cause, remedy)
    };
    if service.spec.publish_not_ready_addresses == Some(true) {
        let why = "the Service publishes pods that are not ready";
        return vec![unknown(why, "remove publishNotReadyAddresses")];
    }

    // As for the controller, a sidecar's probe says nothing about the server.
    let has_probe = |it: &Container| it.readiness_probe.is_some() || it.startup_probe.is_some();
    let containers = || pod.spec.containers.iter();
    let lacking = match containers().any(has_probe) {
        true => containers().find(|it| !it.ports.is_empty() && !has_probe(it)),
        false => containers().next(),
    };
    let lacking = lacking.map(|Container { name, .. }| {
        let why = format!("container {name} of {pod} has no readiness or startup probe");
        unknown(&why, "add a readinessProbe")
    });
    lacking.into_iter().chain(late(settings, pod)).collect()
}

/// Reports exclusions that leave nothing to wake the Service.
pub(super) fn all_ignored(
    index: &Index<'_>,
    service: &Service,
    Settings { exclusions, .. }: &Settings,
    pod: Option<&Pod>,
) -> Option<Problem> {
    let is_ignored = |port: &ServicePort| {
        let number = match &port.target_port {
            Some(IntOrString::Int(number)) => Some(*number),
            Some(IntOrString::String(_)) => pod
                .filter(|it| index.charge(it.cost()))
                .and_then(|it| it.target(port)),
            None => Some(port.port),
        };
        let number = number.and_then(|it| u16::try_from(it).ok());
        number.is_some_and(|it| exclusions.has_port(it))
    };
    let has_all_ports = !exclusions.ports.is_empty()
        && service.annotation(PORT_RANGES).is_none()
        && service.ports().iter().all(is_ignored);

    let sources = IpNet::aggregate(&exclusions.sources);
    let has_family = |family: &str| {
        let mut whole = sources.iter().filter(|it| it.prefix_len() == 0);
        whole.any(|it| it.addr().is_ipv6() == (family == "IPv6"))
    };
    let has_all_sources = match service.spec.ip_families.as_deref() {
        None | Some([]) => has_family("IPv4"),
        Some(families) => families.iter().all(|it| has_family(it)),
    };

    let (annotation, what) = match (has_all_ports, has_all_sources) {
        (true, _) => (IGNORED_PORTS, "target port"),
        (_, true) => (IGNORED_SOURCES, "client"),
        _ => return None,
    };
    let cause = format!("{annotation} covers every {what}, so nothing wakes the Service");
    let remedy = "ignore only the traffic of monitors and health checks";
    Some(Error.of("AllTrafficIgnored", &cause, remedy))
}

/// Reports a setting that does not fit the way in which clients outside the cluster arrive.
pub(super) fn outside(service: &Service, settings: &Settings) -> Option<Problem> {
    let spec = &service.spec;
    let is_exposed = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
        || spec.external_ips.iter().flatten().next().is_some();
    if !is_exposed {
        return settings.answers_empty_connections.then(|| {
            let cause = format!(
                "{EMPTY_CONNECTIONS} has no effect without a node port, a load balancer or an \
                 external IP"
            );
            Warning.of(
                "EmptyConnectionsNotAnswered",
                &cause,
                "remove the annotation",
            )
        });
    }

    let uses_snat = service.annotation(FORWARDING_MODE) != Some("dsr");
    (uses_snat && !settings.exclusions.sources.is_empty()).then(|| {
        let cause = format!(
            "pods see a node's address for an outside client that came through another node, so \
             such a client in {IGNORED_SOURCES} does not wake the Service, but keeps it awake"
        );
        let remedy = format!("set {FORWARDING_MODE} to dsr, or use {IGNORED_PORTS}");
        Warning.of("IgnoredSourcesHidden", &cause, &remedy)
    })
}

fn late(settings: &Settings, pod: &Pod) -> Option<Problem> {
    let probes = pod
        .containers()
        .flat_map(|it| it.readiness_probe.iter().chain(&it.startup_probe));
    let delay_s = probes.filter_map(|it| it.initial_delay_seconds).max()?;
    let timeout_s = settings.wake_timeout_s;
    (i64::from(delay_s) >= i64::from(timeout_s)).then(|| {
        let cause = format!(
            "a probe of {pod} begins after {delay_s}s, but waiting connections are refused after \
             {timeout_s}s"
        );
        let remedy = format!(
            "lower initialDelaySeconds, or raise {WAKE_TIMEOUT} (at most {WAKE_TIMEOUT_MAX_S})"
        );
        Warning.of("WakeTimeoutTooShort", &cause, &remedy)
    })
}
