//! `skep net explain`: traces a connection, across nodes where possible.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use skep_observe::v1;

use super::context::Context;
use super::table::{Text, or_dash};

/// Bounds the nodes on a packet's path: those of the client, the frontend and the backend.
const NODES_MAX: usize = 4;
/// A node loads a copy of its programs for each question, which takes seconds if it is busy.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection to trace.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ExplainArgs {
    /// The client: a pod (NAMESPACE/NAME), an ADDRESS, or `node` for a host process.
    pub(super) source: String,
    /// The destination: SERVICE or POD (NAMESPACE/NAME), ADDRESS or `node`, optionally with :PORT
    /// and /PROTOCOL. Without a port, a ping is traced.
    pub(super) destination: String,
    /// Wait for the next real connection between the two, and print the datapath's decisions on all
    /// nodes that are reachable through the kubeconfig.
    #[arg(long, conflicts_with = "without_socket")]
    pub(super) live: bool,
    /// Assume that the programs cannot see the pod's sockets, as with Kata Containers and gVisor.
    #[arg(long)]
    without_socket: bool,
}

/// Queries this node, then the following nodes on the packet's path.
///
/// # Errors
/// The query to the first node fails.
pub(super) async fn ask(cx: &Context, args: &ExplainArgs) -> Result<Vec<v1::Explanation>> {
    let question = v1::ExplainRequest {
        source: args.source.clone(),
        destination: args.destination.clone(),
        without_socket: args.without_socket,
    };
    let answer: v1::Explanation = cx.source().await?.get("explain", &query(&question)).await?;
    let further = query_next_nodes(answer.outcome.as_ref(), cx).await;
    let mut answers: Vec<_> = std::iter::once(answer).chain(further).collect();
    // For the other backends, only the final outcome is shown.
    let finish = async |other: &mut v1::Outcome| {
        if let Some(end) = query_next_nodes(Some(other), cx).await.pop().and_then(|answer| answer.outcome) {
            *other = end;
        }
    };
    join_all(answers.iter_mut().flat_map(|answer| &mut answer.others).map(finish)).await;
    Ok(answers)
}

/// Queries the nodes that follow an outcome, until one is unreachable.
async fn query_next_nodes(first: Option<&v1::Outcome>, cx: &Context) -> Vec<v1::Explanation> {
    let mut answers: Vec<v1::Explanation> = Vec::new();
    while answers.len() + 1 < NODES_MAX
        && let Some(outcome) = answers.last().map_or(first, |answer| answer.outcome.as_ref()).cloned()
        && let Some(question) = outcome.question.filter(|_| !outcome.next.is_empty())
    {
        let asked = async { cx.node(&outcome.next).await?.get::<v1::Explanation>("explain", &query(&question)).await };
        match tokio::time::timeout(NODE_TIMEOUT, asked).await {
            Ok(Ok(answer)) => answers.push(answer),
            // The first response tells the user how to continue.
            Ok(Err(error)) => {
                eprintln!("skep: failed to query node {}: {error:#}", outcome.next);
                break;
            }
            Err(_) => {
                eprintln!("skep: node {} is not responding", outcome.next);
                break;
            }
        }
    }
    answers
}

fn query(question: &v1::ExplainRequest) -> [(&str, &str); 3] {
    let without_socket = if question.without_socket { "true" } else { "false" };
    [("source", &question.source), ("destination", &question.destination), ("without_socket", without_socket)]
}

/// Returns 0 if the connection succeeds, 1 if it fails, and 3 if a node on the path is unreachable.
pub(super) fn exit_code(answers: &[v1::Explanation]) -> ExitCode {
    match answers.last().and_then(|answer| answer.outcome.as_ref()) {
        Some(outcome) if outcome.question.is_some() => ExitCode::from(3),
        Some(outcome) if outcome.verdict == "forwarded" => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

pub(super) fn text(answers: &[v1::Explanation]) -> Text {
    let mut out = String::new();
    for (number, answer) in answers.iter().enumerate() {
        let node = if answer.node.is_empty() { String::new() } else { format!(", on node {}", answer.node) };
        let _ = writeln!(out, "{} to {}{node}\n", answer.source, answer.destination);
        let width = answer.steps.iter().map(|step| step.at.chars().count()).max().unwrap_or(0);
        for step in &answer.steps {
            let _ = writeln!(out, "  {:width$}  {}", step.at, step.decision);
            for entry in &step.entries {
                let _ = writeln!(out, "  {:width$}    {} {} = {}", "", entry.map, entry.key, entry.value);
            }
        }
        if let Some(outcome) = &answer.outcome {
            let _ = writeln!(out, "\n{}", sentence(outcome));
            if let Some(question) = outcome.question.as_ref().filter(|_| number + 1 == answers.len()) {
                let (node, source, destination) = (&outcome.next, &question.source, &question.destination);
                let _ = writeln!(out, "to continue on node {node}: skep net explain {source} {destination}");
            }
        }
        if !answer.others.is_empty() {
            let _ = writeln!(out, "with the other backends:");
            for other in &answer.others {
                let _ = writeln!(out, "  {}", sentence(other));
            }
        }
        out.push('\n');
    }
    Text::Plain(out)
}

fn sentence(outcome: &v1::Outcome) -> String {
    let to = format!("{} ({})", or_dash(&outcome.receiver), outcome.destination);
    let to = if outcome.receiver.is_empty() { outcome.destination.clone() } else { to };
    let policies = match outcome.policies.as_slice() {
        [] => String::new(),
        names => format!(", by {}", names.join(", ")),
    };
    match outcome.verdict.as_str() {
        "forwarded" if outcome.question.is_some() => format!("sent on to {to}"),
        "forwarded" => format!("forwarded to {to}"),
        verdict => format!("{verdict}: {}{policies}, on the way to {to}", outcome.reason),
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
        assert_eq!(exit_code(std::slice::from_ref(&answer)), ExitCode::from(3));
        assert_eq!(
            text(&[answer]).render(false),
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
