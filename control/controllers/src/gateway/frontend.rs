//! The settings of a Gateway that apply to all its listeners: client certificates in both
//! directions (GEP-91, GEP-3155), and its annotations.

use std::collections::HashMap;

use kube::ResourceExt as _;
use skep_httproute::{ClientValidation, Frontend};
use skep_ingress_annotations::Edge;

use super::api::{Gateway, Validation};
use super::budget::Budget;
use super::caches::Caches;
use super::condition::Problem;
use crate::objects::namespace;

const INSECURE_FALLBACK: &str = "AllowInsecureFallback";

/// Builds the settings for one part.
pub(super) struct Builder<'a> {
    caches: &'a Caches,
    gateway: &'a Gateway,
    pub(super) frontend: Frontend,
    /// Why the certificate for backends is not used.
    pub(super) unresolved: Option<Problem>,
    /// By the index in `perPort`: the index in `frontend.validations`, and the first problem.
    checked: HashMap<Option<usize>, (Option<usize>, Option<Problem>)>,
}

/// Whether some listener may serve clients without a valid certificate.
pub(super) fn has_insecure_fallback(gateway: &Gateway) -> bool {
    let tls = &gateway.spec.tls.frontend;
    let mut all = tls
        .per_port
        .iter()
        .flat_map(|it| &it.tls.validation)
        .chain(&tls.default.validation);
    all.any(|validation| validation.mode == INSECURE_FALLBACK)
}

impl<'a> Builder<'a> {
    pub(super) fn new(caches: &'a Caches, gateway: &'a Gateway, budget: &mut Budget) -> Self {
        let edge = Edge::parse(gateway.annotations()).unwrap_or_default();
        let _exceeded = budget.spend(&edge);
        let identity = gateway
            .spec
            .tls
            .backend
            .client_certificate_ref
            .as_ref()
            .map(|reference| {
                let invalid = |message| Problem::new("InvalidClientCertificateRef", message);
                if !reference.is("", "Secret") {
                    return Err(invalid(
                        "the kind must be Secret, of the core group".to_owned(),
                    ));
                }
                let key = caches.permitted("Gateway", namespace(gateway), reference)?;
                let certificate = caches
                    .certificate(&key)
                    .map_err(|problem| invalid(problem.message))?;
                budget.spend(&certificate).map(|()| certificate)
            });
        let unresolved = identity.as_ref().and_then(|it| it.as_ref().err().cloned());
        let frontend = Frontend {
            edge,
            client_certificate: identity.and_then(Result::ok),
            ..Frontend::default()
        };
        let unresolved =
            unresolved.map(|problem| problem.at("spec.tls.backend.clientCertificateRef"));
        Self {
            caches,
            gateway,
            frontend,
            unresolved,
            checked: HashMap::new(),
        }
    }

    /// Adds the validation for a port with HTTPS, if it has one. Returns whether the port may be
    /// opened, and the first reference that does not resolve.
    pub(super) fn validate(&mut self, port: u16, budget: &mut Budget) -> (bool, Option<Problem>) {
        let tls = &self.gateway.spec.tls.frontend;
        let own = tls.per_port.iter().position(|it| it.port == port);
        let Some(validation) = &own
            .map_or(&tls.default, |index| &tls.per_port[index].tls)
            .validation
        else {
            return (true, None);
        };
        let (index, problem) = match self.checked.get(&own) {
            Some(checked) => checked.clone(),
            None => {
                let checked = self.load(validation, budget);
                self.checked.entry(own).or_insert(checked).clone()
            }
        };
        if let Some(ports) = index.map(|index| &mut self.frontend.validations[index].ports) {
            ports.extend((!ports.contains(&port)).then_some(port));
        }
        (
            index.is_some(),
            problem.map(|problem| problem.at("spec.tls.frontend")),
        )
    }

    fn load(
        &mut self,
        wanted: &Validation,
        budget: &mut Budget,
    ) -> (Option<usize>, Option<Problem>) {
        if let Err(exceeded) = budget.check() {
            return (None, Some(exceeded));
        }
        let own = namespace(self.gateway);
        let references = &wanted.ca_certificate_refs;
        let (ca, problem) =
            self.caches
                .bundle("Gateway", own, references, "InvalidCACertificateKind");
        let validation = ClientValidation {
            ports: Vec::new(),
            ca,
            is_optional: wanted.mode == INSECURE_FALLBACK,
        };
        match budget.spend(&validation) {
            Err(exceeded) => (None, Some(exceeded)),
            Ok(()) if validation.ca.is_empty() => (None, problem),
            Ok(()) => {
                self.frontend.validations.push(validation);
                (Some(self.frontend.validations.len() - 1), problem)
            }
        }
    }
}
