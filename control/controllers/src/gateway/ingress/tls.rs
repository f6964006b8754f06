//! The default certificate, and hosts whose TLS ends at their backend (ADR 339).

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};
use kube::ResourceExt as _;
use skep_httproute::{Backend, Certificate, Listener, Mode, Part, Route, Rule};
use skep_informer::reference;
use skep_ingress_annotations::{
    Annotations, DEFAULT_CERTIFICATE, default_certificate, passthrough_backend,
};

use super::{Translator, class, listener, route};
use crate::gateway::budget::Budget;
use crate::gateway::caches::{Caches, rank};
use crate::gateway::condition::Problem;
use crate::gateway::hosts::claimed;
use crate::gateway::routes::RouteKind;
use crate::gateway::write::Write;
use crate::objects::{ObjectKey, namespace};

/// The index keys for the hosts that an Ingress passes through, or else restricts.
pub(super) fn index_keys(ingress: &Ingress, annotations: &Annotations) -> Vec<String> {
    let kind = match annotations.ssl_passthrough {
        true => "Passes".to_owned(),
        false if annotations.restricts() => format!("Restricts/{}", class(ingress)),
        false => return Vec::new(),
    };
    claimed(ingress)
        .iter()
        .map(|host| format!("{kind}/{}/{host}", namespace(ingress)))
        .collect()
}

/// Whether a class names a Secret as its default certificate.
pub(in crate::gateway) fn is_default_certificate(caches: &Caches, secret: &ObjectKey) -> bool {
    let wanted = Some(Ok((secret.namespace.as_str(), secret.name.as_str())));
    caches
        .ingress_classes
        .all()
        .iter()
        .any(|class| default_certificate(class.annotations()) == wanted)
}

/// Adds the default certificate of the oldest class that names one to the listeners' part, and then
/// also opens port 443.
pub(super) fn plan_default_certificate(
    caches: &Caches,
    classes: &[String],
    part: &mut Part,
) -> Option<Write> {
    part.frontend.has_self_signed = true;
    let classes = classes
        .iter()
        .filter_map(|name| caches.ingress_classes.get(&ObjectKey::new("", name)));
    let naming = classes.filter(|class| class.annotations().contains_key(DEFAULT_CERTIFICATE));
    let class = naming
        .min_by_key(|class| rank(&class.metadata))
        .filter(|_| !part.listeners.is_empty())?;
    part.listeners = [false, true].map(listener).into();
    let load = |(namespace, name)| {
        let certificate = caches.certificate(&ObjectKey::new(namespace, name));
        // A part that does not fit into its Secret would close the ports.
        let fits = |it| Budget::default().spend(&it).map(|()| it);
        certificate
            .and_then(fits)
            .map_err(|problem| problem.message)
    };
    match default_certificate(class.annotations())?.and_then(load) {
        Ok(certificate) => {
            part.certificates.push(Certificate {
                hosts: vec![(listener(true).socket, String::new())],
                ..certificate
            });
            None
        }
        Err(why) => {
            let message = format!(
                "metadata.annotations[{DEFAULT_CERTIFICATE}]: {why}; a self-signed one is used"
            );
            Some(Write::Warning(
                Box::new(reference(&*class)),
                Problem::new("InvalidCertificateRef", message),
            ))
        }
    }
}

impl Translator<'_> {
    /// Adds a route for the connections of each host with `ssl-passthrough`. That takes all paths,
    /// so only the host's owner may. Fails only if the budget is exhausted.
    pub(super) fn passthrough(
        &mut self,
        spec: &IngressSpec,
        part: &mut Part,
    ) -> Result<(), Problem> {
        if !self.annotations.ssl_passthrough || self.is_refused {
            return Ok(());
        }
        let mut by_host = BTreeMap::<&str, Vec<_>>::new();
        for rule in spec.rules.iter().flatten() {
            let paths = rule
                .http
                .iter()
                .flat_map(|http| &http.paths)
                .map(|it| (it.path.as_deref(), &it.backend));
            by_host
                .entry(rule.host.as_deref().unwrap_or_default())
                .or_default()
                .extend(paths);
        }
        for (host, paths) in by_host {
            let is_owner = part
                .owned_hosts
                .binary_search_by(|owned| owned.as_str().cmp(host))
                .is_ok();
            let restricts = |class| {
                self.caches
                    .ingresses_using
                    .len(&format!("Restricts/{class}/{}/{host}", self.namespace))
                    > 0
            };
            let backend =
                match passthrough_backend(host, paths.into_iter(), spec.default_backend.as_ref()) {
                    Ok(_) if !is_owner => {
                        Err("ssl-passthrough is only for the host's owner".to_owned())
                    }
                    Ok(_) if self.owners.classes.iter().any(restricts) => Err(
                        "ssl-passthrough would bypass the restrictions of another Ingress"
                            .to_owned(),
                    ),
                    backend => backend,
                };
            let service = match backend {
                Ok(backend) => backend.service.as_ref(),
                Err(why) => {
                    self.problems.push(Problem::new(
                        "AnnotationIgnored",
                        format!("host {host:?}: {why}"),
                    ));
                    continue;
                }
            };
            // The rule for HTTP has reported an invalid backend.
            let target = service.and_then(|service| {
                let port = service.port.as_ref()?;
                let key = ObjectKey::new(self.namespace, &service.name);
                let port = (port.number.filter(|it| *it != 0), port.name.as_deref());
                self.backends
                    .resolve(RouteKind::Tcp, &key, port, false)
                    .ok()
            });
            let rule = Rule {
                backends: vec![Backend {
                    weight: 1,
                    target,
                    ..Backend::default()
                }],
                ..Rule::default()
            };
            let listeners = vec![Listener {
                mode: Mode::Passthrough,
                ..listener(true)
            }];
            let route = Route {
                listeners,
                ..route(vec![host.to_owned()], vec![rule])
            };
            self.backends.budget.spend(&route)?;
            part.routes.push(route);
        }
        Ok(())
    }
}
