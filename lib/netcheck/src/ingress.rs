//! The checks of Ingresses.

mod conditions;
mod review;
mod services;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_ingress_annotations::{Annotations, Verdict};

use self::conditions::Hosts;
pub use self::review::{IngressField, review_ingresses};
use self::services::Services;
use crate::Severity::{Error, Note, Warning};
use crate::finding::{Problem, some_of};
use crate::index::Index;
use crate::object::{Labels, Meta};
use crate::{Cluster, Kind, Platform};

const CONTROLLER: &str = "skep.io/gateway-controller";

/// The oldest Ingress with each host, path and exactness, and its backend.
type Routes<'a> = HashMap<(&'a str, &'a str, bool), (&'a Ingress, &'a IngressBackend)>;

/// Runs after the checks of Services, whose findings it uses.
pub(crate) fn check_all(index: &mut Index<'_>) {
    let cluster = index.cluster;
    let mut all = Vec::from_iter(&cluster.ingresses);
    all.sort_by_key(|&ingress| &ingress.metadata.creation_timestamp);
    let hosts = Hosts::of(
        all.iter()
            .copied()
            .filter(|ingress| is_ours(cluster, ingress) == Some(true)),
    );
    let services = Services(
        index
            .services
            .iter()
            .map(|(key, service)| ((Some(key.0), key.1), &service.spec))
            .collect(),
    );
    let known = cluster
        .secrets
        .iter()
        .map(|it| (it.metadata.namespace.as_str(), it.metadata.name.as_str()));
    let known: HashSet<_> = known.collect();
    let mut routes = Routes::new();
    let broken = index.findings.iter().filter(|it| it.severity == Error);
    let broken: HashSet<_> = broken
        .map(|it| (it.namespace.clone(), it.name.clone()))
        .collect();
    for ingress in all {
        let (namespace, name) = key(ingress);
        let meta = Meta {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..Meta::default()
        };
        index.check(Kind::Ingress, &meta, |index| {
            let default = ingress.spec.iter().flat_map(|spec| &spec.default_backend);
            let backends = paths(ingress).map(|(_, path)| &path.backend).chain(default);
            let mut problems =
                Vec::from_iter(backends.filter_map(|it| backend(index, namespace, it, &broken)));
            let secrets = secrets(ingress)
                .into_iter()
                .filter(|_| cluster.knows(Kind::Secret, namespace));
            for (purpose, name) in
                secrets.filter(|(_, name)| !known.contains(&(namespace, name.as_str())))
            {
                let cause = format!("the Secret {name} for {purpose} does not exist");
                problems.push(Error.of(
                    "SecretNotFound",
                    &cause,
                    "correct the name, or create the Secret",
                ));
            }
            match is_ours(cluster, ingress) {
                Some(true) if index.charge(0) => {
                    problems.extend(
                        review::check(ingress, &hosts, &services)
                            .iter()
                            .filter_map(field),
                    );
                    problems.extend(duplicates(ingress, &mut routes));
                }
                Some(_) => {}
                None => problems.extend(no_class(cluster, ingress)),
            }
            problems
        });
    }
}

/// The namespace and name.
pub(crate) fn key(Ingress { metadata, .. }: &Ingress) -> (&str, &str) {
    (
        metadata.namespace.as_deref().unwrap_or_default(),
        metadata.name.as_deref().unwrap_or_default(),
    )
}

/// The purpose and name of each Secret that it uses in its namespace.
pub(crate) fn secrets(ingress: &Ingress) -> Vec<(&'static str, String)> {
    let tls = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten())
        .filter_map(|tls| tls.secret_name.clone());
    let auth = Annotations::parse(annotations(&ingress.metadata)).auth_secret;
    let own = format!("{}/", key(ingress).0);
    let auth = auth.map(|secret| {
        (
            "authentication",
            secret.name.trim_start_matches(&own).to_owned(),
        )
    });
    tls.map(|name| ("TLS", name))
        .chain(auth)
        .filter(|(_, name)| !name.is_empty() && !name.contains('/'))
        .collect()
}

fn backend(
    index: &Index<'_>,
    namespace: &str,
    backend: &IngressBackend,
    broken: &HashSet<(String, String)>,
) -> Option<Problem> {
    let wanted = backend.service.as_ref()?;
    let name = wanted.name.as_str();
    let Some(service) = index.services.get(&(namespace, name)) else {
        // The AWS Load Balancer Controller names an action in this way.
        let is_action = wanted
            .port
            .as_ref()
            .is_some_and(|port| port.name.as_deref() == Some("use-annotation"));
        let cause = format!("the backend Service {name} does not exist");
        let problem = Error.of(
            "ServiceNotFound",
            &cause,
            "correct the name, or create the Service",
        );
        return (index.cluster.knows(Kind::Service, namespace) && !is_action).then_some(problem);
    };
    let is_broken = index.charge(service.ports().len())
        && broken.contains(&(namespace.to_owned(), name.to_owned()));
    let mut slices = index.slices.get(&(namespace, name)).into_iter().flatten();
    (is_broken
        && index.cluster.knows(Kind::EndpointSlice, namespace)
        && !slices.any(|it| it.ready().next().is_some()))
    .then(|| {
        Error.of(
            "NoEndpoints",
            &format!("the backend Service {name} has no ready endpoint"),
            "fix the errors of that Service",
        )
    })
}

fn field(
    IngressField {
        field,
        verdict,
        detail,
        ..
    }: &IngressField,
) -> Option<Problem> {
    let (severity, reason, remedy) = match verdict {
        Verdict::Served => return None,
        Verdict::Refused => (Error, "FieldRefused", "correct or remove the field"),
        Verdict::Ignored => (
            Warning,
            "FieldIgnored",
            "correct or remove the field; it has no effect",
        ),
        Verdict::Conditional => (Note, "FieldConditional", "check that this is intended"),
    };
    Some(severity.of(reason, &format!("{field}: {detail}"), remedy))
}

fn duplicates<'a>(ingress: &'a Ingress, routes: &mut Routes<'a>) -> Vec<Problem> {
    let is_canary = Annotations::parse(annotations(&ingress.metadata))
        .policy
        .canary
        .is_some();
    let duplicate = |(host, path): (&'a str, &'a HTTPIngressPath)| {
        let text = path.path.as_deref().unwrap_or("/");
        let (first, backend) = *routes
            .entry((host, text, path.path_type == "Exact"))
            .or_insert((ingress, &path.backend));
        let (namespace, name) = key(first);
        (namespace != key(ingress).0 || *backend != path.backend).then(|| {
            let cause =
                format!("Ingress {namespace}/{name} has {host}{text} first, with another backend");
            Error.of(
                "PathConflict",
                &cause,
                "change the host or the path, or remove one of them",
            )
        })
    };
    paths(ingress)
        .filter(|_| !is_canary)
        .filter_map(duplicate)
        .collect()
}

fn no_class(cluster: &Cluster, ingress: &Ingress) -> Option<Problem> {
    // Some controllers need no IngressClass.
    let address = ingress
        .status
        .as_ref()
        .and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref()?.first());
    let cause = match class_name(ingress) {
        Some(name) => format!("no controller serves it: the IngressClass {name} does not exist"),
        None => "no controller serves it: it has no class, and no IngressClass is the default"
            .to_owned(),
    };
    let names = some_of(
        cluster
            .classes
            .iter()
            .filter_map(|class| class.metadata.name.as_ref()),
    );
    let remedy =
        format!("set spec.ingressClassName to an existing class ({names}), or create the class");
    address
        .is_none()
        .then(|| Error.of("IngressClassNotFound", &cause, &remedy))
}

/// Whether Skep serves an Ingress. `None` if its class does not exist.
fn is_ours(cluster: &Cluster, ingress: &Ingress) -> Option<bool> {
    let name = class_name(ingress);
    if !cluster.knows(Kind::IngressClass, "") {
        return Some(cluster.platform == Platform::Skep && name.is_none_or(|name| name == "skep"));
    }
    let is_wanted = |class: &&IngressClass| match name {
        Some(_) => class.metadata.name.as_ref() == name,
        None => annotations(&class.metadata)
            .get("ingressclass.kubernetes.io/is-default-class")
            .is_some_and(|it| it == "true"),
    };
    let class = cluster
        .classes
        .iter()
        .filter(is_wanted)
        .min_by_key(|&it| Reverse(&it.metadata.creation_timestamp))?;
    Some(class.spec.as_ref()?.controller.as_deref() == Some(CONTROLLER))
}

fn class_name(ingress: &Ingress) -> Option<&String> {
    let annotated = annotations(&ingress.metadata).get("kubernetes.io/ingress.class");
    annotated.or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_ref())
}

/// Each path with its host.
fn paths(ingress: &Ingress) -> impl Iterator<Item = (&str, &HTTPIngressPath)> {
    ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten())
        .flat_map(|rule| {
            rule.http
                .iter()
                .flat_map(|http| &http.paths)
                .map(move |path| (rule.host.as_deref().unwrap_or_default(), path))
        })
}

fn annotations(meta: &ObjectMeta) -> &Labels {
    static NONE: Labels = Labels::new();
    meta.annotations.as_ref().unwrap_or(&NONE)
}
