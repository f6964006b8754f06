//! `skep net ct`: lists and deletes tracked connections.

use std::cell::Cell;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use serde::Serialize;
use skep_inspect::{ConnectionPage, v1};

use crate::output::printer::{Pages, write};
use crate::query::context::Context;
use crate::query::lookup::show_found;
use crate::table::conntrack::{flows, stats};
use crate::transport::source::Source;

#[derive(clap::Args)]
pub(crate) struct CtArgs {
    /// With `list` and `get`, show only the connections that are translated.
    #[arg(long, global = true)]
    pub(crate) nat: bool,
    #[command(subcommand)]
    pub(crate) verb: Ct,
}

#[derive(Subcommand)]
pub(crate) enum Ct {
    #[command(flatten)]
    Show(Connections),
    /// Delete connections, and print them. Translated ones may break.
    Delete {
        /// ADDRESS or ADDRESS:PORT of any end, or a Service as NAMESPACE/NAME.
        #[arg(required_unless_present = "all")]
        target: Option<String>,
        /// Delete all connections of the node.
        #[arg(long, conflicts_with = "target")]
        all: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum Connections {
    /// List all connections.
    List,
    /// Show connections by ADDRESS, ADDRESS:PORT, SERVICE, pod/NAME or deploy/NAME.
    Get {
        /// The address or Service to look up.
        target: String,
    },
    /// Count connections by kind and state, and show the destinations that use most source ports.
    #[command(visible_alias = "count")]
    Stats,
}

/// A connection in a paged list, in the shape of a merged row.
#[derive(Serialize)]
struct OnNode<'a> {
    #[serde(flatten)]
    connection: &'a v1::Connection,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<[&'a str; 1]>,
}

pub(crate) async fn run(cx: &Context, args: &CtArgs) -> Result<ExitCode> {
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
