//! Resolves references to Services.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::ServicePort;
use skep_httproute::{BackendTls, Target};

use super::api::Reference;
use super::backend_tls;
use super::budget::Budget;
use super::caches::Caches;
use super::condition::Problem;
use super::routes::RouteKind;
use crate::objects::ObjectKey;

/// A port of a Service, by its number, or else by its name.
pub(super) type Port<'a> = (Option<i32>, Option<&'a str>);

/// The targets of one object. Each BackendTLSPolicy is checked and stored once.
pub(super) struct Backends<'a> {
    caches: &'a Caches,
    pub(super) budget: Budget,
    /// The index in `tls`, or why the policy cannot be used. `None` is TLS without verification.
    by_policy: HashMap<Option<ObjectKey>, Result<usize, Problem>>,
    pub(super) tls: Vec<BackendTls>,
}

impl<'a> Backends<'a> {
    pub(super) fn new(caches: &'a Caches) -> Self {
        Self {
            caches,
            budget: Budget::default(),
            by_policy: HashMap::new(),
            tls: Vec::new(),
        }
    }

    /// Resolves a reference of a route in `namespace`.
    pub(super) fn of_route(
        &mut self,
        kind: RouteKind,
        namespace: &str,
        backend: &Reference,
    ) -> Result<Target, Problem> {
        if !backend.is("", "Service") {
            return Err(Problem::new(
                "InvalidKind",
                format!("the kind is {}, but must be Service", backend.kind),
            ));
        }
        let service = self.caches.permitted(kind.name(), namespace, backend)?;
        let port = backend
            .port
            .ok_or_else(|| Problem::new("BackendNotFound", "port is required"))?;
        self.resolve(kind, &service, (Some(port.into()), None), false)
    }

    /// With `needs_tls`, a port without a BackendTLSPolicy gets TLS without verification.
    pub(super) fn resolve(
        &mut self,
        kind: RouteKind,
        service: &ObjectKey,
        port: Port<'_>,
        needs_tls: bool,
    ) -> Result<Target, Problem> {
        let port = find_port(
            self.caches,
            service,
            port,
            if kind == RouteKind::Udp { "UDP" } else { "TCP" },
        )?;
        let name = port.name.unwrap_or_default();
        let protocol = port.app_protocol.unwrap_or_default();
        let policy = (!kind.is_forwarded())
            .then(|| backend_tls::applied(self.caches, service, &name))
            .flatten();
        let is_http = matches!(kind, RouteKind::Http | RouteKind::Grpc);
        let mut tls = None;
        if policy.is_some() || needs_tls {
            let key = policy.as_deref().map(ObjectKey::of);
            let load = || {
                self.budget.check()?;
                let settings = policy.map_or(Ok(BackendTls::default()), |it| {
                    backend_tls::settings(self.caches, &it)
                })?;
                self.budget.spend(&settings)?;
                self.tls.push(settings);
                Ok(self.tls.len() - 1)
            };
            tls = Some(self.by_policy.entry(key).or_insert_with(load).clone()?);
        } else if is_http
            && ["https", "kubernetes.io/wss"]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&protocol))
        {
            let message = format!(
                "Service {service} has the appProtocol {protocol}, and needs a BackendTLSPolicy"
            );
            return Err(Problem::new("UnsupportedProtocol", message));
        }
        let http2 = kind == RouteKind::Grpc || protocol == "kubernetes.io/h2c";
        Ok(Target {
            service: service.to_string(),
            port: name,
            http2,
            tls,
        })
    }
}

/// Whether a Service exists, but has no port with this name.
pub(super) fn lacks_port(caches: &Caches, key: &ObjectKey, name: &str) -> bool {
    caches.services.get(key).is_some() && find_port(caches, key, (None, Some(name)), "TCP").is_err()
}

fn find_port(
    caches: &Caches,
    key: &ObjectKey,
    (number, name): Port<'_>,
    protocol: &str,
) -> Result<ServicePort, Problem> {
    let problem = |why: &str| Problem::new("BackendNotFound", format!("Service {key} {why}"));
    let service = caches.services.get(key);
    let spec = service
        .as_ref()
        .and_then(|service| service.spec.as_ref())
        .ok_or_else(|| problem("does not exist"))?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return Err(problem("has the type ExternalName, which is not supported"));
    }
    let is_wanted = |port: &&ServicePort| {
        port.protocol.as_deref().unwrap_or("TCP") == protocol
            && number.map_or(name.is_some() && port.name.as_deref() == name, |number| {
                port.port == number
            })
    };
    spec.ports
        .iter()
        .flatten()
        .find(is_wanted)
        .cloned()
        .ok_or_else(|| {
            let wanted = number.map_or_else(
                || name.unwrap_or_default().to_owned(),
                |number| number.to_string(),
            );
            problem(&format!("has no {protocol} port {wanted}"))
        })
}
