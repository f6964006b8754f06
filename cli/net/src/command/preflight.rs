//! `skep net preflight`: the report of the chart's mode `observe`.

mod findings;

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_informer::Lenient;
use skep_inspect::Preflight;
use skep_netmodel::ServiceTranslation;
use skep_netmodel::{Bypass, PROXY_CONDITION};

use self::findings::{Finding, Findings, Severity};
use super::check::{LIST_PAGES_MAX, PAGE_LEN};
use crate::output::cell::{count, or_dash};
use crate::output::text::{Text, printable, table};
use crate::query::context::Context;
use crate::transport::api::answered;

pub(crate) const HELP: &str = "Examples:
  skep net preflight
  skep net preflight --node worker-2 -o json
  skep net preflight --bypass all

Needs the chart skep-network in mode observe, service-proxy or chained, and reads all namespaces.
Exit codes: 0 at most warnings, 1 a takeover would break something, 3 a node did not answer.";

/// Objects of a finding in the table.
const OBJECTS_SHOWN: usize = 5;

#[derive(clap::Args)]
pub(crate) struct PreflightArgs {
    /// Also say what this bypass of the mode chained would skip: established or all [default: each
    /// node's own].
    #[arg(long, value_name = "PACKETS")]
    bypass: Option<Bypass>,
}

#[derive(Serialize)]
struct Report {
    nodes: Vec<NodeRow>,
    findings: Vec<Finding>,
}

#[derive(Default, Serialize)]
struct NodeRow {
    name: String,
    /// The reason of the Node's condition.
    state: String,
    /// `None` if the node does not say.
    fit: Option<bool>,
    #[serde(flatten)]
    answer: Option<Preflight>,
}

pub(crate) async fn run(cx: &Context, args: &PreflightArgs) -> Result<ExitCode> {
    ensure!(
        cx.out.filter().is_empty() && cx.selector().is_none(),
        "preflight takes no filters: use --node"
    );
    let client = cx.client()?;
    let mut findings = Findings::default();
    let nodes = observe_nodes(cx, &client, args.bypass, &mut findings).await?;
    let mut sandboxes = HashSet::new();
    visit(&client, |it: RuntimeClass| {
        sandboxes.extend(ServiceTranslation::of_handler(&it.handler).map(|_| it.name_any()));
    })
    .await?;
    visit(&client, |service: Service| findings.check_service(&service)).await?;
    visit(&client, |pod: Pod| {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        if node.is_none_or(|node| nodes.contains_key(node)) {
            findings.check_pod(&pod, &sandboxes);
        }
    })
    .await?;
    let report = Report {
        nodes: nodes.into_values().collect(),
        findings: findings.into_sorted(),
    };

    let _success = cx.out.print(&report, || text(&report, cx.out.is_wide()))?;
    Ok(ExitCode::from(u8::from(
        report
            .findings
            .iter()
            .any(|it| it.severity == Severity::Error),
    )))
}

/// A daemon that cannot start does not answer, but says why in its Node's condition.
async fn observe_nodes(
    cx: &Context,
    client: &Client,
    bypass: Option<Bypass>,
    findings: &mut Findings,
) -> Result<BTreeMap<String, NodeRow>> {
    let mut conditions = BTreeMap::new();
    visit(client, |node: Node| {
        let mut all = node
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        conditions.extend(
            all.find(|it| it.type_ == PROXY_CONDITION)
                .map(|it| (node.name_any(), it.clone())),
        );
    })
    .await?;
    ensure!(
        !conditions.is_empty(),
        "no node reports: install the chart skep-network in mode observe (docs/getting-started/existing-clusters.md)"
    );
    let mut rows = BTreeMap::new();

    for (name, answer) in cx
        .each(async |source| Ok(source.get::<Preflight>("preflight", &[]).await))
        .await?
    {
        ensure!(
            !name.is_empty(),
            "preflight asks nodes through the API server: pass --cluster or --node"
        );
        let condition = conditions.remove(&name).unwrap_or_default();
        let object = format!("node/{name}");
        let mut row = NodeRow {
            name: name.clone(),
            state: condition.reason.unwrap_or_default(),
            ..NodeRow::default()
        };
        match answer {
            Ok(mut answer) => {
                row.fit = Some(answer.errors.is_empty());
                if let Some(bypass) = bypass {
                    answer.warn_of_bypass(bypass);
                }
                for (severity, all) in [
                    (Severity::Error, &mut answer.errors),
                    (Severity::Warning, &mut answer.warnings),
                ] {
                    all.drain(..).for_each(|(reason, message)| {
                        findings.add(severity, &reason, &message, &object);
                    });
                }
                row.answer = Some(answer);
            }
            Err(error) if row.state != "Unfit" => cx.report_missing(&name, &error),
            Err(_) => {}
        }
        if row.state == "Unfit" && row.fit != Some(false) {
            row.fit = Some(false);
            findings.add(
                Severity::Error,
                "Unfit",
                &condition.message.unwrap_or_default(),
                &object,
            );
        }
        rows.insert(name, row);
    }
    Ok(rows)
}

/// Lists a kind, a page at a time.
async fn visit<K>(client: &Client, mut each: impl FnMut(K)) -> Result<()>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let api = Api::<Lenient<K>>::all(client.clone());
    let mut params = ListParams::default().limit(PAGE_LEN);
    for _ in 0..LIST_PAGES_MAX {
        let page = answered(api.list(&params))
            .await
            .with_context(|| format!("list {}", K::plural(&())))?;
        page.items.into_iter().map(|it| it.0).for_each(&mut each);
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
    bail!("list {}: more than {LIST_PAGES_MAX} pages", K::plural(&()))
}

fn text(report: &Report, is_wide: bool) -> Text {
    let row = |node: &NodeRow| {
        let answer = node.answer.as_ref();
        let timing = answer.map(|it| &it.programming);
        let proxy = answer.and_then(|it| it.kube_proxy.as_ref());
        let ms = |ms: Option<f64>| count(ms.map(|ms| format!("{ms:.2}")));
        let timed = timing.filter(|it| it.count > 0);
        vec![
            node.name.clone(),
            node.fit
                .map_or("unknown", |fit| if fit { "yes" } else { "no" })
                .to_owned(),
            or_dash(&node.state),
            count(answer.map(|it| &it.kernel)),
            count(timing.map(|it| it.count)),
            ms(timed.map(|it| it.p50_ms)),
            ms(timed.map(|it| it.p99_ms)),
            count(proxy.map(|it| &it.mode)),
            ms(proxy.and_then(|it| it.sync_mean_ms)),
            count(proxy.map(|it| &it.min_sync_period)),
        ]
    };

    let columns = [
        "NODE",
        "FIT",
        "STATE",
        "KERNEL",
        "CHANGES",
        "P50-MS",
        "P99-MS",
        "KUBE-PROXY",
        "SYNC-MS",
        "MIN-SYNC",
    ];
    let mut parts = vec![
        table(&columns, report.nodes.iter().map(row))
            .render(true)
            .trim_end()
            .to_owned(),
    ];

    for Finding {
        severity,
        reason,
        message,
        objects,
        count,
    } in &report.findings
    {
        let shown = objects
            .get(..OBJECTS_SHOWN)
            .filter(|_| !is_wide)
            .unwrap_or(objects);
        let more = if *count > shown.len() {
            format!(" and {} more", count - shown.len())
        } else {
            String::new()
        };
        let head = format!(
            "{}: {reason}: {}{more}",
            format!("{severity:?}").to_lowercase(),
            shown.join(", ")
        );
        parts.push(format!("{}\n  {}", printable(&head), printable(message)));
    }

    parts.push(
        "See docs/getting-started/migrate.md for the differences from kube-proxy in every cluster."
            .to_owned(),
    );
    Text::Plain(parts.join("\n\n"))
}
