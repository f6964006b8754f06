//! `skep ingress check`: says which parts of an Ingress Skep would serve.

mod conditions;
mod services;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use kube::ResourceExt as _;
use serde::Serialize;
use skep_httproute::Match;
use skep_ingress_annotations::{Annotations, Finding, Verdict};

use self::conditions::Hosts;
use self::services::Services;
use crate::net::{Format, Printer, Text, read_objects, table};

const EXAMPLES: &str = "\
Examples:
  skep ingress check -f ingress.yaml
  kubectl get ingresses,services -A -o yaml | skep ingress check -f -

Needs no cluster, so it checks no Secrets, and only the Services in the files.
An annotation or a path is served, conditional (see its detail), ignored, or refused.
A refused annotation may restrict access, so the Ingress is not served at all.
The exit code is 1 if anything is refused.";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Show which annotations and paths of Ingresses for ingress-nginx or another controller work
    /// here.
    #[command(after_help = EXAMPLES)]
    Check(Check),
}

#[derive(clap::Args)]
struct Check {
    /// A YAML or JSON file with Ingresses and their Services, or - for standard input.
    #[arg(long = "filename", short, value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The format: table, json, yaml or jsonpath=TEMPLATE.
    #[arg(long, short, default_value = "table")]
    output: Format,
}

#[derive(Clone, Debug, Serialize)]
struct Row {
    /// `name` or `namespace/name`.
    ingress: String,
    /// An annotation's key, or a field. Empty for an Ingress without findings.
    field: String,
    verdict: Verdict,
    detail: String,
}

pub(crate) fn run(Args { verb: Verb::Check(args) }: &Args) -> Result<ExitCode> {
    let (mut all, mut services) = (Vec::new(), Vec::new());
    for file in &args.files {
        let objects = read_objects(file).with_context(|| format!("read {}", file.display()))?;
        for object in objects {
            let what = format!("read {} {} in {}", object["kind"], object["metadata"]["name"], file.display());
            match object["kind"].as_str() {
                Some("Ingress") => all.push(skep_codec::from_value(object).context(what)?),
                Some("Service") if object["apiVersion"] == "v1" => {
                    services.push(skep_codec::from_value(object).context(what)?);
                }
                _ => {}
            }
        }
    }
    let rows = check_all(&all, &services);
    ensure!(!rows.is_empty(), "no object has the kind Ingress");
    Printer::new_plain(args.output.clone()).rows(&rows, describe)?;
    Ok(if rows.iter().any(|row| row.verdict == Verdict::Refused) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn check_all(all: &[Ingress], services: &[Service]) -> Vec<Row> {
    let (owners, services) = (Hosts::of(all), Services::of(services));
    all.iter().flat_map(|ingress| check(ingress, &owners, &services)).collect()
}

fn check(ingress: &Ingress, owners: &Hosts<'_>, services: &Services<'_>) -> Vec<Row> {
    let name = ingress.namespace().map(|namespace| namespace + "/").unwrap_or_default() + &ingress.name_any();
    let row = |field, verdict, detail| Row { ingress: name.clone(), field, verdict, detail };
    let annotations = Annotations::parse(ingress.annotations());
    let Annotations { findings, policy, .. } = annotations.clone();
    let mut rows: Vec<Row> =
        findings.into_iter().map(|Finding { annotation, verdict, detail }| row(annotation, verdict, detail)).collect();
    let namespace = ingress.metadata.namespace.as_deref();
    for row in rows.iter_mut().filter(|row| row.verdict == Verdict::Served) {
        if let Some(doubt) = conditions::of_annotation(&row.field, &annotations, namespace) {
            (row.verdict, row.detail) = doubt;
        }
    }
    let spec = ingress.spec.clone().unwrap_or_default();
    let rules = spec.rules.unwrap_or_default();
    let hosts = Vec::from_iter(rules.iter().map(|rule| rule.host.clone().unwrap_or_default()));
    if let Some(Err(why)) = policy.external_auth.map(|auth| auth.check_hosts(&hosts)) {
        rows.push(row("spec.rules".to_owned(), Verdict::Refused, why));
    }
    let unusable = spec.default_backend.as_ref().and_then(|backend| services.check(backend, namespace).err());
    rows.extend(unusable.map(|why| row("spec.defaultBackend".to_owned(), Verdict::Refused, why)));
    let mut budget = skep_httproute::compile_budget();
    for (number, rule) in rules.iter().enumerate() {
        let taken = owners.judge(&hosts[number], namespace);
        rows.extend(taken.map(|(verdict, why)| row(format!("spec.rules[{number}].host"), verdict, why)));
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
    for (number, host) in hosts.iter().enumerate().filter(|_| annotations.ssl_passthrough) {
        let same = rules.iter().filter(|rule| rule.host.as_ref() == Some(host)).flat_map(|rule| &rule.http);
        let paths = same.flat_map(|http| &http.paths).map(|it| (it.path.as_deref(), &it.backend));
        let ignored = skep_ingress_annotations::passthrough_backend(host, paths, spec.default_backend.as_ref()).err();
        rows.extend(ignored.map(|why| row(format!("spec.rules[{number}]"), Verdict::Ignored, why)));
    }
    for (index, _) in spec.tls.iter().flatten().enumerate().filter(|(_, tls)| tls.secret_name.is_none()) {
        let detail = "gets the default certificate, which is self-signed unless the IngressClass names one".to_owned();
        rows.push(row(format!("spec.tls[{index}]"), Verdict::Conditional, detail));
    }
    rows.extend(rows.is_empty().then(|| row(String::new(), Verdict::Served, String::new())));
    rows
}

fn describe(rows: &[Row]) -> Text {
    let row = |row: &Row| {
        let field = if row.field.is_empty() { "-" } else { &row.field };
        vec![row.ingress.clone(), field.to_owned(), format!("{:?}", row.verdict).to_lowercase(), row.detail.clone()]
    };
    table(&["INGRESS", "FIELD", "VERDICT", "DETAIL"], rows.iter().map(row))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn annotations_and_paths_get_verdicts() {
        let annotations = json!({"nginx.ingress.kubernetes.io/auth-url": "https://$host/auth",
            "nginx.ingress.kubernetes.io/server-snippet": "deny all;", "nginx.ingress.kubernetes.io/use-regex": "true"});
        let path = json!({"path": "/(?!api)", "pathType": "Prefix", "backend": {"service": {"name": "web"}}});
        let ingress =
            json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"http": {"paths": [path]}}]}});
        let rows = check_all(&[from_value(ingress).unwrap()], &[]);
        let refused = rows.iter().filter(|row| row.verdict == Verdict::Refused).map(|row| row.field.as_str());
        let expected = ["nginx.ingress.kubernetes.io/server-snippet", "spec.rules", "spec.rules[0].http.paths[0]"];
        assert_eq!((refused.collect::<Vec<_>>(), rows.len()), (expected.to_vec(), 5));
    }

    #[test]
    fn valid_settings_that_would_break_are_not_called_served() {
        use Verdict::{Conditional, Refused, Served};
        let ingress = |namespace: &str, path: &str, annotations| {
            let path = json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": "web"}}});
            let spec = json!({"rules": [{"host": "a.test", "http": {"paths": [path]}}]});
            from_value(json!({"metadata": {"namespace": namespace, "annotations": annotations}, "spec": spec})).unwrap()
        };
        let rows = check_all(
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
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.verdict)), [Served, Conditional, Refused, Refused, Served]);
    }

    #[test]
    fn a_backend_is_checked_against_its_service_in_the_files() {
        let verdict = |namespace: &str, spec| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let ingress = json!({"metadata": {"namespace": "a"}, "spec": {"defaultBackend": backend}});
            let service = json!({"metadata": {"namespace": namespace, "name": "web"}, "spec": spec});
            check_all(&[from_value(ingress).unwrap()], &[from_value(service).unwrap()])[0].verdict
        };
        assert_eq!(verdict("a", json!({"ports": [{"port": 80}]})), Verdict::Served);
        assert_eq!(verdict("a", json!({"ports": [{"port": 81}]})), Verdict::Refused);
        assert_eq!(verdict("a", json!({"ports": [{"port": 80}], "type": "ExternalName"})), Verdict::Refused);
        assert_eq!(verdict("b", json!({"type": "ExternalName"})), Verdict::Served);
    }

    #[test]
    fn an_auth_url_in_another_namespace_mentions_its_grant() {
        let mentions = |namespace: &str| {
            let annotations = json!({"nginx.ingress.kubernetes.io/auth-url": "http://login.auth.svc/"});
            let ingress = json!({"metadata": {"namespace": namespace, "annotations": annotations}});
            check_all(&[from_value(ingress).unwrap()], &[])
                .iter()
                .any(|row| row.detail.contains("needs a ReferenceGrant there"))
        };
        assert_eq!(["shop", "auth"].map(mentions), [true, false]);
    }
}
