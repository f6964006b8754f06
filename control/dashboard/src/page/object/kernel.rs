//! A Service in each node's datapath: its backends, whether they are in sync with the API, and its
//! connection stats.

use futures::future::join_all;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::Value;

use crate::api::ApiError;
use crate::frame::refused;
use crate::kind::NODES;
use crate::network::NodeNames;
use crate::page::network::duration;
use crate::visit::Visit;

/// How many nodes are asked.
const NODES_MAX: usize = 20;

/// A line of `skep net service list`. A Service's port has one for each address.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    /// `namespace/name:port`.
    name: String,
    active: u32,
    standby: u32,
    ejected: u32,
    terminating: u32,
    backends: Vec<Backend>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Backend {
    address: String,
    port: u32,
    state: String,
    /// Why it is ejected.
    reason: String,
    tier: String,
    /// The linked cluster that has it.
    cluster: String,
    weight: u32,
    /// Its open TCP connections.
    open: Option<u32>,
}

/// A line of `skep net verify`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Difference {
    key: String,
    desired: String,
    #[serde(rename = "held")]
    actual: String,
}

/// A line of `skep net service-stats`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Stats {
    service: String,
    connections: u64,
    refused: u64,
    retransmits: u64,
    /// `None` until a connection was established.
    connect_latency_us: Option<Latency>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Latency {
    p50: f64,
    p99: f64,
}

/// One node's report.
struct Report {
    entries: Vec<Entry>,
    differences: Vec<Difference>,
    stats: Vec<Stats>,
}

impl Report {
    /// The differences of a port, and those of ports that have no row because they are missing.
    fn differences_of(&self, entry: &Entry) -> Vec<&Difference> {
        let is_of = |one: &Difference, entry: &Entry| {
            [&one.desired, &one.actual]
                .iter()
                .any(|text| text.split(' ').next() == entry.name.split(' ').next())
        };
        let is_shown = |one: &&Difference| {
            is_of(one, entry) || !self.entries.iter().any(|other| is_of(one, other))
        };
        self.differences.iter().filter(is_shown).collect()
    }
}

pub(super) async fn view(visit: &Visit, namespace: &str, name: &str) -> Html {
    let nodes: Value = match visit.api.get(&NODES.list_path(None)).await {
        Ok(nodes) => nodes,
        Err(error) => return section(&refused(&error)),
    };
    let nodes = NodeNames::new(&nodes).all();
    let shown = &nodes[..nodes.len().min(NODES_MAX)];
    let service = format!("{namespace}/{name}");
    let reports = join_all(shown.iter().map(|node| report(visit, node, &service))).await;
    section(&html! {
        div.scroll { table {
            thead { tr {
                @for title in ["Node", "Port", "Backends", "In sync", "Connections", "Connect time"] {
                    th scope="col" { (title) }
                }
            } }
            tbody { @for (node, report) in shown.iter().zip(&reports) { (rows(node, report)) } }
        } }
        @if nodes.len() > shown.len() { p.calm { (nodes.len() - shown.len()) " more nodes are not shown." } }
    })
}

fn section(content: &Html) -> Html {
    html! { section aria-labelledby="kernel" { h2 #kernel { "In the kernel of each node" } (content) } }
}

/// Fetches a node's datapath state for a Service, `namespace/name`.
async fn report(visit: &Visit, node: &str, service: &str) -> Result<Report, ApiError> {
    let (entries, differences, stats) = futures::join!(
        visit.api.kernel::<Vec<Entry>>(node, "service"),
        visit.api.kernel::<Vec<Difference>>(node, "verify"),
        visit.api.kernel::<Vec<Stats>>(node, "service-stats"),
    );
    let mut entries = entries?;
    let mut differences = differences?;
    // A node without stats still reports the rest.
    let mut stats = stats.unwrap_or_default();
    entries.retain(|entry| is_port(&entry.name, service));
    // The cluster IP, node port and other addresses of a port share their backends.
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries.dedup_by(|a, b| a.name == b.name);
    differences.retain(|one| is_port(&one.desired, service) || is_port(&one.actual, service));
    stats.retain(|one| is_port(&one.service, service));
    Ok(Report {
        entries,
        differences,
        stats,
    })
}

/// Whether a text starts with a port of the Service: `namespace/name:port`, or without the port's
/// name if it has none.
fn is_port(text: &str, service: &str) -> bool {
    text.strip_prefix(service)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with([':', ' ']))
}

fn rows(node: &str, report: &Result<Report, ApiError>) -> Html {
    let report = match report {
        Ok(report) => report,
        Err(error) => {
            return html! { tr { th scope="row" { (node) } td.long.refused colspan="5" { (error.message) } } };
        }
    };
    html! {
        @if report.entries.is_empty() {
            tr {
                th scope="row" { (node) }
                td data-label="Port" { "–" }
                td data-label="Backends" { "missing" }
                td.long data-label="In sync" colspan="3" { (agreement(report.differences.iter().collect())) }
            }
        }
        @for entry in &report.entries {
            @let port = entry.name.split_once(':').map_or("–", |(_, port)| port);
            @let stats = report.stats.iter().find(|stats| stats.service == entry.name);
            tr {
                th scope="row" { (node) }
                td data-label="Port" { (port) }
                td data-label="Backends" { details {
                    summary {
                        (entry.active)
                        @if entry.backends.first().is_some_and(|first| first.tier == "backup") {
                            " " span.refused { "of the backup" }
                        }
                        @if entry.standby > 0 { ", " (entry.standby) " standby" }
                        @if entry.ejected > 0 { ", " span.refused { (entry.ejected) " ejected" } }
                        @if entry.terminating > 0 { ", " (entry.terminating) " terminating" }
                    }
                    @for backend in &entry.backends { div {
                        (backend.address) ":" (backend.port)
                        @if !backend.cluster.is_empty() { " in cluster " (backend.cluster) }
                        @if backend.state != "active" { " " (backend.state) }
                        @if !backend.reason.is_empty() { " (" (backend.reason) ")" }
                        @if !backend.tier.is_empty() { ", tier " (backend.tier) }
                        @if backend.weight > 0 { ", weight " (backend.weight) }
                        @if let Some(open) = backend.open { ", " (open) " open" }
                    } }
                } }
                td.long data-label="In sync" { (agreement(report.differences_of(entry))) }
                td data-label="Connections" { @match stats {
                    Some(stats) => {
                        (stats.connections)
                        @if stats.refused > 0 { ", " span.refused { (stats.refused) " refused" } }
                        @if stats.retransmits > 0 { ", " (stats.retransmits) " retransmits" }
                    },
                    None => span.none { "–" },
                } }
                td data-label="Connect time" { @match stats.and_then(|stats| stats.connect_latency_us.as_ref()) {
                    Some(latency) => { (duration(latency.p50 as u64)) ", 1 % over " (duration(latency.p99 as u64)) },
                    None => span.none { "–" },
                } }
            }
        }
    }
}

/// Whether the datapath tables match the API objects.
fn agreement(differences: Vec<&Difference>) -> Html {
    html! {
        @if differences.is_empty() { span.state.good { "Yes" } }
        @for one in differences {
            div {
                span.state.bad { (one.key) } ": should be " (or_nothing(&one.desired)) ", is " (or_nothing(&one.actual))
            }
        }
    }
}

fn or_nothing(text: &str) -> &str {
    if text.is_empty() { "absent" } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_without_a_connection_has_stats() {
        let text = r#"[{"service": "a/web", "refused": 2, "connect_latency_us": null}]"#;
        assert!(serde_json::from_str::<Vec<Stats>>(text).is_ok_and(|stats| stats[0].refused == 2));
    }

    #[test]
    fn a_difference_is_in_the_row_of_its_port() {
        let entries = ["a/web:http", "a/web:dns"].map(|name| Entry {
            name: name.to_owned(),
            ..Entry::default()
        });
        let differences = ["a/web:dns to [x]", "a/web:lost to [x]"].map(|text| Difference {
            desired: text.to_owned(),
            ..Difference::default()
        });
        let report = Report {
            entries: entries.into(),
            differences: differences.into(),
            stats: Vec::new(),
        };
        assert_eq!(
            report
                .entries
                .iter()
                .map(|entry| report.differences_of(entry).len())
                .collect::<Vec<_>>(),
            [1, 2]
        );
    }

    #[test]
    fn ports_may_have_no_name() {
        for (text, is) in [
            ("a/web:http", true),
            ("a/web", true),
            ("a/web to [x]", true),
            ("a/webs:http", false),
            ("", false),
        ] {
            assert_eq!(is_port(text, "a/web"), is, "{text}");
        }
    }
}
