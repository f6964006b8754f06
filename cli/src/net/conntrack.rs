//! Prints tracked connections and session affinity.

use std::cell::Cell;
use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use skep_observe::{CONNECTION_COLUMNS, ConnectionPage, v1};

use super::command::{Connections, Ct, CtArgs};
use super::context::Context;
use super::output::{Pages, write};
use super::source::Source;
use super::table::{Text, end, or_dash, table};
use super::tables::show_found;

/// A connection in a paged list, in the shape of a merged row.
#[derive(Serialize)]
struct OnNode<'a> {
    #[serde(flatten)]
    connection: &'a v1::Connection,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<[&'a str; 1]>,
}

pub(super) async fn run(cx: &Context, args: &CtArgs) -> Result<ExitCode> {
    let noun = if args.nat { "nat" } else { "ct" };
    let resolved = cx.target();
    let query: Vec<_> = resolved
        .iter()
        .map(|target| ("target", target.as_str()))
        .collect();
    match &args.verb {
        Ct::Show(Connections::List) => list(cx, noun).await,
        Ct::Show(Connections::Get { target }) => {
            let found = cx
                .collect(async |source| source.get(noun, &query).await)
                .await?;
            show_found(cx, "ct", Some(target), &found, flows)
        }
        Ct::Show(Connections::Stats) => cx.one("ct-stats", &[], stats).await,
        Ct::Delete { target, .. } => {
            cx.source().await?;
            ensure!(
                cx.out.filter().is_empty() && !args.nat,
                "filters do not limit what is deleted: give an address or a Service as TARGET"
            );
            let deleted = cx
                .collect(async |source| source.delete_connections(resolved.clone()).await)
                .await?;
            show_found(cx, "ct", target.as_deref(), &deleted, flows)
        }
    }
}

/// Lists small tables sorted and merged, and large ones node by node, a page at a time.
async fn list(cx: &Context, noun: &str) -> Result<ExitCode> {
    let Some(mut pages) = cx.out.pages() else {
        return cx.list(noun, &[], flows).await;
    };
    let is_large = Cell::new(false);
    let read = async |source: &Source| {
        let first = page(source, noun, &[("paged", "true")]).await?;
        is_large.set(is_large.get() || first.next.is_some());
        Ok(first.rows)
    };
    let small = cx.collect(read).await?;
    if !is_large.get() {
        return cx.show(&small, flows);
    }
    for (node, source) in cx.sources().await? {
        match print_pages(
            cx,
            &mut pages,
            &source,
            noun,
            cx.is_cluster().then_some(node.as_str()),
        )
        .await
        {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) if cx.is_cluster() => cx.report_missing(&node, &error),
            Err(error) => return Err(error),
        }
    }
    pages.finish()
}

/// Returns `false` if the output was closed.
async fn print_pages(
    cx: &Context,
    pages: &mut Pages<'_>,
    source: &Source,
    noun: &str,
    node: Option<&str>,
) -> Result<bool> {
    let table = cx
        .out
        .is_table()
        .then_some(("table", if cx.out.is_wide() { "wide" } else { "true" }));
    let mut next = Some(0u32);
    node.map(|node| pages.heading(node)).transpose()?;
    while let Some(position) = next {
        let text = position.to_string();
        let query: Vec<_> = table
            .into_iter()
            .chain([("continue", text.as_str())])
            .collect();
        let page = page(source, noun, &query).await?;
        ensure!(
            page.next.is_none_or(|next| next > position),
            "the node repeats a page of its connections"
        );
        let rows = cx.out.choose(page.rows)?;
        let values: Vec<_> = rows
            .iter()
            .map(|connection| OnNode {
                connection,
                nodes: node.map(|it| [it]),
            })
            .collect();
        let is_open = if page.table.is_empty() {
            pages.print(&values, || flows(&rows))?
        } else {
            write(page.table.trim_end())?
        };
        if !is_open {
            return Ok(false);
        }
        next = page.next;
    }
    Ok(true)
}

async fn page(source: &Source, noun: &str, query: &[(&str, &str)]) -> Result<ConnectionPage> {
    ConnectionPage::decode(&source.json(noun, query).await?).context("decode the connections")
}

pub(super) fn affinity(rows: &[v1::Affinity]) -> Text {
    let row = |one: &v1::Affinity| {
        vec![
            or_dash(&one.service),
            one.client.clone(),
            end(&one.address, one.port),
            one.expires_s.to_string(),
            one.service_id.to_string(),
        ]
    };
    table(
        &["SERVICE", "CLIENT", "BACKEND", "EXPIRES", "+ID"],
        rows.iter().map(row),
    )
}

pub(super) fn flows(rows: &[v1::Connection]) -> Text {
    let row = |one: &v1::Connection| {
        vec![
            one.protocol.clone(),
            end(&one.source, one.source_port),
            end(&one.destination, one.destination_port),
            end(&one.new_source, one.new_source_port),
            end(&one.new_destination, one.new_destination_port),
            one.state.clone(),
            one.expires_s.to_string(),
            or_dash(&one.verdict),
            or_dash(&one.service),
            one.kind.clone(),
        ]
    };
    table(&CONNECTION_COLUMNS, rows.iter().map(row))
}

/// Formats table usage, and the destinations that are closest to source port exhaustion.
pub(super) fn stats(stats: &v1::ConnectionStats) -> Text {
    let mut out = format!(
        "{} of {} entries in use\n\n",
        stats.entries, stats.entries_max
    );
    let row = |one: &v1::ConnectionCount| {
        vec![
            one.kind.clone(),
            one.protocol.clone(),
            one.state.clone(),
            one.flows.to_string(),
        ]
    };
    let counts = table(
        &["KIND", "PROTOCOL", "STATE", "FLOWS"],
        stats.counts.iter().map(row),
    )
    .render(false);
    let _ = writeln!(out, "{counts}\n");
    let row = |one: &v1::ConnectionPorts| {
        vec![
            one.destination.clone(),
            one.ports.to_string(),
            one.ports_max.to_string(),
        ]
    };
    let fullest = table(
        &["DESTINATION", "PORTS", "MAX"],
        stats.fullest.iter().map(row),
    )
    .render(false);
    let _ = writeln!(out, "{fullest}");
    Text::Plain(out)
}

/// Selects by Service, client or backend.
pub(super) fn find_clients(rows: Vec<v1::Affinity>, target: &str) -> Vec<v1::Affinity> {
    let is = |row: &v1::Affinity| {
        let service = row
            .service
            .split_once(':')
            .map_or(row.service.as_str(), |(service, _)| service);
        [service, &row.service, &row.client, &row.address].contains(&target)
            || end(&row.address, row.port) == target
    };
    rows.into_iter().filter(is).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_and_clients_are_shown_and_found() {
        let flow = v1::Connection {
            kind: "service".to_owned(),
            protocol: "TCP".to_owned(),
            source: "192.0.2.1".to_owned(),
            source_port: 40_000,
            destination: "192.0.2.9".to_owned(),
            destination_port: 30_080,
            new_source: "10.42.0.1".to_owned(),
            new_source_port: 12_000,
            new_destination: "10.42.1.5".to_owned(),
            new_destination_port: 8080,
            service: "a/web:http".to_owned(),
            state: "close".to_owned(),
            verdict: "denied".to_owned(),
            expires_s: 9,
        };
        assert_eq!(
            flows(std::slice::from_ref(&flow)).render(false),
            "\
PROTOCOL  SOURCE           DESTINATION      NEW-SOURCE       NEW-DESTINATION  STATE  EXPIRES  \
             POLICY  SERVICE
TCP       192.0.2.1:40000  192.0.2.9:30080  10.42.0.1:12000  10.42.1.5:8080   close        9  \
             denied  a/web:http"
        );
        let client = v1::Affinity {
            client: "netns 7".to_owned(),
            service: "a/web:http".to_owned(),
            address: "fd00::5".to_owned(),
            port: 80,
            expires_s: 30,
            ..v1::Affinity::default()
        };
        assert_eq!(
            affinity(std::slice::from_ref(&client)).render(false),
            "\
SERVICE     CLIENT   BACKEND       EXPIRES
a/web:http  netns 7  [fd00::5]:80       30"
        );
        for (target, found) in [("a/web", 1), ("netns 7", 1), ("fd00::5", 1), ("a/we", 0)] {
            assert_eq!(
                find_clients(vec![client.clone()], target).len(),
                found,
                "{target}"
            );
        }
        let stats = stats(&v1::ConnectionStats {
            entries: 2,
            entries_max: 10,
            fullest: vec![v1::ConnectionPorts {
                destination: "192.0.2.7:443/TCP".to_owned(),
                ports: 19_999,
                ports_max: 20_000,
            }],
            ..v1::ConnectionStats::default()
        });
        let text = stats.render(false);
        assert!(
            text.starts_with("2 of 10 entries") && text.contains("192.0.2.7:443/TCP  19999  20000"),
            "{text}"
        );
    }
}
