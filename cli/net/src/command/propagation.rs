//! `skep net lag`, `wait` and `service history`: how changes reach the nodes. These commands ask
//! only the API server.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use skep_netreport::server::{HistoryEntry, Lag, NodeLag, Wait};

use crate::name::is_name;
use crate::output::text::{Text, table};
use crate::query::context::Context;
use crate::transport::report::get;

/// Arguments of `skep net wait`.
#[derive(clap::Args)]
pub(crate) struct WaitArgs {
    /// The kind: service (svc), policy (netpol), cluster-policy (cnp) or node-policy (nnp).
    /// KIND/NAME, such as svc/web, replaces both arguments.
    kind: String,
    /// NAMESPACE/NAME, or NAME in the kubeconfig's namespace.
    #[arg(value_name = "NAME")]
    target: Option<String>,
    /// Wait for the object's deletion instead.
    #[arg(long)]
    deleted: bool,
    /// Give up after this many seconds, and name the nodes that are late.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    timeout: u32,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Kind {
    /// A Service and its endpoints.
    #[value(alias = "svc")]
    Service,
    /// A NetworkPolicy.
    #[value(alias = "netpol", alias = "networkpolicy")]
    Policy,
    /// A ClusterNetworkPolicy.
    #[value(alias = "cnp")]
    ClusterPolicy,
    /// A NodeNetworkPolicy.
    #[value(alias = "nnp")]
    NodePolicy,
}

impl WaitArgs {
    fn object(&self) -> Result<(Kind, &str)> {
        let (kind, name) = match &self.target {
            Some(name) => (self.kind.as_str(), name.as_str()),
            None => self
                .kind
                .split_once('/')
                .context("give a kind and a name, such as svc/web")?,
        };
        let known = <Kind as clap::ValueEnum>::from_str(kind, true).ok();
        let unknown = || {
            format!(
                "unknown kind {kind:?}: expected service, policy, cluster-policy or node-policy"
            )
        };
        Ok((known.with_context(unknown)?, name))
    }
}

pub(crate) async fn lag(cx: &Context) -> Result<ExitCode> {
    let lag: Lag = get(&cx.client()?, "lag").await?;
    cx.out.rows(&lag.nodes, lag_table)
}

pub(crate) async fn history(cx: &Context, target: &str) -> Result<ExitCode> {
    let client = cx.client()?;
    let entries: Vec<HistoryEntry> =
        get(&client, &format!("history/{}", full_name(cx, target)?)).await?;
    cx.out.rows(&entries, history_table)
}

pub(crate) async fn wait(cx: &Context, args: &WaitArgs) -> Result<ExitCode> {
    let client = cx.client()?;
    let began = Instant::now();
    let mut shown = None;
    let (kind, target) = args.object()?;
    let name = match kind {
        Kind::ClusterPolicy | Kind::NodePolicy => target.to_owned(),
        Kind::Service | Kind::Policy => full_name(cx, target)?,
    };

    let (kind, resource) = match kind {
        Kind::Service => ("Service", "services"),
        Kind::Policy => ("NetworkPolicy", "networkpolicies"),
        Kind::ClusterPolicy => ("ClusterNetworkPolicy", "clusternetworkpolicies"),
        Kind::NodePolicy => ("NodeNetworkPolicy", "nodenetworkpolicies"),
    };

    loop {
        let waited: Wait = get(&client, &format!("wait/{resource}/{name}")).await?;
        ensure!(
            waited.exists || args.deleted,
            "there is no {kind} {name}: pass --deleted to wait for a deletion"
        );
        let problem = match &waited.problem {
            _ if waited.exists && args.deleted => "it still exists",
            Some(problem) => problem,
            None => return cx.out.one(&waited, waited_text),
        };
        if began.elapsed() >= skep_clock::seconds(args.timeout) {
            bail!("timed out waiting for {kind} {name}: {problem}; see skep net lag");
        }
        if shown.replace(problem.to_owned()).as_deref() != Some(problem) {
            eprintln!("waiting: {problem}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn full_name(cx: &Context, target: &str) -> Result<String> {
    let path = ["svc/", "service/"]
        .iter()
        .find_map(|kind| target.strip_prefix(kind))
        .unwrap_or(target);
    let default = cx.api_namespace()?;
    let (namespace, name) = path.split_once('/').unwrap_or((&default, path));
    ensure!(
        is_name(namespace) && is_name(name),
        "invalid name {target:?}: expected NAMESPACE/NAME or NAME"
    );
    Ok(format!("{namespace}/{name}"))
}

fn lag_table(nodes: &[NodeLag]) -> Text {
    let row = |node: &NodeLag| {
        let lag = node
            .lag_ms
            .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        vec![
            node.name.clone(),
            format!("{:?}", node.state),
            node.revision.to_string(),
            lag,
        ]
    };
    table(&["NODE", "STATE", "REVISION", "LAG"], nodes.iter().map(row))
}

fn history_table(entries: &[HistoryEntry]) -> Text {
    let row = |entry: &HistoryEntry| {
        let time = entry
            .time
            .map_or_else(|| "-".to_owned(), |time| format!("{time:.3}"));
        // Tenants choose the names of managers.
        let manager = if entry.manager.is_empty() {
            "-".to_owned()
        } else {
            entry.manager.escape_debug().to_string()
        };
        vec![
            entry.revision.to_string(),
            time,
            entry.object.clone(),
            manager,
            entry.change.escape_debug().to_string(),
        ]
    };

    table(
        &["REVISION", "TIME", "OBJECT", "MANAGER", "CHANGE"],
        entries.iter().map(row),
    )
}

fn waited_text(waited: &Wait) -> Text {
    let state = if waited.exists { "in force" } else { "removed" };
    Text::Plain(format!(
        "{state} on {} node{}",
        waited.nodes,
        if waited.nodes == 1 { "" } else { "s" }
    ))
}
