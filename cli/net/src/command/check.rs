//! `skep net check`, and why a Service has no backend. Both ask only the API server.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use kube::api::{Api, ListParams};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use skep_inspect::v1;
use skep_netcheck::{Cluster, Finding, Kind, Platform, Severity};
use tokio::sync::Mutex;

use crate::name::is_name;
use crate::output::text::{Text, printable, table};
use crate::query::context::{Context, EXIT_PARTIAL};
use crate::query::object;
use crate::transport::api::answered;

/// The characters to encode in a namespace's name.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
pub(crate) const PAGE_LEN: u32 = 1_000;
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pages of 1,000 objects that `skep net check` reads of one kind. With more, it warns that the
/// kind was not listed.
#[doc(alias = "limit")]
pub(crate) const LIST_PAGES_MAX: usize = 2_000;
/// The Services without backends that one `skep net service get` diagnoses. Others get no cause.
#[doc(alias = "limit")]
const DIAGNOSED_SERVICES_MAX: usize = 4;
/// `service get` and `explain` must also answer while the API server is down.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);

/// The findings that do not explain why a Service has no backend.
const UNRELATED_TO_BACKENDS: [&str; 8] = [
    "EmptyConnectionsNotAnswered",
    "IgnoredSourcesHidden",
    "LinkedBackends",
    "MeshCannotWake",
    "NoLoadBalancerAddress",
    "ReadinessUnknown",
    "ServiceCannotWake",
    "ServiceIsBackup",
];

/// Arguments of `skep net check`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  skep net check -A
  skep net check -n shop -l app=web -o json
  skep net check svc/web

Asks only the API server. Exit codes: 0 nothing is wrong, 1 errors or warnings, 3 nothing was
found, but some kinds could not be listed.")]
pub(crate) struct CheckArgs {
    /// Check only this Service, with notes: svc/NAME or NAMESPACE/NAME.
    #[arg(value_name = "SERVICE")]
    target: Option<String>,
    /// Also show states that are usually intended or temporary, such as a workload scaled to zero.
    #[arg(long)]
    notes: bool,
}

/// Lists objects into a [`Cluster`].
struct Lister<'a> {
    client: &'a Client,
    namespace: Option<&'a str>,
    selector: Option<&'a str>,
    cluster: Mutex<Cluster>,
}

/// The kinds that could not be listed.
type Failures = Vec<(Kind, anyhow::Error)>;

pub(crate) async fn run(cx: &Context, args: &CheckArgs) -> Result<ExitCode> {
    ensure!(
        cx.out.filter().is_empty(),
        "check takes no filters: use -n, -l or svc/NAME"
    );
    let client = cx.client()?;
    let target = args
        .target
        .as_deref()
        .map(|text| service_name(cx, text))
        .transpose()?;
    let namespace = target
        .as_ref()
        .map(|(namespace, _)| namespace.as_str())
        .or(cx.namespace());
    if let Some(name) = namespace.filter(|name| is_name(name)) {
        // A user who may not get the Namespace is not told.
        let found = answered(Api::<Namespace>::all(client.clone()).get_opt(name)).await;
        ensure!(
            !matches!(found, Ok(None)),
            "no namespace {name}: see kubectl get namespaces"
        );
    }

    let lister = Lister::new(&client, namespace, None);
    let mut failures = lister
        .list(&[&Kind::CHECKED[..], &Kind::BACKENDS[..]].concat())
        .await;
    if let Some((_, error)) = failures.iter().find(|(kind, _)| *kind == Kind::Service) {
        let hint = if is_forbidden(error) {
            "; name a namespace that you may read with -n"
        } else {
            ""
        };
        bail!("list services: {}{hint}", crate::describe(error));
    }

    let referenced = lister.cluster.lock().await.referenced();
    failures.extend(lister.list(&referenced).await);
    let mut cluster = lister.cluster.into_inner();
    cluster.platform = platform(&client).await?;
    let mut findings = cluster.check(jiff::Timestamp::now());
    findings.retain(|finding| finding.is_prominent() || args.notes || target.is_some());

    // Objects without the labels are still needed, as backends and in conflicts.
    let labeled = Lister::new(&client, namespace, cx.selector());
    if cx.selector().is_some() {
        let kinds = Vec::from_iter(
            Kind::CHECKED
                .into_iter()
                .filter(|kind| failures.iter().all(|it| it.0 != *kind)),
        );
        labeled
            .list(&kinds)
            .await
            .pop()
            .map_or(Ok(()), |(_, error)| Err(error))
            .context("apply the selector")?;
    }

    let labeled = labeled.cluster.into_inner();
    let mut names = if cx.selector().is_some() {
        labeled.names()
    } else {
        cluster.names()
    };

    names.retain(|(kind, ..)| namespace.is_none() || kind.is_namespaced());
    if let Some((namespace, name)) = &target {
        names.retain(|it| it.0 == Kind::Service && it.2 == name);
        ensure!(
            !names.is_empty(),
            "no Service {namespace}/{name}: see kubectl get services -n {namespace}"
        );
    }

    let is_chosen = |it: &&Finding| {
        it.reason == "NotChecked"
            || names.contains(&(it.kind, it.namespace.as_str(), it.name.as_str()))
    };
    let findings = cx.out.sorted(findings.iter().filter(is_chosen))?;

    let is_partial = warn(&failures, namespace.is_some());
    let scope = namespace.map_or_else(
        || "all namespaces".to_owned(),
        |name| format!("namespace {name}"),
    );
    let _success = cx.out.print(&findings, || {
        if cx.out.is_wide() {
            columns(&findings)
        } else {
            report(&findings, names.len(), &scope)
        }
    })?;
    let has_problems = findings
        .iter()
        .any(|finding| finding.severity != Severity::Note);
    Ok(if has_problems {
        ExitCode::FAILURE
    } else {
        ExitCode::from(if is_partial { EXIT_PARTIAL } else { 0 })
    })
}

/// Printable lines about a Service's backends, the worst first. Empty if nothing is wrong.
pub(crate) async fn why_no_backend(client: &Client, namespace: &str, service: &str) -> Vec<String> {
    let lister = Lister::new(client, Some(namespace), None);
    let kinds = [&[Kind::Service][..], &Kind::BACKENDS[..]].concat();
    let Ok(failures) = tokio::time::timeout(DIAGNOSIS_TIMEOUT, lister.list(&kinds)).await else {
        return vec![printable(&format!(
            "the API server did not answer in time: see skep net check {namespace}/{service}"
        ))];
    };

    let findings = lister.cluster.into_inner().check(jiff::Timestamp::now());
    let own = findings
        .iter()
        .filter(|it| it.name == service && !UNRELATED_TO_BACKENDS.contains(&it.reason));
    let lines = own
        .map(|it| format!("{}: {}", it.cause, it.remedy))
        .chain(failures.first().map(failure));
    lines.map(|line| printable(&line)).collect()
}

/// Says on standard error why Services have no backend, if there is a kubeconfig.
pub(crate) async fn diagnose(cx: &Context, services: &[v1::Service]) {
    let empty = services.iter().filter(|service| service.active == 0);
    let names: BTreeSet<_> = empty
        .filter_map(|service| service.name.split([':', ' ']).next()?.split_once('/'))
        .collect();
    for (namespace, name) in names.into_iter().take(DIAGNOSED_SERVICES_MAX) {
        let Ok(client) = cx.client() else { return };
        for line in why_no_backend(&client, namespace, name).await {
            eprintln!(
                "{}",
                printable(&format!("{namespace}/{name} has no backend: {line}"))
            );
        }
    }
}

impl<'a> Lister<'a> {
    fn new(client: &'a Client, namespace: Option<&'a str>, selector: Option<&'a str>) -> Self {
        Self {
            client,
            namespace,
            selector,
            cluster: Mutex::new(Cluster::new(namespace)),
        }
    }

    async fn list(&self, kinds: &[Kind]) -> Failures {
        let results =
            futures::future::join_all(kinds.iter().map(|kind| self.list_one(*kind))).await;
        kinds
            .iter()
            .zip(results)
            .filter_map(|(kind, result)| Some((*kind, result.err()?)))
            .collect()
    }

    async fn list_one(&self, kind: Kind) -> Result<()> {
        let (group, plural) = kind.resource();
        let resource =
            kube::core::Request::new(match self.namespace.filter(|_| kind.is_namespaced()) {
                Some(name) => format!(
                    "{group}/namespaces/{}/{plural}",
                    utf8_percent_encode(name, SEGMENT)
                ),
                None => format!("{group}/{plural}"),
            });
        let mut params = ListParams::default().limit(PAGE_LEN);
        params.label_selector = self.selector.map(str::to_owned);

        for _ in 0..LIST_PAGES_MAX {
            let request = if kind.is_metadata_only() {
                resource.list_metadata(&params)
            } else {
                resource.list(&params)
            }?;
            let page = match tokio::time::timeout(PAGE_TIMEOUT, self.client.request_text(request))
                .await
                .context("timed out")?
            {
                // The CRD is not installed.
                Err(kube::Error::Api(status)) if status.code == 404 && kind.is_custom() => {
                    return Ok(());
                }
                page => page?,
            };
            params.continue_token = self.cluster.lock().await.add(kind, &page)?;
            if params.continue_token.is_none() {
                return Ok(());
            }
        }
        bail!("more than {LIST_PAGES_MAX} pages: check one namespace with -n")
    }
}

/// Any authenticated user may read the version and the list of resources.
async fn platform(client: &Client) -> Result<Platform> {
    let version = answered(client.apiserver_version()).await;
    if version
        .context("get the API server's version")?
        .git_version
        .contains("+skep")
    {
        return Ok(Platform::Skep);
    }
    let own = answered(client.list_api_group_resources("skep.io/v1alpha1")).await;
    let mut kinds = own.into_iter().flat_map(|list| list.resources);
    Ok(if kinds.any(|it| it.kind == "LoadBalancerIPPool") {
        Platform::Network
    } else {
        Platform::Other
    })
}

fn service_name(cx: &Context, text: &str) -> Result<(String, String)> {
    if let Some(object) = cx.object(text) {
        ensure!(
            object.kind == object::Kind::Service,
            "{text} is not a Service: use svc/NAME, -n or -l"
        );
        return Ok((object.namespace, object.name));
    }
    Ok(match text.split_once('/') {
        Some((namespace, name)) => (namespace.to_owned(), name.to_owned()),
        None => (cx.default_namespace(), text.to_owned()),
    })
}

/// Returns whether more is missing than what the role `view` in a namespace cannot read.
fn warn(failures: &Failures, is_one_namespace: bool) -> bool {
    let (expected, others): (Vec<_>, Vec<_>) = failures.iter().partition(|(kind, error)| {
        let is_hidden = !kind.is_namespaced() || kind.is_custom() || *kind == Kind::Secret;
        is_one_namespace && is_forbidden(error) && is_hidden
    });
    if !expected.is_empty() {
        let kinds = Vec::from_iter(expected.iter().map(|(kind, _)| kind.resource().1));
        eprintln!(
            "skep: warning: checked without {}, which you may not list",
            kinds.join(", ")
        );
    }
    others
        .iter()
        .for_each(|it| eprintln!("skep: warning: {}", printable(&failure(it))));
    !others.is_empty()
}

fn failure((kind, error): &(Kind, anyhow::Error)) -> String {
    format!(
        "failed to list {}: {}",
        kind.resource().1,
        crate::describe(error)
    )
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 403)
}

fn cells(it: &Finding) -> [String; 6] {
    let name = format!("{}/{}", it.namespace, it.name);
    let severity = format!("{:?}", it.severity).to_lowercase();
    let kind = format!("{:?}", it.kind);
    [
        severity.as_str(),
        &kind,
        name.trim_start_matches('/'),
        it.reason,
        &it.cause,
        &it.remedy,
    ]
    .map(printable)
}

fn columns(findings: &[&Finding]) -> Text {
    table(
        &["SEVERITY", "KIND", "NAME", "REASON", "CAUSE", "REMEDY"],
        findings.iter().map(|it| cells(it).into()),
    )
}

fn report(findings: &[&Finding], checked: usize, scope: &str) -> Text {
    let paragraphs =
        findings
            .iter()
            .map(|it| cells(it))
            .map(|[severity, kind, name, reason, cause, remedy]| {
                format!(
                    "{severity}: {kind} {name}: {reason}\n  cause:  {cause}\n  remedy: {remedy}\n\n"
                )
            });
    let plural =
        |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let result = match [Severity::Error, Severity::Warning]
        .map(|of| findings.iter().filter(|it| it.severity == of).count())
    {
        [0, 0] => "no problems".to_owned(),
        [errors, warnings] => format!(
            "{}, {}",
            plural(errors, "error"),
            plural(warnings, "warning")
        ),
    };

    Text::Plain(format!(
        "{}Checked {} in {scope}: {result}.",
        String::from_iter(paragraphs),
        plural(checked, "object")
    ))
}
