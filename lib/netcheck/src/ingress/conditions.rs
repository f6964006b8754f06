//! What breaks although each annotation is valid: because of the Ingress's paths, its namespace, or
//! other Ingresses.

use std::collections::HashMap;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};
use skep_httproute::Match;
use skep_ingress_annotations::{Annotations, ExternalAuth, Verdict, is_pattern};

const SHARED_WITH: &str = "ingress.skep.io/share-hosts-with";

type Doubt = Option<(Verdict, String)>;

/// The Ingresses with each host, the oldest first.
pub(super) struct Hosts<'a>(HashMap<&'a str, Vec<&'a Ingress>>);

impl<'a> Hosts<'a> {
    pub(super) fn of(all: impl Iterator<Item = &'a Ingress>) -> Self {
        let mut hosts = HashMap::<_, Vec<_>>::new();
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|&ingress| &ingress.metadata.creation_timestamp);
        for ingress in all {
            let rules = ingress
                .spec
                .iter()
                .flat_map(|spec| spec.rules.iter().flatten());
            for host in rules
                .filter_map(|rule| rule.host.as_deref())
                .filter(|host| !host.is_empty())
            {
                hosts.entry(host).or_default().push(ingress);
            }
        }
        Self(hosts)
    }

    /// Whether another namespace owns a host, or its wildcard.
    pub(super) fn check(&self, host: &str, namespace: Option<&str>) -> Doubt {
        let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
        let lists = [wildcard.as_str(), host]
            .into_iter()
            .filter_map(|name| self.0.get(name));
        let users = lists.min_by_key(|&users| &users[0].metadata.creation_timestamp)?;
        let own = namespace?;
        let owner = users[0]
            .metadata
            .namespace
            .clone()
            .filter(|owner| owner != own)?;
        let owned = users
            .iter()
            .filter(|user| user.metadata.namespace.as_ref() == Some(&owner));
        let mut guests = owned
            .filter_map(|user| super::annotations(&user.metadata).get(SHARED_WITH))
            .flat_map(|list| list.split(','));
        let why = format!(
            "the namespace {owner} has this host first; its Ingress needs {SHARED_WITH}: {own}"
        );
        (!guests.any(|guest| ["*", own].contains(&guest.trim()))).then_some((Verdict::Refused, why))
    }
}

/// For an annotation that is valid by itself.
pub(super) fn of_annotation(
    key: &str,
    annotations: &Annotations,
    namespace: Option<&str>,
) -> Doubt {
    match key.rsplit('/').next()? {
        "auth-url" => of_server(annotations.policy.external_auth.as_ref()?, namespace),
        "auth-secret" => {
            let (other, _) = annotations.auth_secret.as_ref()?.name.split_once('/')?;
            let verdict = if namespace.is_some() {
                Verdict::Refused
            } else {
                Verdict::Conditional
            };
            (namespace != Some(other)).then(|| {
                (
                    verdict,
                    "must be in the namespace of the Ingress".to_owned(),
                )
            })
        }
        name if annotations.policy.canary.is_some() => {
            let is_used = name.starts_with("canary") || name == "backend-protocol";
            (!is_used).then(|| {
                (
                    Verdict::Ignored,
                    "a canary has the settings of its main Ingress".to_owned(),
                )
            })
        }
        _ => None,
    }
}

fn of_server(auth: &ExternalAuth, namespace: Option<&str>) -> Doubt {
    if let Some((service, other)) = auth.service() {
        let why = format!(
            "an Ingress outside the namespace {other} needs a ReferenceGrant there to Service {service}"
        );
        return (namespace != Some(other)).then_some((Verdict::Conditional, why));
    }
    let host = auth
        .host
        .as_deref()
        .unwrap_or_default()
        .trim_matches(['[', ']']);
    if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        return Some((
            Verdict::Refused,
            "must not be a loopback address; use NAME.NAMESPACE.svc".to_owned(),
        ));
    }
    let why = if auth.tls {
        "the nodes' CAs must trust the server's certificate; or use NAME.NAMESPACE.svc"
    } else {
        "the host must be outside the cluster or behind an Ingress; or use NAME.NAMESPACE.svc"
    };
    Some((Verdict::Conditional, why.to_owned()))
}

/// For a valid path, which may match fewer requests than in ingress-nginx.
pub(super) fn of_path(path: &HTTPIngressPath, matched: &Match, annotations: &Annotations) -> Doubt {
    let text = matched.path();
    let restricts = annotations.restricts();
    let why = match path.path_type.as_str() {
        _ if matched.regexes() > 0 && text.is_ascii() && !text.contains(' ') => return None,
        _ if matched.regexes() > 0 => {
            "spaces and non-ASCII characters match only if they are percent-encoded"
        }
        "Exact" if is_pattern(text) => "is matched literally, because its type is Exact",
        _ if is_pattern(text) => {
            "is matched literally; a regular expression needs use-regex on this Ingress"
        }
        "Exact" if annotations.is_regex(text, false) => {
            "matches only this path, but ingress-nginx also longer ones"
        }
        "ImplementationSpecific" if !restricts && !text.ends_with('/') => {
            "matches whole segments; with use-regex, it also matches the start of one, as in ingress-nginx"
        }
        _ => return None,
    };
    Some((Verdict::Conditional, why.to_owned()))
}
