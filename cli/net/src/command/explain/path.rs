//! Follows a connection from node to node.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream};
use skep_inspect::v1;

use super::leg::Leg;
use crate::output::printer::warn;
use crate::query::context::Context;
use crate::table::path::fault;
use crate::transport::source::Source;
use crate::transport::timeout::timeout_or;

/// The addresses of a name or a workload that `skep net explain` follows. It counts the others.
#[doc(alias = "limit")]
pub(super) const EXPLAINED_ADDRESSES_MAX: usize = 8;
/// Bounds the nodes on a packet's path: those of the client, the frontend and the backend.
const NODES_MAX: usize = 4;
/// A node may have to load a copy of its programs, which takes seconds if it is busy.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The other backends that are followed at a time.
const CONCURRENCY: usize = 8;

/// Follows a connection to the first target. Of the other targets and backends, only the final
/// outcome is kept.
pub(super) async fn connect(
    cx: &Context,
    node: &Source,
    source: &str,
    targets: &[String],
    without_socket: bool,
) -> Result<Vec<Leg>> {
    let question = |to: &str| v1::ExplainRequest {
        source: source.to_owned(),
        destination: to.to_owned(),
        without_socket,
    };

    let Some((first, rest)) = targets.split_first() else {
        return Ok(Vec::new());
    };
    let mut answers = follow(cx, node, &question(first)).await?;

    for target in rest {
        answers[0]
            .others
            .extend(ask(node, &question(target)).await?.outcome);
    }

    // The outcomes of the other backends are about to lose their next node.
    let mut faults = Vec::new();
    for (index, answer) in answers.iter().enumerate() {
        let source = match index {
            0 => Ok(node.clone()),
            _ if next_nodes(answer).next().is_none() => break,
            _ => cx.node(&answer.node).await,
        };
        if let Ok(source) = source {
            faults.extend(path_faults(&source, answer).await);
        }
    }

    let finish = async |other: &mut v1::Outcome| {
        if let Some(end) = ask_next_nodes(cx, Some(other))
            .await
            .pop()
            .and_then(|answer| answer.outcome)
        {
            *other = end;
        }
    };

    let others = answers
        .iter_mut()
        .flat_map(|answer| &mut answer.others)
        .map(finish);
    stream::iter(others)
        .buffer_unordered(CONCURRENCY)
        .count()
        .await;

    let mut legs = Vec::from_iter(answers.into_iter().map(Leg::from));
    if let Some(last) = legs.last_mut() {
        last.causes.extend(faults);
    }
    Ok(legs)
}

fn next_nodes(answer: &v1::Explanation) -> impl Iterator<Item = &String> {
    let outcomes = answer.outcome.iter().chain(&answer.others);
    outcomes.map(|it| &it.next).filter(|it| !it.is_empty())
}

/// What a node's probes have found on the paths to the nodes that come next.
async fn path_faults(node: &Source, answer: &v1::Explanation) -> Vec<String> {
    if node.is_tenant() || next_nodes(answer).next().is_none() {
        return Vec::new();
    }
    // An older node has no probes.
    let paths: Vec<v1::Path> = node.get("paths", &[]).await.unwrap_or_default();
    let taken = paths
        .iter()
        .filter(|path| next_nodes(answer).any(|next| *next == path.peer));
    taken.filter_map(|path| fault(&answer.node, path)).collect()
}

/// Asks a node, then the following nodes on the packet's path.
pub(super) async fn follow(
    cx: &Context,
    node: &Source,
    question: &v1::ExplainRequest,
) -> Result<Vec<v1::Explanation>> {
    let answer = ask(node, question).await?;
    let further = ask_next_nodes(cx, answer.outcome.as_ref()).await;
    Ok(std::iter::once(answer).chain(further).collect())
}

/// Asks the nodes that follow an outcome, until one is unreachable.
async fn ask_next_nodes(cx: &Context, first: Option<&v1::Outcome>) -> Vec<v1::Explanation> {
    let mut answers: Vec<v1::Explanation> = Vec::new();
    while answers.len() + 1 < NODES_MAX
        && let Some(outcome) = answers
            .last()
            .map_or(first, |answer| answer.outcome.as_ref())
            .cloned()
        && let Some(question) = outcome.question.filter(|_| !outcome.next.is_empty())
    {
        let asked = async { ask(&cx.node(&outcome.next).await?, &question).await };
        let timeout = timeout_or(NODE_TIMEOUT);
        match tokio::time::timeout(timeout, asked)
            .await
            .context("it is not responding")
            .flatten()
        {
            Ok(answer) => answers.push(answer),
            // The last response tells the user how to continue.
            Err(error) => {
                warn(&format!(
                    "failed to query node {}: {}",
                    outcome.next.escape_debug(),
                    crate::describe(&error)
                ));
                break;
            }
        }
    }
    answers
}

async fn ask(node: &Source, question: &v1::ExplainRequest) -> Result<v1::Explanation> {
    let source = question.source.as_str();
    let destination = question.destination.as_str();
    let without_socket = if question.without_socket {
        "true"
    } else {
        "false"
    };

    node.get(
        "explain",
        &[
            ("source", source),
            ("destination", destination),
            ("without_socket", without_socket),
        ],
    )
    .await
}
