//! `skep net flows`: streams connections, refusals and drops.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use skep_inspect::v1;

use crate::output::filter::Filter;
use crate::output::printer::Printer;
use crate::query::context::Context;
use crate::query::duplicates::{Duplicates, join_history};
use crate::query::flows::Merged;
use crate::query::pod_names::PodNames;
use crate::query::selection::own_addresses;
use crate::table::flow::line;
use crate::transport::api::answered;
use crate::transport::flows::{Batches, history};
use crate::transport::source::Source;

const FLOWS: &str = "\
Examples:
  skep net flows --service default/web                 clients of a Service, with connect latency
  skep net flows --verdict refused,dropped             failed connections on this node
  skep net flows --since 10m --verdict dropped         without anybody having watched
  skep net flows --cluster --pod default/web-0 -o json

A connection is reported by the client's node, or by the node where it enters the cluster. Policy drops
are reported by the pod's node, once for each TCP connection. A `lost` line counts the events that
overflowed the buffer.

REASON of refusals: no_backend, unknown_port (the Service does not have it), reset or port_unreachable
(nothing listens at the backend), unanswered. REASON of drops: as in `skep net drops`; kernel_* are the
kernel's own, such as kernel_netfilter_drop; wake_denied is a policy's, for a Service that sleeps.";

/// Arguments of `skep net flows`.
#[derive(clap::Args)]
#[command(after_help = FLOWS)]
pub(crate) struct FlowsArgs {
    /// Only these verdicts: forwarded, refused, dropped, waiting (for a Service to wake), or
    /// audited for the connections that a policy in audit mode would deny.
    #[arg(long, value_delimiter = ',', value_name = "VERDICT")]
    verdict: Vec<String>,
    /// Show what happened in this time, e.g. 10m, and exit. Similar flows share a line.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    pub(crate) since: Option<u32>,
}

/// Prints the flows of the chosen node, or of all nodes in time order.
///
/// # Errors
/// No node answers, or all have stopped.
pub(crate) async fn run(cx: &Context, args: &FlowsArgs) -> Result<ExitCode> {
    let out = &cx.out;
    let mut wanted = v1::WatchFlowsRequest {
        since_s: args.since.unwrap_or(0),
        ..out.flows(&requested_verdicts(args))
    };

    // The chart's daemons may know no pods of other nodes.
    let mut names = PodNames::default();
    if cx.uses_chart().await? {
        let client = cx.client()?;
        if let Some((namespace, name)) = wanted.pod.split_once('/') {
            wanted.pod = addresses_of(&client, namespace, name).await?;
        }
        names = PodNames::watch(&client).await;
    }

    let watch = async |source: &Source| {
        let batches = source.watch_flows(wanted.clone()).await?;
        anyhow::Ok(selected(named(batches, names.clone()), out.filter()))
    };

    if args.since.is_some() {
        let nodes = cx
            .each(async |source| history(watch(source).await?).await)
            .await?;
        let mut events = join_history(nodes.into_iter().flat_map(|(_, events)| events).collect());
        let is_wanted = |verdict: &str| args.verdict.iter().any(|it| it == verdict);
        events.retain(|event| {
            args.verdict.is_empty() || event.lost.is_some() || is_wanted(event.verdict())
        });
        return out
            .lines(&out.sorted(events)?, |event| line(event, cx.is_cluster()))
            .map(|_| ExitCode::SUCCESS);
    }

    ensure!(
        !out.is_sorted(),
        "a stream cannot be sorted: add --since, or omit --sort-by"
    );
    match cx.chosen().await? {
        Some(source) => follow(watch(&source).await?, out).await,
        None => merge(cx.each(watch).await?, out).await,
    }
}

/// The verdicts to ask the nodes for. In the history, a denied connection is a drop and a refusal,
/// which are joined.
fn requested_verdicts(args: &FlowsArgs) -> Vec<String> {
    let failures = ["refused", "dropped"].map(str::to_owned);
    let mut verdicts = args.verdict.clone();
    if args.since.is_some() && verdicts.iter().any(|it| failures.contains(it)) {
        verdicts.extend(failures);
    }
    verdicts
}

/// The addresses of a pod, separated by commas.
async fn addresses_of(client: &Client, namespace: &str, name: &str) -> Result<String> {
    let pod = answered(Api::<Pod>::namespaced(client.clone(), namespace).get_opt(name)).await?;
    let addresses = Vec::from_iter(pod.iter().flat_map(own_addresses));
    ensure!(
        !addresses.is_empty(),
        "there is no pod {namespace}/{name} with an address of its own"
    );
    Ok(addresses.join(","))
}

fn named(batches: Batches, names: PodNames) -> Batches {
    let complete = move |mut events: Vec<v1::FlowEvent>| {
        events.iter_mut().for_each(|event| names.complete(event));
        events
    };
    batches.map_ok(complete).boxed()
}

/// Applies the filters that nodes do not evaluate.
fn selected(batches: Batches, filter: &Filter) -> Batches {
    if filter.selections.is_empty() {
        return batches;
    }
    let filter = filter.clone();
    let select = move |mut events: Vec<v1::FlowEvent>| {
        events.retain(|event| {
            event.lost.is_some()
                || serde_json::to_value(event).is_ok_and(|row| filter.selects(&row))
        });
        events
    };
    batches.map_ok(select).boxed()
}

/// Parses a duration into whole seconds, at least 1.
pub(crate) fn seconds(text: &str) -> Result<u32, skep_flags::Error> {
    Ok(skep_flags::duration(text)?
        .as_secs()
        .clamp(1, u32::MAX.into()) as u32)
}

/// Prints the events of one node until the user interrupts.
///
/// # Errors
/// The node stops.
async fn follow(mut batches: Batches, out: &Printer) -> Result<ExitCode> {
    let mut duplicates = Duplicates::new();
    loop {
        let batch = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            batch = batches.next() => batch,
        };
        let Some(batch) = batch else {
            bail!("the node stopped")
        };
        let mut events = batch?;
        duplicates.remove(&mut events);
        if !out.lines(&events, |event| line(event, false))? {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Prints the events of several nodes in time order until interrupted. A node that stops is
/// reported, and the others continue.
///
/// # Errors
/// The last node has stopped.
async fn merge(nodes: Vec<(String, Batches)>, out: &Printer) -> Result<ExitCode> {
    let mut merged = Merged::new(nodes);
    let mut duplicates = Duplicates::new();
    loop {
        let mut events = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            events = merged.next() => events?,
        };
        duplicates.remove(&mut events);
        if !out.lines(&events, |event| line(event, true))? {
            return Ok(ExitCode::SUCCESS);
        }
    }
}
