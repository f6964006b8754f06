//! The parts of a connection's path, and how they are printed.

use std::fmt::Write as _;
use std::process::ExitCode;

use serde::Serialize;
use skep_inspect::v1;

use crate::output::cell::or_dash;
use crate::output::text::WIDTH_MAX;
use crate::query::context::EXIT_PARTIAL;

/// A part of the path: one node's decisions, or a failed lookup.
#[derive(Clone, Serialize)]
pub(super) struct Leg {
    #[serde(flatten)]
    pub(super) answer: v1::Explanation,
    /// The mistakes behind a failure, with their remedies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) causes: Vec<String>,
}

impl From<v1::Explanation> for Leg {
    fn from(answer: v1::Explanation) -> Self {
        Self {
            answer,
            causes: Vec::new(),
        }
    }
}

pub(super) fn step(at: &str, decision: String) -> v1::Step {
    v1::Step {
        at: at.to_owned(),
        decision,
        entries: Vec::new(),
    }
}

pub(super) fn refused(reason: &str, destination: &str) -> v1::Outcome {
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

/// Whether the client gets an error or no answer.
pub(super) fn has_failed(outcome: &v1::Outcome) -> bool {
    !matches!(outcome.verdict.as_str(), "forwarded" | "answered" | "waits")
}

pub(super) fn exit_code(legs: &[Leg]) -> ExitCode {
    // The client may get any backend, and which one is traced first is left to chance.
    let passes = |Leg { answer, causes }: &Leg| {
        let mut outcomes = answer.outcome.iter().chain(&answer.others);
        answer.outcome.is_some() && causes.is_empty() && !outcomes.any(has_failed)
    };
    match legs
        .last()
        .and_then(|leg| leg.answer.outcome.as_ref()?.question.as_ref())
    {
        _ if !legs.iter().all(|leg| passes(leg) && leg.causes.is_empty()) => ExitCode::FAILURE,
        Some(_) => ExitCode::from(EXIT_PARTIAL),
        None => ExitCode::SUCCESS,
    }
}

pub(super) fn text(legs: &[Leg]) -> String {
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

pub(super) fn sentence(outcome: &v1::Outcome) -> String {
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
        let without_others = v1::Explanation {
            others: Vec::new(),
            ..answer.clone()
        };
        assert_eq!(exit_code(&[without_others.into()]), ExitCode::from(3));
        let legs = [Leg::from(answer)];
        assert_eq!(exit_code(&legs), ExitCode::FAILURE);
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
