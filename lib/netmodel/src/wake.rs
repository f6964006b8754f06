//! The pod for which policies decide whether a connection wakes its Service (ADR 354).

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodTemplateSpec, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The port of a Service that a waiting connection has called.
#[derive(Clone, Copy, Debug)]
pub struct CalledPort<'a> {
    /// Its name.
    pub name: &'a str,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'a str,
    /// The called number if that is in a port range; otherwise 0.
    pub range_port: u16,
}

/// The pod that would get the connection, and its port. The pod has no other ports, so that the
/// work is linear in the size of the policies. `None` if the Service has no such port.
pub fn future_backend(
    service: &Service,
    template: PodTemplateSpec,
    called: CalledPort<'_>,
) -> Option<(Pod, u16)> {
    let spec = service.spec.as_ref()?;
    let own = spec
        .ports
        .iter()
        .flatten()
        .find(|port| port.name.as_deref().unwrap_or_default() == called.name)?;
    let mut pod = template.spec.unwrap_or_default();
    let containers = pod
        .containers
        .iter()
        .chain(pod.init_containers.iter().flatten());
    let is_named = |port: &&ContainerPort| {
        port.name.is_some() && port.protocol.as_deref().unwrap_or("TCP") == called.protocol
    };
    let named = containers
        .flat_map(|one| one.ports.iter().flatten())
        .filter(is_named);
    let number = match &own.target_port {
        _ if called.range_port != 0 => called.range_port.into(),
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => named
            .clone()
            .find(|port| port.name.as_ref() == Some(name))
            .map_or(own.port, |port| port.container_port),
        None => own.port,
    };
    let ports = Some(
        named
            .filter(|port| port.container_port == number)
            .take(8)
            .cloned()
            .collect(),
    );
    pod.containers = vec![Container {
        ports,
        ..Container::default()
    }];
    let mut metadata = ObjectMeta {
        namespace: service.metadata.namespace.clone(),
        ..template.metadata.unwrap_or_default()
    };
    metadata
        .labels
        .get_or_insert_default()
        .extend(spec.selector.clone().unwrap_or_default());
    Some((
        Pod {
            metadata,
            spec: Some(pod),
            status: None,
        },
        number.try_into().ok()?,
    ))
}
