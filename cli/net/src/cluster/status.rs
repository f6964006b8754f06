//! `skep cluster status`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use kube::ResourceExt as _;
use serde::Serialize;
use skep_inspect::v1;
use skep_multicluster::{CONNECTED, ClusterLink, LinkPath, ServiceImport, WITHIN_QUOTA};
use skep_netmodel::slice::{REMOTE, Slice};

use super::member::links;
use crate::output::printer::{Format, Printer, warn};
use crate::output::text::{Text, table};
use crate::query::context::Context;
use crate::transport::api;

/// Arguments of `skep cluster status`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// The kubeconfig context of the cluster [default: the current one].
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

#[derive(Clone, Serialize)]
struct Row {
    name: String,
    server: String,
    path: LinkPath,
    namespaces: Vec<String>,
    /// Whether its API server is being watched.
    connected: bool,
    services: usize,
    /// The ready ones.
    endpoints: usize,
    /// The numbers of nodes by what their probes of its backends find.
    reachable: usize,
    recovering: usize,
    unreachable: usize,
    problems: Vec<String>,
}

pub(super) async fn run(kubeconfig: Option<&Path>, args: &Args) -> Result<ExitCode> {
    let cx = Context::of_cluster(kubeconfig, args.context.as_deref());
    let client = cx.client()?;
    let links = links(&client).await?;
    let out = Printer::new_plain(args.output.clone());
    if links.is_empty() {
        warn("this cluster has no links: see skep cluster link --help");
        return out.rows(&[], rows);
    }

    let imports = api::list::<ServiceImport>(&client, None, "").await?;
    let slices = api::list::<Slice>(&client, None, REMOTE).await?;
    let nodes = cx
        .each(async |node| node.get("linked-clusters", &[]).await)
        .await;
    // The API objects are worth showing even if no node answers.
    let nodes = nodes.inspect_err(|error| warn(&format!("{error:#}")));
    let nodes = nodes.unwrap_or_default();

    let all = Vec::from_iter(
        links
            .iter()
            .map(|link| row(link, &imports, &slices, &nodes)),
    );
    let _printed = out.rows(&all, rows)?;
    for row in all.iter().filter(|_| out.is_table()) {
        for problem in &row.problems {
            warn(&format!("{}: {problem}", row.name));
        }
    }
    Ok(ExitCode::from(u8::from(
        all.iter().any(|it| !it.problems.is_empty()),
    )))
}

fn row(
    link: &ClusterLink,
    imports: &[ServiceImport],
    slices: &[Slice],
    nodes: &[(String, Vec<v1::LinkedCluster>)],
) -> Row {
    let name = link.name_any();
    let is_source = |it: &&ServiceImport| it.status.clusters.iter().any(|it| it.cluster == name);
    let slices = slices
        .iter()
        .filter(|it| it.linked_cluster() == Some(&name));
    let shares = Vec::from_iter(nodes.iter().filter_map(|(node, clusters)| {
        Some((
            node,
            clusters.iter().find(|it| it.name == name)?.share_percent,
        ))
    }));
    let count = |is_counted: fn(u32) -> bool| shares.iter().filter(|it| is_counted(it.1)).count();

    let mut problems = Vec::new();
    let connected = link.status.condition(CONNECTED);
    match connected {
        None => problems.push("no controller has reported on this link".to_owned()),
        Some(it) if it.status != "True" => {
            problems.push(format!("{}. Its known backends stay in use", it.message));
        }
        Some(_) => {}
    }
    let quota = link
        .status
        .condition(WITHIN_QUOTA)
        .filter(|it| it.status != "True");
    problems.extend(quota.map(|it| it.message.clone()));
    problems.extend(shares.iter().find(|it| it.1 == 0).map(|(node, _)| {
        format!(
            "no backend answers the node {node}: check the routes, and that policies there allow \
             the addresses of this cluster's nodes"
        )
    }));

    Row {
        server: link.spec.server.clone(),
        path: link.spec.path,
        namespaces: link.spec.namespaces.clone(),
        connected: connected.is_some_and(|it| it.status == "True"),
        services: imports.iter().filter(is_source).count(),
        endpoints: slices.map(|it| it.ready().count()).sum(),
        reachable: count(|share| share == 100),
        recovering: count(|share| (1..100).contains(&share)),
        unreachable: count(|share| share == 0),
        problems,
        name,
    }
}

fn rows(all: &[Row]) -> Text {
    let row = |row: &Row| {
        let nodes = row.reachable + row.recovering + row.unreachable;
        let reached = match (nodes, row.recovering) {
            (0, _) => "-".to_owned(),
            (_, 0) => format!("{}/{nodes} nodes", row.reachable),
            _ => format!(
                "{}/{nodes} nodes, recovering",
                row.reachable + row.recovering
            ),
        };
        vec![
            row.name.clone(),
            format!("{:?}", row.path),
            if row.connected {
                "connected"
            } else {
                "disconnected"
            }
            .to_owned(),
            row.services.to_string(),
            row.endpoints.to_string(),
            reached,
            row.namespaces.join(","),
            row.server.clone(),
        ]
    };
    let columns = [
        "CLUSTER",
        "PATH",
        "API",
        "SERVICES",
        "ENDPOINTS",
        "REACHED BY",
        "+NAMESPACES",
        "+SERVER",
    ];
    table(&columns, all.iter().map(row))
}
