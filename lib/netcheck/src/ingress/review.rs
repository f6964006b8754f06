//! Which annotations and paths of an Ingress Skep serves.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use serde::Serialize;
use skep_httproute::Match;
use skep_ingress_annotations::{Annotations, Finding, Verdict};

use super::conditions::{self, Hosts};
use super::services::Services;

/// The verdict on one part of an Ingress.
#[derive(Clone, Debug, Serialize)]
pub struct IngressField {
    /// `name` or `namespace/name`.
    pub ingress: String,
    /// An annotation's key, or a field. Empty for an Ingress without findings.
    pub field: String,
    /// Whether it is served.
    pub verdict: Verdict,
    /// Why it is not served, or on what condition.
    pub detail: String,
}

/// Reviews Ingresses as if Skep served them all. A Service that is not given passes.
pub fn review_ingresses(all: &[Ingress], services: &[Service]) -> Vec<IngressField> {
    let owners = Hosts::of(all.iter());
    let services = Services::of(services);
    all.iter()
        .flat_map(|ingress| check(ingress, &owners, &services))
        .collect()
}

pub(super) fn check(
    ingress: &Ingress,
    owners: &Hosts<'_>,
    services: &Services<'_>,
) -> Vec<IngressField> {
    let name = ingress
        .metadata
        .namespace
        .clone()
        .map(|namespace| namespace + "/")
        .unwrap_or_default()
        + super::key(ingress).1;
    let row = |field, verdict, detail| IngressField {
        ingress: name.clone(),
        field,
        verdict,
        detail,
    };
    let annotations = Annotations::parse(super::annotations(&ingress.metadata));
    let Annotations {
        findings, policy, ..
    } = annotations.clone();
    let mut rows: Vec<IngressField> = findings
        .into_iter()
        .map(
            |Finding {
                 annotation,
                 verdict,
                 detail,
             }| row(annotation, verdict, detail),
        )
        .collect();
    let namespace = ingress.metadata.namespace.as_deref();
    for row in rows.iter_mut().filter(|row| row.verdict == Verdict::Served) {
        if let Some(doubt) = conditions::of_annotation(&row.field, &annotations, namespace) {
            (row.verdict, row.detail) = doubt;
        }
    }
    let spec = ingress.spec.clone().unwrap_or_default();
    let rules = spec.rules.unwrap_or_default();
    let hosts = Vec::from_iter(
        rules
            .iter()
            .map(|rule| rule.host.clone().unwrap_or_default()),
    );
    if let Some(Err(why)) = policy.external_auth.map(|auth| auth.check_hosts(&hosts)) {
        rows.push(row("spec.rules".to_owned(), Verdict::Refused, why));
    }
    let unusable = spec
        .default_backend
        .as_ref()
        .and_then(|backend| services.check(backend, namespace).err());
    rows.extend(unusable.map(|why| row("spec.defaultBackend".to_owned(), Verdict::Refused, why)));
    let mut budget = skep_httproute::compile_budget();
    for (number, rule) in rules.iter().enumerate() {
        let taken = owners.check(&hosts[number], namespace);
        rows.extend(
            taken.map(|(verdict, why)| row(format!("spec.rules[{number}].host"), verdict, why)),
        );
        for (index, path) in rule.http.iter().flat_map(|http| &http.paths).enumerate() {
            let text = path.path.as_deref().unwrap_or_default();
            let matched = Match::of_ingress(text, &path.path_type, &annotations, &mut budget);
            let doubt = match services.check(&path.backend, namespace).and(matched) {
                Err(why) => Some((Verdict::Refused, why)),
                Ok(matched) => conditions::of_path(path, &matched, &annotations),
            };
            let field = || format!("spec.rules[{number}].http.paths[{index}]");
            rows.extend(doubt.map(|(verdict, why)| row(field(), verdict, why)));
        }
    }
    for (number, host) in hosts
        .iter()
        .enumerate()
        .filter(|_| annotations.ssl_passthrough)
    {
        let same = rules
            .iter()
            .filter(|rule| rule.host.as_ref() == Some(host))
            .flat_map(|rule| &rule.http);
        let paths = same
            .flat_map(|http| &http.paths)
            .map(|it| (it.path.as_deref(), &it.backend));
        let ignored = skep_ingress_annotations::passthrough_backend(
            host,
            paths,
            spec.default_backend.as_ref(),
        )
        .err();
        rows.extend(ignored.map(|why| row(format!("spec.rules[{number}]"), Verdict::Ignored, why)));
    }
    for (index, _) in spec
        .tls
        .iter()
        .flatten()
        .enumerate()
        .filter(|(_, tls)| tls.secret_name.is_none())
    {
        let detail =
            "gets the default certificate, which is self-signed unless the IngressClass names one"
                .to_owned();
        rows.push(row(
            format!("spec.tls[{index}]"),
            Verdict::Conditional,
            detail,
        ));
    }
    rows.extend(
        rows.is_empty()
            .then(|| row(String::new(), Verdict::Served, String::new())),
    );
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn annotations_and_paths_get_verdicts() {
        let annotations = json!({
            "nginx.ingress.kubernetes.io/auth-url": "https://$host/auth",
            "nginx.ingress.kubernetes.io/server-snippet": "deny all;",
            "nginx.ingress.kubernetes.io/use-regex": "true",
        });
        let path = json!({
            "path": "/(?!api)",
            "pathType": "Prefix",
            "backend": {"service": {"name": "web"}},
        });
        let ingress = json!({
            "metadata": {"annotations": annotations},
            "spec": {"rules": [{"http": {"paths": [path]}}]},
        });
        let rows = review_ingresses(&[from_value(ingress).unwrap()], &[]);
        let refused = rows
            .iter()
            .filter(|row| row.verdict == Verdict::Refused)
            .map(|row| row.field.as_str());
        let expected = [
            "nginx.ingress.kubernetes.io/server-snippet",
            "spec.rules",
            "spec.rules[0].http.paths[0]",
        ];
        assert_eq!(
            (refused.collect::<Vec<_>>(), rows.len()),
            (expected.to_vec(), 5)
        );
    }

    #[test]
    fn valid_settings_that_would_break_are_not_called_served() {
        use Verdict::{Conditional, Refused, Served};
        let ingress = |namespace: &str, path: &str, annotations| {
            let path = json!({
                "path": path,
                "pathType": "Prefix",
                "backend": {"service": {"name": "web"}},
            });
            let spec = json!({"rules": [{"host": "a.test", "http": {"paths": [path]}}]});
            from_value(json!({
                "metadata": {"namespace": namespace, "annotations": annotations},
                "spec": spec,
            }))
            .unwrap()
        };
        let rows = review_ingresses(
            &[
                ingress("a", "/", json!({"ingress.skep.io/share-hosts-with": "b"})),
                ingress("b", "/b/.*", json!({})),
                ingress("c", "/c", json!({})),
                ingress(
                    "a",
                    "/d",
                    json!({"nginx.ingress.kubernetes.io/auth-secret": "b/users",
                "nginx.ingress.kubernetes.io/auth-type": "basic"}),
                ),
            ],
            &[],
        );
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| row.verdict)),
            [Served, Conditional, Refused, Refused, Served]
        );
    }

    #[test]
    fn a_backend_is_checked_against_its_service_in_the_files() {
        let verdict = |namespace: &str, spec| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let ingress =
                json!({"metadata": {"namespace": "a"}, "spec": {"defaultBackend": backend}});
            let service =
                json!({"metadata": {"namespace": namespace, "name": "web"}, "spec": spec});
            review_ingresses(
                &[from_value(ingress).unwrap()],
                &[from_value(service).unwrap()],
            )[0]
            .verdict
        };
        assert_eq!(
            verdict("a", json!({"ports": [{"port": 80}]})),
            Verdict::Served
        );
        assert_eq!(
            verdict("a", json!({"ports": [{"port": 81}]})),
            Verdict::Refused
        );
        assert_eq!(
            verdict(
                "a",
                json!({"ports": [{"port": 80}], "type": "ExternalName"})
            ),
            Verdict::Refused
        );
        assert_eq!(
            verdict("b", json!({"type": "ExternalName"})),
            Verdict::Served
        );
    }

    #[test]
    fn an_auth_url_in_another_namespace_mentions_its_grant() {
        let mentions = |namespace: &str| {
            let annotations =
                json!({"nginx.ingress.kubernetes.io/auth-url": "http://login.auth.svc/"});
            let ingress = json!({"metadata": {"namespace": namespace, "annotations": annotations}});
            review_ingresses(&[from_value(ingress).unwrap()], &[])
                .iter()
                .any(|row| row.detail.contains("needs a ReferenceGrant there"))
        };
        assert_eq!(["shop", "auth"].map(mentions), [true, false]);
    }
}
