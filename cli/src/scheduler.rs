//! `skep scheduler explain`: shows how the scheduler's plugins filter and score nodes for a pod.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use skep_informer::Informers;
use skep_net::{Format, Printer, Text, table};
use skep_scheduler::{CancellationToken, Explanation, NodeExplanation, Options, explain_pod};

use crate::settings::{self, duration};

const EXAMPLES: &str = "\
Examples:
  skep scheduler explain web-0 -n shop
  skep scheduler explain web-0 --config scheduler.yaml -o json | jq '.nodes[0]'

The scheduler's plugins run locally, against the current cluster state. A bound pod is treated as
unscheduled. Extenders are not called. Requires the scheduler's list and watch permissions: pods, nodes,
volumes, Services and workloads in all namespaces.";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Show, for each node, which plugins reject it for a pod, or how each plugin scores it.
    #[command(after_help = EXAMPLES)]
    Explain(Explain),
}

#[derive(clap::Args)]
struct Explain {
    /// The pod: NAME, or NAMESPACE/NAME.
    pod: String,
    /// The pod's namespace [default: the namespace in the kubeconfig].
    #[arg(long, short)]
    namespace: Option<String>,
    /// Path to the servers' KubeSchedulerConfiguration (--scheduler-config), if they have one.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The format: table, json, yaml or jsonpath=TEMPLATE.
    #[arg(long, short, default_value = "table")]
    output: Format,
    /// Timeout for reading the cluster state.
    #[arg(long, default_value = "1m", value_parser = duration)]
    timeout: Duration,
    /// Path to the kubeconfig [default: the kubeconfig of cluster NAME, else ~/.kube/config].
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, default_value = "skep")]
    name: String,
}

pub(crate) fn run(
    Args {
        verb: Verb::Explain(args),
    }: &Args,
) -> Result<ExitCode> {
    let explanation = settings::block_on(explain(args))?;
    Printer::new_plain(args.output.clone()).one(&explanation, describe)
}

async fn explain(args: &Explain) -> Result<Explanation> {
    let options = Options::read(args.config.as_deref()).await?;
    let client = crate::logs::client(args.kubeconfig.clone(), &args.name).await?;
    let namespace = args
        .namespace
        .as_deref()
        .unwrap_or(client.default_namespace());
    let (namespace, pod) = args.pod.split_once('/').unwrap_or((namespace, &args.pod));
    ensure!(
        !namespace.is_empty() && !pod.is_empty(),
        "invalid pod {:?}: expected NAME or NAMESPACE/NAME",
        args.pod
    );
    // Informers retry forever, so make one request that fails fast.
    Api::<Pod>::namespaced(client.clone(), namespace)
        .get(pod)
        .await?;
    let informers = Informers::new(client.clone(), CancellationToken::new());
    let explained = tokio::time::timeout(
        args.timeout,
        explain_pod(&informers, &options, namespace, pod),
    )
    .await;
    explained
        .context("read the cluster; check the permissions listed in --help, or raise --timeout")?
}

fn describe(explanation: &Explanation) -> Text {
    let Explanation {
        scheduler_name,
        bound_to,
        gated,
        unschedulable,
        preemption,
        weights,
        nodes,
    } = explanation;
    let weighted: Vec<_> = weights
        .iter()
        .map(|(plugin, weight)| format!("{plugin} {weight}"))
        .collect();
    let victims = preemption
        .as_ref()
        .map(|found| format!("{} would leave {}", found.victims.join(", "), found.node));
    let mut text = String::new();
    for (label, value) in [
        ("Profile:", Some(scheduler_name)),
        ("Bound to:", bound_to.as_ref()),
        ("Gated:", gated.as_ref()),
        ("Unschedulable:", unschedulable.as_ref()),
        ("Preemption:", victims.as_ref()),
        (
            "Weights:",
            Some(&weighted.join(", ")).filter(|line| !line.is_empty()),
        ),
    ] {
        if let Some(value) = value {
            let _ = writeln!(text, "{label:<15}{value}");
        }
    }
    let row = |node: &NodeExplanation| {
        let refusals: Vec<_> = node
            .refusals
            .iter()
            .map(|(plugin, why)| format!("{plugin}: {why}"))
            .collect();
        let scores = weights
            .keys()
            .map(|plugin| node.scores.get(plugin).copied());
        let numbers = [node.total]
            .into_iter()
            .chain(scores)
            .map(|score| score.map_or("-".to_owned(), |n| n.to_string()));
        [node.name.clone()]
            .into_iter()
            .chain(numbers)
            .chain([refusals.join("; ")])
            .collect()
    };
    let columns: Vec<_> = ["NODE", "TOTAL"]
        .into_iter()
        .chain(weights.keys().copied())
        .chain(["REFUSED BY"])
        .collect();
    Text::Plain(format!(
        "{text}\n{}",
        table(&columns, nodes.iter().map(row)).render(false)
    ))
}
