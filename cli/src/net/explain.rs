//! `skep net explain`: traces a connection from the client's DNS lookup to the backend, across
//! nodes and through the ingress proxy (ADR 342).

mod client;
mod destination;
mod dns;
mod live;
mod route;

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream};
use serde::Serialize;
use skep_observe::v1;

use self::client::Client;
use self::destination::Destination;
use super::check::why_no_backend;
use super::context::{Context, EXIT_PARTIAL};
use super::output::warn;
use super::source::Source;
use super::table::{Text, WIDTH_MAX, or_dash};

/// Bounds the nodes on a packet's path: those of the client, the frontend and the backend.
const NODES_MAX: usize = 4;
/// A node loads a copy of its programs for each question, which takes seconds if it is busy.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The other backends that are followed at a time.
const CONCURRENCY: usize = 8;
/// The reasons that a mistake in a Service or its pods may have caused.
const SERVICE_REASONS: [&str; 3] = ["no_backend", "no_local_backend", "not_listening"];

const EXAMPLES: &str = "\
Examples:
  skep net explain default/client default/web
  skep net explain -n shop deploy/cart svc/db:5432
  skep net explain shop/cart-0 db.prod:5432       resolved with the pod's search list
  skep net explain shop/cart-0 https://shop.example.com/api
  skep net explain 203.0.113.9 http://shop.example.com/ --resolve 192.0.2.10
  skep net explain --live deploy/cart db:5432

Exit codes: 0 forwarded, redirected or waiting, 1 refused or dropped, 3 a node on the path did not answer.";

/// The connection to trace.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ExplainArgs {
    /// The client: a pod (NAME or NAMESPACE/NAME), a pod of a workload (deploy/NAME), an ADDRESS,
    /// or a host process (`node` or node/NAME).
    pub(super) source: String,
    /// The destination: a URL, or a DNS name, a Service or pod (NAMESPACE/NAME), svc/NAME,
    /// deploy/NAME, an ADDRESS or `node`, optionally with :PORT and /PROTOCOL. Without a port, the
    /// only port or else a ping is traced. A DNS name is really queried, from the client's pod.
    pub(super) destination: String,
    /// Wait for the next real connection between the two, and print the datapath's decisions on all
    /// nodes that are reachable through the kubeconfig.
    #[arg(long, conflicts_with = "without_socket")]
    pub(super) live: bool,
    /// Use this address for the destination's name, instead of asking DNS.
    #[arg(long, value_name = "ADDRESS")]
    resolve: Option<IpAddr>,
    /// Assume that the programs cannot see the pod's sockets, as with Kata Containers and gVisor.
    #[arg(long)]
    without_socket: bool,
}

/// A part of the path: one node's decisions, or a failed lookup.
#[derive(Clone, Serialize)]
struct Leg {
    #[serde(flatten)]
    answer: v1::Explanation,
    /// The mistakes behind a failure, with their remedies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    causes: Vec<String>,
}

impl From<v1::Explanation> for Leg {
    fn from(answer: v1::Explanation) -> Self {
        Self {
            answer,
            causes: Vec::new(),
        }
    }
}

/// # Errors
/// An end does not exist, or the client's node does not answer.
pub(super) async fn run(cx: &Context, args: &ExplainArgs) -> Result<ExitCode> {
    for end in [&args.source, &args.destination]
        .into_iter()
        .filter(|end| !end.starts_with("node/"))
    {
        cx.note_namespace(end);
    }
    let mut client = Client::find(cx, &args.source).await?;
    let mut to = destination::find(cx, &client, args).await?;
    client.enter_at(cx, to.address).await?;
    if args.live && to.failure.is_none() {
        return live::follow(cx, &client, &to).await;
    }
    let (legs, onward) = simulate(cx, &client, &to, args.without_socket).await?;
    let legs = Vec::from_iter(
        to.failure
            .take()
            .into_iter()
            .chain(legs)
            .chain(onward.iter().flatten().cloned()),
    );
    cx.out.one(&legs, |legs| Text::Plain(text(legs)))?;
    if let Err(error) = onward {
        warn(&format!(
            "failed to follow the request through the ingress proxy: {}",
            crate::describe(&error)
        ));
        return Ok(ExitCode::from(EXIT_PARTIAL));
    }
    Ok(exit_code(&legs))
}

/// The legs of the client's connection, and those from an ingress proxy onward.
async fn simulate(
    cx: &Context,
    client: &Client,
    to: &Destination,
    without_socket: bool,
) -> Result<(Vec<Leg>, Result<Vec<Leg>>)> {
    let mut legs = connect(cx, &client.node, &client.name, &to.targets, without_socket).await?;
    let mut steps = legs.iter().flat_map(|leg| &leg.answer.steps);
    if let Some(service) = steps
        .find_map(|step| step.decision.strip_prefix("Service "))
        .map(str::to_owned)
    {
        add_causes(cx, &mut legs, &service).await;
    }
    if let Some(Leg { answer, causes }) = legs.first_mut() {
        causes.extend(other_ports(&client.node, answer).await);
        answer.steps.splice(..0, to.steps.iter().cloned());
        if let Some((address, protocol)) = to.address.and(answer.destination.split_once(' '))
            && !to.title.starts_with(address)
        {
            answer.destination = format!("{} ({address}) {protocol}", to.title);
        }
    }
    let onward = match &to.url {
        Some(url) => route::onward(cx, &client.node, &legs, url).await,
        None => Ok(Vec::new()),
    };
    Ok((legs, onward))
}

/// Follows a connection to the first target. Of the other targets and backends, only the final
/// outcome is kept.
async fn connect(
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
    Ok(answers.into_iter().map(Leg::from).collect())
}

/// Asks a node, then the following nodes on the packet's path.
async fn follow(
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
        let timeout = super::source::timeout_or(NODE_TIMEOUT);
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

/// Diagnoses a Service if that may explain one of the outcomes.
async fn add_causes(cx: &Context, legs: &mut [Leg], service: &str) {
    let mut outcomes = legs
        .iter()
        .flat_map(|leg| leg.answer.outcome.iter().chain(&leg.answer.others));
    if outcomes.any(|outcome| SERVICE_REASONS.contains(&outcome.reason.as_str()))
        && let Some(last) = legs.last_mut()
    {
        last.causes.extend(causes(cx, service).await);
    }
}

/// The ports of a Service that was asked for one that it lacks.
async fn other_ports(node: &Source, answer: &v1::Explanation) -> Option<String> {
    let asked: SocketAddr = answer
        .outcome
        .as_ref()
        .filter(|it| it.reason == "rejected")?
        .destination
        .parse()
        .ok()?;
    let mut rows = node.services(true).await.ok()?;
    rows.retain(|row| row.port != 0 && row.address.parse::<IpAddr>() == Ok(asked.ip()));
    let name = rows.first()?.name.split([':', ' ']).next()?;
    let mut ports = Vec::from_iter(
        rows.iter()
            .map(|row| format!("{}/{}", super::table::ports(row), row.protocol)),
    );
    ports.dedup();
    Some(format!(
        "Service {name} has only {}: connect there, or add the port to the Service",
        ports.join(", ")
    ))
}

/// The mistakes in the Service with whose `namespace/name` a text begins.
async fn causes(cx: &Context, text: &str) -> Vec<String> {
    let service = text
        .split([':', ',', ' '])
        .next()
        .and_then(|name| name.split_once('/'));
    let (Ok(api), Some((namespace, name))) = (cx.client(), service) else {
        return Vec::new();
    };
    tokio::time::timeout(NODE_TIMEOUT, why_no_backend(&api, namespace, name))
        .await
        .unwrap_or_default()
}

fn step(at: &str, decision: String) -> v1::Step {
    v1::Step {
        at: at.to_owned(),
        decision,
        entries: Vec::new(),
    }
}

fn refused(reason: &str, destination: &str) -> v1::Outcome {
    let verdict = "refused".to_owned();
    let reason = reason.to_owned();
    let destination = destination.to_owned();
    v1::Outcome {
        verdict,
        reason,
        destination,
        ..v1::Outcome::default()
    }
}

fn exit_code(legs: &[Leg]) -> ExitCode {
    let passes = |leg: &Leg| {
        leg.answer
            .outcome
            .iter()
            .any(|it| matches!(it.verdict.as_str(), "forwarded" | "answered" | "waits"))
    };
    match legs
        .last()
        .and_then(|leg| leg.answer.outcome.as_ref()?.question.as_ref())
    {
        _ if !legs.iter().all(passes) => ExitCode::FAILURE,
        Some(_) => ExitCode::from(EXIT_PARTIAL),
        None => ExitCode::SUCCESS,
    }
}

fn text(legs: &[Leg]) -> String {
    let mut out = String::new();
    for (number, Leg { answer, causes }) in legs.iter().enumerate() {
        let node = if answer.node.is_empty() {
            String::new()
        } else {
            format!(", on node {}", answer.node)
        };
        let _ = writeln!(out, "{} to {}{node}\n", answer.source, answer.destination);
        let width = answer
            .steps
            .iter()
            .map(|step| step.at.chars().count())
            .max()
            .unwrap_or(0)
            .min(WIDTH_MAX);
        for step in &answer.steps {
            let _ = writeln!(out, "  {:width$}  {}", step.at, step.decision);
            for entry in &step.entries {
                let _ = writeln!(
                    out,
                    "  {:width$}    {} {} = {}",
                    "", entry.map, entry.key, entry.value
                );
            }
        }
        if let Some(outcome) = &answer.outcome {
            let _ = writeln!(out, "\n{}", sentence(outcome));
            if let Some(question) = outcome
                .question
                .as_ref()
                .filter(|_| number + 1 == legs.len())
            {
                let node = &outcome.next;
                let source = &question.source;
                let destination = &question.destination;
                let _ = writeln!(
                    out,
                    "to continue on node {node}: skep net explain {source} {destination}"
                );
            }
        }
        if !answer.others.is_empty() {
            let _ = writeln!(out, "with the other backends:");
            for other in &answer.others {
                let _ = writeln!(out, "  {}", sentence(other));
            }
        }
        for cause in causes {
            let _ = writeln!(out, "cause: {cause}");
        }
        out.push('\n');
    }
    out
}

fn sentence(outcome: &v1::Outcome) -> String {
    let to = format!("{} ({})", or_dash(&outcome.receiver), outcome.destination);
    let to = if outcome.receiver.is_empty() {
        outcome.destination.clone()
    } else {
        to
    };
    let policies = match outcome.policies.as_slice() {
        [] => String::new(),
        names => format!(", by {}", names.join(", ")),
    };
    match outcome.verdict.as_str() {
        "forwarded" if outcome.question.is_some() => format!("sent on to {to}"),
        "forwarded" => format!("forwarded to {to}"),
        "waits" => {
            format!("waits at {to}, and wakes the Service unless a policy denies the connection")
        }
        "answered" => format!("answered by the ingress proxy: {}", outcome.reason),
        verdict => format!(
            "{verdict}: {}{policies}, on the way to {to}",
            outcome.reason
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(verdict: &str, destination: &str, receiver: &str) -> v1::Outcome {
        v1::Outcome {
            verdict: verdict.to_owned(),
            destination: destination.to_owned(),
            receiver: receiver.to_owned(),
            ..v1::Outcome::default()
        }
    }

    #[test]
    fn each_decision_has_its_entries() {
        let entry = v1::Entry {
            map: "SVC".to_owned(),
            key: "10.96.0.10:80/TCP".to_owned(),
            value: "service 3, rows from 16, 2 active".to_owned(),
        };
        let step = v1::Step {
            at: "connect4".to_owned(),
            decision: "Service a/web, one of 2 backends at random: 10.42.1.5:8080".to_owned(),
            entries: vec![entry],
        };
        let question = v1::ExplainRequest {
            source: "10.42.0.7".to_owned(),
            destination: "10.42.1.5:8080/TCP".to_owned(),
            without_socket: false,
        };
        let answer = v1::Explanation {
            source: "a/client (10.42.0.7)".to_owned(),
            destination: "a/web (10.96.0.10:80) TCP".to_owned(),
            steps: vec![step],
            outcome: Some(v1::Outcome {
                next: "b".to_owned(),
                question: Some(question),
                ..outcome("forwarded", "10.42.1.5:8080", "b")
            }),
            others: vec![v1::Outcome {
                reason: "ingress_policy".to_owned(),
                policies: vec!["a/deny".to_owned()],
                ..outcome("dropped", "10.42.0.9:8080", "")
            }],
            node: "a".to_owned(),
        };
        let legs = [Leg::from(answer)];
        assert_eq!(exit_code(&legs), ExitCode::from(3));
        assert_eq!(
            text(&legs),
            "\
a/client (10.42.0.7) to a/web (10.96.0.10:80) TCP, on node a

  connect4  Service a/web, one of 2 backends at random: 10.42.1.5:8080
              SVC 10.96.0.10:80/TCP = service 3, rows from 16, 2 active

sent on to b (10.42.1.5:8080)
to continue on node b: skep net explain 10.42.0.7 10.42.1.5:8080/TCP
with the other backends:
  dropped: ingress_policy, by a/deny, on the way to 10.42.0.9:8080

"
        );
    }
}
