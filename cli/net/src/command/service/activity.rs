//! Finds out what keeps a Service awake. The nodes of its pods know their use, and the API server
//! knows the names and the controller's decisions. Whatever does not answer in time leaves a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, Pod, Service};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use serde::Serialize;
use skep_clock::InstantExt as _;
use skep_inspect::v1;
use skep_netmodel::sleep::{Phase, Settings, State};
use tokio::time::{Instant, timeout, timeout_at};

use crate::describe;
use crate::name::is_name;
use crate::output::text::Text;
use crate::query::context::{Context, Rows, ask};
use crate::query::object::has_finished;
use crate::table::activity::{PodUse, Refusal, Report};
use crate::table::service::service_details;
use crate::transport::api::list;
use crate::transport::source::Source;
use crate::transport::timeout::timeout_or;

/// The Services whose use one `skep net service get` reports. Others get only their phase.
#[doc(alias = "limit")]
const REPORTED_SERVICES_MAX: usize = 8;
/// The clients of a Service that `skep net service get` looks up in other namespaces. Others are
/// shown by address.
#[doc(alias = "limit")]
const NAMED_CLIENTS_MAX: usize = 16;
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Ordinary Services wait this long for an API server that is down, since nodes know of no pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// After a longer silence, a client's address may be that of a new pod.
const FRESH_S: u64 = 5;
/// The reasons of the Events by which the controller says that it keeps a workload's pods.
const REFUSALS: [&str; 9] = [
    "FailedGetScale",
    "FailedRescale",
    "LimitExceeded",
    "NodeNotServed",
    "NodeSilent",
    "NotMeasured",
    "ScaleTargetMismatch",
    "ServiceIsBackup",
    "WorkloadNotReady",
];

/// A row of a Service with its report.
#[derive(Serialize)]
struct Extended<'a, T> {
    #[serde(flatten)]
    row: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    activity: Option<&'a Report>,
}

/// The reports of those Services that scale to zero and are awake or paused.
pub(super) async fn observe(cx: &Context, rows: &[v1::Service]) -> Vec<Report> {
    if cx.is_archive() {
        return Vec::new();
    }
    let phases = rows.iter().map(|row| (name_of(row), row.sleep.as_str()));
    let mut phases = Vec::from_iter(BTreeMap::from_iter(phases));
    phases.sort_by_key(|(_, phase)| !is_awake(phase));
    phases.truncate(REPORTED_SERVICES_MAX);

    let reports = phases.iter().map(|(name, phase)| report(cx, name, phase));
    join_all(reports).await.into_iter().flatten().collect()
}

/// Prints the rows, and the reports below them or as their field `activity`.
pub(super) fn show(
    cx: &Context,
    found: &Rows<v1::Service>,
    reports: &[Report],
) -> Result<ExitCode> {
    let is_wide = cx.out.is_wide();
    let text = || {
        let details = match &found.merged {
            Some(merged) => merged.text(&found.rows, service_details, is_wide),
            None => service_details(&found.rows),
        };
        let reports = Vec::from_iter(reports.iter().map(Report::to_string)).join("\n");
        Text::Plain(format!(
            "{}\n\n{reports}",
            details.render(is_wide).trim_end()
        ))
    };
    match &found.merged {
        Some(merged) => cx
            .out
            .print(&extend(&merged.rows, &found.rows, reports), text),
        None => cx
            .out
            .print(&extend(&found.rows, &found.rows, reports), text),
    }
}

fn extend<'a, T>(
    rows: &'a [T],
    decoded: &[v1::Service],
    reports: &'a [Report],
) -> Vec<Extended<'a, T>> {
    let pairs = rows.iter().zip(decoded);
    let extended = pairs.map(|(row, decoded)| Extended {
        row,
        activity: reports.iter().find(|it| it.service == name_of(decoded)),
    });
    extended.collect()
}

/// `phase` is the one in the node's table.
async fn report(cx: &Context, name: &str, phase: &str) -> Option<Report> {
    let (namespace, short) = name.split_once('/')?;
    // A node has chosen the names, and the requests have the user's credentials.
    if !is_name(namespace) || !is_name(short) {
        return None;
    }
    let mut report = Report {
        service: name.to_owned(),
        phase: phase.to_owned(),
        ..Report::default()
    };

    let patience = if is_awake(phase) {
        STEP_TIMEOUT
    } else {
        PAUSE_TIMEOUT
    };
    let read = async {
        let client = cx.client()?;
        let api = Api::<Service>::namespaced(client.clone(), namespace);
        Ok((client, api.get(short).await?))
    };
    match within(patience, read).await {
        Ok((client, service)) => observe_cluster(cx, &client, &service, &mut report).await?,
        Err(error) if is_awake(phase) => observe_chosen(cx, &error, &mut report).await,
        Err(_) => return None,
    }

    let order = |it: &PodUse| (!it.is_busy(), it.pod.clone(), it.row.address.clone());
    report.pods.sort_by_cached_key(order);
    report.gaps.sort();
    Some(report)
}

/// `None` if there is nothing to report.
async fn observe_cluster(
    cx: &Context,
    client: &Client,
    service: &Service,
    report: &mut Report,
) -> Option<()> {
    let settings = Settings::of(service)?;
    let state = State::of(service)?;
    state.phase.name().clone_into(&mut report.phase);
    report.phase_age_s = Some(age_s(state.since));
    report.sleeps_after_s = Some(settings.idle_s.into());
    if settings.is_paused {
        report.paused_by = Some(service.name_any());
        return Some(());
    }
    if !is_awake(&report.phase) {
        return None;
    }

    let namespace = service.metadata.namespace.as_deref();
    let (services, pods, nodes, refusal) = tokio::join!(
        within(STEP_TIMEOUT, list::<Service>(client, namespace, "")),
        within(STEP_TIMEOUT, list::<Pod>(client, namespace, "")),
        within(STEP_TIMEOUT, cx.all_nodes()),
        within(STEP_TIMEOUT, last_refusal(client, service, &state)),
    );
    let pauses = |other: &&Service| {
        Settings::of(other).is_some_and(|it| it.is_paused && it.target == settings.target)
    };
    report.paused_by = services
        .iter()
        .flatten()
        .find(pauses)
        .map(Service::name_any);

    match (pods, nodes) {
        (Ok(mut pods), Ok(nodes)) => {
            pods.retain(|pod| !has_finished(pod));
            observe_pods(service, &pods, nodes, report).await;
            name_clients(client, pods, &mut report.pods).await;
        }
        (Err(error), _) | (_, Err(error)) => observe_chosen(cx, &error, report).await,
    }

    // A refusal from before the last use says nothing about the present.
    let is_current = |refusal: &Refusal| {
        let is_later = |it: &PodUse| it.row.state == "idle" && it.row.idle_s < refusal.age_s;
        !report.pods.iter().any(|it| it.is_busy() || is_later(it))
    };
    report.refusal = refusal.ok().flatten().filter(is_current);
    Some(())
}

/// Asks the nodes of the Service's pods. `pods` are those of its namespace.
async fn observe_pods(
    service: &Service,
    pods: &[Pod],
    mut nodes: Vec<(String, Source)>,
    report: &mut Report,
) {
    let selector = service.spec.as_ref().and_then(|it| it.selector.as_ref());
    let is_backend = |pod: &&Pod| {
        let mut labels = selector.into_iter().flatten();
        labels.all(|(key, value)| pod.labels().get(key) == Some(value))
            && pod.metadata.deletion_timestamp.is_none()
            && addresses(pod).next().is_some()
    };
    let backends = Vec::from_iter(pods.iter().filter(is_backend));
    let wanted: BTreeSet<&str> = backends.iter().filter_map(|pod| node_of(pod)).collect();
    nodes.retain(|(name, _)| wanted.contains(name.as_str()));
    let failed = ask_nodes(&nodes, report).await;

    for pod in backends {
        let node = node_of(pod).unwrap_or_default();
        let is_own = |it: &&mut PodUse| {
            it.node == node && addresses(pod).any(|address| address == it.row.address)
        };
        let mut is_reported = false;
        for own in report.pods.iter_mut().filter(is_own) {
            own.pod = full_name(pod);
            is_reported = true;
        }
        if !is_reported && !failed.contains(node) {
            let gap = format!("{} on {node}: not reported by its node", full_name(pod));
            report.gaps.push(gap);
        }
    }
}

/// Asks the nodes that gave the Service's rows, because `error` hides those of its pods.
async fn observe_chosen(cx: &Context, error: &anyhow::Error, report: &mut Report) {
    if !cx.is_cluster() {
        let gap = format!("other nodes were not asked: {}", describe(error));
        report.gaps.push(gap);
    }
    let nodes = match within(STEP_TIMEOUT, cx.sources()).await {
        Ok(nodes) => nodes,
        Err(error) => return report.gaps.push(describe(&error)),
    };
    ask_nodes(&nodes, report).await;

    // A node knows the names of its own pods.
    let [(_, source)] = nodes.as_slice() else {
        return;
    };
    let endpoints = within(
        STEP_TIMEOUT,
        source.get::<Vec<v1::Endpoint>>("endpoint", &[]),
    )
    .await;
    let name = |address: &str| {
        let found = endpoints.iter().flatten().find(|it| it.address == address);
        found.map(|it| it.pod.clone()).unwrap_or_default()
    };
    for own in &mut report.pods {
        own.pod = name(&own.row.address);
        if own.row.idle_s <= FRESH_S {
            own.client_pod = name(&own.row.client);
        }
    }
}

/// Adds the nodes' rows to the report, and returns the nodes that did not answer.
async fn ask_nodes(nodes: &[(String, Source)], report: &mut Report) -> BTreeSet<String> {
    let name = report.service.clone();
    let deadline = Instant::now().plus(timeout_or(STEP_TIMEOUT));
    let query = [("service", name.as_str())];
    let read = async |source: &Source| {
        let rows = timeout_at(
            deadline,
            source.get::<Vec<v1::Activity>>("activity", &query),
        )
        .await;
        rows.ok().context("timed out")?
    };

    let mut failed = BTreeSet::new();
    for (node, answer) in ask(nodes, &read).collect::<Vec<_>>().await {
        match answer {
            Ok(rows) => report.pods.extend(rows.into_iter().map(|row| PodUse {
                row,
                node: node.clone(),
                ..PodUse::default()
            })),
            Err(error) => {
                let whose = if node.is_empty() { "this node" } else { &node };
                let gap = format!("the use on {whose} is unknown: {}", describe(&error));
                report.gaps.push(gap);
                failed.insert(node);
            }
        }
    }
    failed
}

/// Looks in `pods`, and then in all namespaces if the user may. The API server finds a pod only by
/// its first address.
async fn name_clients(client: &Client, mut pods: Vec<Pod>, uses: &mut [PodUse]) {
    let is_unknown = |address: &&str| {
        address.parse::<std::net::IpAddr>().is_ok()
            && !pods
                .iter()
                .any(|pod| addresses(pod).any(|it| it == *address))
    };
    let clients: BTreeSet<&str> = uses.iter().map(|it| it.row.client.as_str()).collect();
    let unknown = clients.into_iter().filter(is_unknown);
    let unknown = unknown.take(NAMED_CLIENTS_MAX);
    let lookups = unknown.map(|address| within(STEP_TIMEOUT, pods_at(client, address)));
    let found = join_all(lookups).await;
    pods.extend(found.into_iter().flatten().flatten());

    for own in uses.iter_mut().filter(|it| !it.row.client.is_empty()) {
        let address = own.row.client.as_str();
        let is_on_client = |pod: &&Pod| {
            let hosts = pod
                .status
                .iter()
                .flat_map(|it| it.host_ips.iter().flatten());
            hosts.map(|it| it.ip.as_str()).any(|it| it == address)
        };
        // A pod that is younger than the last data has only inherited the address.
        let is_client = |pod: &&Pod| {
            let created = pod.creation_timestamp().map_or(0, |time| age_s(time.0));
            addresses(pod).any(|it| it == address)
                && !has_finished(pod)
                && created.saturating_add(FRESH_S) >= own.row.idle_s
        };
        match pods.iter().find(is_on_client).and_then(node_of) {
            Some(node) => node.clone_into(&mut own.client_node),
            None => {
                let pod = pods.iter().find(is_client);
                own.client_pod = pod.map(full_name).unwrap_or_default();
            }
        }
    }
}

async fn pods_at(client: &Client, address: &str) -> Result<Vec<Pod>> {
    let params = ListParams::default().fields(&format!("status.podIP={address}"));
    Ok(Api::all(client.clone()).list(&params).await?.items)
}

/// The last refusal in the current phase.
async fn last_refusal(
    client: &Client,
    service: &Service,
    state: &State,
) -> Result<Option<Refusal>> {
    let api = Api::<Event>::namespaced(client.clone(), &service.namespace().unwrap_or_default());
    let fields = format!("involvedObject.uid={}", service.uid().unwrap_or_default());
    let events = api
        .list(&ListParams::default().fields(&fields))
        .await?
        .items;

    let refusals = events.into_iter().filter_map(|event| {
        let time = event.last_timestamp.filter(|time| time.0 >= state.since)?;
        Some(Refusal {
            reason: event.reason.filter(|it| REFUSALS.contains(&it.as_str()))?,
            message: event.message.unwrap_or_default(),
            age_s: age_s(time.0),
        })
    });
    Ok(refusals.min_by_key(|it| it.age_s))
}

async fn within<T>(limit: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let answer = timeout(timeout_or(limit), Box::pin(request)).await;
    answer.ok().context("the API server is not responding")?
}

fn is_awake(phase: &str) -> bool {
    [Phase::Awake.name(), Phase::Draining.name()].contains(&phase)
}

/// `namespace/name`, without the port.
fn name_of(row: &v1::Service) -> &str {
    row.name.split([':', ' ']).next().unwrap_or_default()
}

fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

fn addresses(pod: &Pod) -> impl Iterator<Item = &str> {
    let all = pod.status.iter().flat_map(|it| it.pod_ips.iter().flatten());
    all.map(|it| it.ip.as_str())
}

fn age_s(time: Timestamp) -> u64 {
    u64::try_from(Timestamp::now().as_second() - time.as_second()).unwrap_or(0)
}
