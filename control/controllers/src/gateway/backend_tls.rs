//! BackendTLSPolicies (GEP-1897): which one applies to a port, and their statuses.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_httproute::BackendTls;

use super::api::{BackendTLSPolicy, GROUP, Reference};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, is_own, items, with_entries};
use super::listeners::Parent;
use super::write::Write;
use super::{GATEWAY_CONTROLLER, backend};
use crate::objects::{ObjectKey, namespace};

/// The limit of the CRD.
const ANCESTORS_MAX: usize = 16;

/// The references to Services, each with its key.
pub(super) fn targets(policy: &BackendTLSPolicy) -> impl Iterator<Item = (ObjectKey, &Reference)> {
    let services = policy
        .spec
        .target_refs
        .iter()
        .filter(|target| target.is("", "Service"));
    services.map(|target| (ObjectKey::new(namespace(policy), &target.name), target))
}

/// The oldest policy for exactly this section of a Service.
fn winner(
    caches: &Caches,
    service: &ObjectKey,
    section: Option<&str>,
) -> Option<Arc<BackendTLSPolicy>> {
    let is_for = |policy: &Arc<BackendTLSPolicy>| {
        targets(policy)
            .any(|(key, target)| key == *service && target.section_name.as_deref() == section)
    };
    caches
        .policies_using
        .get(&format!("Service/{service}"))
        .into_iter()
        .filter(is_for)
        .min_by_key(|it| rank(&it.metadata))
}

/// The policy for the port with this name.
pub(super) fn applied(
    caches: &Caches,
    service: &ObjectKey,
    port: &str,
) -> Option<Arc<BackendTLSPolicy>> {
    winner(caches, service, Some(port)).or_else(|| winner(caches, service, None))
}

/// The settings or why the policy is not accepted, and the first reference that does not resolve.
fn check(
    caches: &Caches,
    policy: &BackendTLSPolicy,
) -> (Result<BackendTls, Problem>, Option<Problem>) {
    let validation = &policy.spec.validation;
    let (ca, unresolved) = caches.bundle(
        "BackendTLSPolicy",
        namespace(policy),
        &validation.ca_certificate_refs,
        "InvalidKind",
    );
    let names = validation
        .subject_alt_names
        .iter()
        .map(|name| name.hostname.clone().or_else(|| name.uri.clone()));
    let names: Option<Vec<String>> = names.collect();
    let invalid = |message| Err(Problem::new("Invalid", message));
    let settings = match (
        validation.well_known_ca_certificates.as_str(),
        validation.ca_certificate_refs.is_empty(),
        names,
    ) {
        _ if validation.hostname.is_empty() => invalid("spec.validation.hostname is required"),
        (_, _, None) => invalid("spec.validation.subjectAltNames: each needs a hostname or a uri"),
        ("", false, _) if ca.is_empty() => Err(Problem::new(
            "NoValidCACertificate",
            "no CA certificate is usable",
        )),
        ("", false, Some(subject_alt_names)) | ("System", true, Some(subject_alt_names)) => {
            Ok(BackendTls {
                hostname: validation.hostname.clone(),
                ca,
                subject_alt_names,
            })
        }
        _ => invalid(
            "spec.validation needs either caCertificateRefs, or wellKnownCACertificates: System",
        ),
    };
    (
        settings,
        unresolved.map(|problem| problem.at("spec.validation")),
    )
}

/// # Errors
/// The policy is not accepted. Its backends must then get no requests.
pub(super) fn settings(caches: &Caches, policy: &BackendTLSPolicy) -> Result<BackendTls, Problem> {
    let (settings, unresolved) = check(caches, policy);
    settings.map_err(|problem| {
        unresolved
            .unwrap_or(problem)
            .at(format!("BackendTLSPolicy {}", ObjectKey::of(policy)))
    })
}

/// The status has an entry for each Gateway with a route to one of the policy's Services.
pub(super) fn plan(caches: &Caches, key: &ObjectKey, now: Timestamp) -> Option<Write> {
    let policy = caches.policies.get(key)?;
    let mut gateways = BTreeSet::new();
    let mut problem = None;
    for (service, target) in targets(&policy) {
        for (_, route) in caches
            .routes
            .using(&format!("Service/{service}"))
            .filter(|(kind, _)| !kind.is_forwarded())
        {
            let parents = route
                .spec
                .parent_refs
                .iter()
                .filter_map(|it| Parent::of(caches, it, route.namespace()));
            gateways.extend(parents.map(|parent| ObjectKey::of(&*parent.gateway)));
        }
        if let Some(port) = target
            .section_name
            .as_ref()
            .filter(|port| backend::lacks_port(caches, &service, port))
        {
            problem = Some(Problem::new(
                "TargetNotFound",
                format!("Service {service} has no TCP port named {port}"),
            ));
        }
        let winner =
            winner(caches, &service, target.section_name.as_deref()).map(|it| ObjectKey::of(&*it));
        let message = |winner| format!("the older policy {winner} is also for Service {service}");
        problem = problem.or_else(|| {
            winner
                .filter(|winner| winner != key)
                .map(|it| Problem::new("Conflicted", message(it)))
        });
    }
    let (settings, unresolved) = check(caches, &policy);
    let refusal = problem.or(settings.err());
    let entry = |gateway: ObjectKey| {
        let reference = json!({
            "group": GROUP,
            "kind": "Gateway",
            "namespace": gateway.namespace,
            "name": gateway.name,
        });
        let previous = items(&policy.status["ancestors"])
            .find(|it| is_own(it) && it["ancestorRef"] == reference);
        let conditions = Conditions {
            previous: previous.unwrap_or(&Value::Null),
            generation: policy.metadata.generation,
            now,
        };
        let own = vec![
            conditions.unless("Accepted", refusal.as_ref()),
            conditions.unless("ResolvedRefs", unresolved.as_ref()),
        ];
        json!({
            "ancestorRef": reference,
            "controllerName": GATEWAY_CONTROLLER,
            "conditions": conditions.list(own),
        })
    };
    let status = with_entries(
        &policy.status,
        "ancestors",
        gateways.into_iter().map(entry).collect(),
        ANCESTORS_MAX,
    )?;
    Some(Write::PolicyStatus(policy, status))
}
