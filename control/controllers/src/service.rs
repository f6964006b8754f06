//! Properties of Services and pods that all endpoint controllers use.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::pod;

/// The label of the endpoints of a headless Service.
pub(crate) const HEADLESS: &str = "service.kubernetes.io/headless";
/// The annotation with the time of the change that caused the last update of the endpoints.
pub(crate) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The selector of a Service whose endpoints the controllers manage. `None` without a selector, and
/// for type `ExternalName`.
pub(crate) fn managed_selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
}

/// Whether the Service is headless.
pub(crate) fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        == Some("None")
}

/// The labels of Endpoints and EndpointSlices: those of the Service, and the name of the
/// controller.
pub(crate) fn endpoint_labels(
    service: &Service,
    managed_by: &str,
    controller: &str,
) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(managed_by.to_owned(), controller.to_owned());
    labels
}

/// The `targetRef` of an endpoint.
pub(crate) fn target_ref(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// `spec.publishNotReadyAddresses`.
pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        .unwrap_or(false)
}

/// Whether a change of a pod may change its endpoints.
pub(crate) fn endpoint_changed(old: Option<&Arc<Pod>>, new: Option<&Arc<Pod>>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return true;
    };
    let relevant = |pod: &Pod| {
        (
            pod.metadata.uid.clone(),
            pod.metadata.labels.clone(),
            pod.metadata.deletion_timestamp.clone(),
            weight(pod),
            pod::is_ready(pod),
            pod::is_terminal(pod),
            pod::node_name(pod).map(str::to_owned),
            addresses(pod).map(str::to_owned).collect::<Vec<_>>(),
        )
    };
    relevant(old) != relevant(new)
}

/// The weight in a pod's annotation.
pub(crate) fn weight(pod: &Pod) -> Option<u16> {
    skep_balancing::parse_weight(
        pod.metadata
            .annotations
            .as_ref()?
            .get(skep_balancing::WEIGHT)?,
    )
    .ok()
}

/// Whether validation accepts an address in Endpoints and EndpointSlices. Nodes report addresses,
/// and an invalid one would fail the write for all endpoints.
pub(crate) fn is_endpoint_address(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    ip == ip.to_canonical()
        && !(is_link_local || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

/// The addresses of a pod that an endpoint can have.
pub(crate) fn addresses(pod: &Pod) -> impl Iterator<Item = &str> {
    let status = pod.status.as_ref();
    let several = status
        .and_then(|status| status.pod_ips.as_deref())
        .unwrap_or_default();
    let single = status
        .and_then(|status| status.pod_ip.as_deref())
        .filter(|_| several.is_empty());
    several
        .iter()
        .map(|ip| ip.ip.as_str())
        .chain(single)
        .filter(|ip| ip.parse().is_ok_and(is_endpoint_address))
}

/// The pod's port for a port of the Service. `None` if the pod has no port with this name.
pub(crate) fn target_port(port: &ServicePort, pod: &Pod) -> Option<i32> {
    match &port.target_port {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let spec = pod.spec.as_ref()?;
            let sidecars = spec.init_containers.iter().flatten();
            let sidecars =
                sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
            let ports = spec
                .containers
                .iter()
                .chain(sidecars)
                .flat_map(|container| container.ports.iter().flatten());
            let protocol = protocol(port);
            let mut named =
                ports.filter(|own| own.protocol.as_deref().unwrap_or("TCP") == protocol);
            named
                .find(|own| own.name.as_deref() == Some(name))
                .map(|own| own.container_port)
        }
    }
}

/// `protocol`, TCP by default.
pub(crate) fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// The pod's hostname in the Service's DNS domain.
pub(crate) fn endpoint_hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let below = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname
        .clone()
        .filter(|hostname| below && !hostname.is_empty())
}

/// The time of the latest change that affects the endpoints: a pod became ready or was deleted, or
/// the Service was created.
pub(crate) fn trigger_time(
    service: &Service,
    pods: &[Arc<Pod>],
    now: Timestamp,
) -> Option<Timestamp> {
    let created = service
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|time| time.0);
    let of_pod = |pod: &Arc<Pod>| {
        let ready = pod::condition(pod, "Ready")
            .and_then(|condition| condition.last_transition_time.as_ref());
        let grace =
            SignedDuration::from_secs(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
        let deleted = pod
            .metadata
            .deletion_timestamp
            .as_ref()
            .and_then(|time| time.0.checked_sub(grace).ok());
        ready.map(|time| time.0).max(deleted)
    };
    pods.iter()
        .filter_map(of_pod)
        .chain(created)
        .filter(|time| *time <= now)
        .max()
}

/// Whether the first address family of the Service is IPv6.
pub(crate) fn primary_family_is_ipv6(service: &Service) -> bool {
    let Some(spec) = &service.spec else {
        return false;
    };
    match spec.ip_families.iter().flatten().next() {
        Some(family) => family == "IPv6",
        None => spec
            .cluster_ip
            .as_deref()
            .is_some_and(|ip| ip.contains(':')),
    }
}
