//! The Services that backends refer to.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::IngressBackend;

/// By namespace and name.
pub(super) struct Services<'a>(pub(super) HashMap<(Option<&'a str>, &'a str), &'a ServiceSpec>);

impl<'a> Services<'a> {
    pub(super) fn of(all: &'a [Service]) -> Self {
        let entry = |Service { metadata, spec, .. }: &'a Service| {
            Some((
                (metadata.namespace.as_deref(), metadata.name.as_deref()?),
                spec.as_ref()?,
            ))
        };
        Self(all.iter().filter_map(entry).collect())
    }

    /// Says why a backend cannot be served. An unknown Service passes.
    pub(super) fn check(
        &self,
        backend: &IngressBackend,
        namespace: Option<&str>,
    ) -> Result<(), String> {
        let service = backend
            .service
            .as_ref()
            .ok_or("the backend must be a Service")?;
        let name = service.name.as_str();
        let wanted = service.port.clone().unwrap_or_default();
        let Some(spec) = self.0.get(&(namespace, name)) else {
            return Ok(());
        };
        if spec.type_.as_deref() == Some("ExternalName") {
            return Err(format!(
                "Service {name} has the type ExternalName; use one without a selector, and an EndpointSlice"
            ));
        }
        let is_wanted = |port: &ServicePort| {
            port.protocol.as_deref().unwrap_or("TCP") == "TCP"
                && wanted
                    .number
                    .map_or(port.name == wanted.name, |number| port.port == number)
        };
        spec.ports
            .iter()
            .flatten()
            .any(is_wanted)
            .then_some(())
            .ok_or_else(|| format!("Service {name} has no such TCP port"))
    }
}
