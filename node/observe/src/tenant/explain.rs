//! Explains a connection as far as it stays in a namespace.

use std::collections::HashSet;
use std::net::IpAddr;

use tonic::Status;

use super::scope::{HIDDEN, Scope, address};
use crate::explain::split_protocol;
use crate::{InspectService, Query, v1};

pub(super) async fn answer(
    service: &InspectService,
    scope: Scope,
    query: &Query,
) -> Result<v1::Explanation, Status> {
    let [source, destination, without_socket] = ["source", "destination", "without_socket"]
        .map(|name| query.get(name).cloned().unwrap_or_default());
    let target = split_protocol(&destination).0.to_owned();
    if source.is_empty() || target.is_empty() {
        return Err(Status::invalid_argument(
            "source and destination are required",
        ));
    }

    scope.check(if source == "node" { "" } else { &source })?;
    scope.check(&target)?;

    let ends = [&source, &target].into_iter().filter_map(|it| address(it));
    let asked = own_addresses(service, &scope, ends.collect()).await?;
    let is_own = |end: &str| scope.owns(end) || address(end).is_some_and(|it| asked.contains(&it));
    let is_local = scope.has_pod(&source) || scope.pod_at(&source).is_some();

    // A pod of another namespace is never allowed as the source: the answer would reveal its egress
    // policy.
    let is_allowed =
        is_local || is_own(&target) && (is_own(&source) || is_host(service, &source).await?);
    if !is_allowed {
        return Err(Status::invalid_argument(format!(
            "the source must be a pod of namespace {} on this node, or a host that connects to the namespace",
            scope.namespace
        )));
    }

    let request = v1::ExplainRequest {
        source,
        destination,
        without_socket: without_socket == "true",
    };
    // A copy of the connection table would take some 50 MiB of the node.
    let full = service.explain(request, true).await?;

    // The path to a foreign destination would reveal its existence and its ingress policy.
    if !is_own(&target) {
        return Ok(egress_only(&scope, full, target, is_local));
    }

    let ends = full
        .outcome
        .iter()
        .chain(&full.others)
        .filter_map(|one| address(&one.destination))
        .collect();
    let own = own_addresses(service, &scope, ends).await?;
    Ok(redact(&scope, full, &own, is_local))
}

/// Those `candidates` that are the namespace's cluster IPs, or its pods on any node.
async fn own_addresses(
    service: &InspectService,
    scope: &Scope,
    candidates: Vec<IpAddr>,
) -> Result<HashSet<IpAddr>, Status> {
    let known = service.clone();
    let scope = scope.clone();
    let found = service.read(move |kernel| {
        let cluster_ips = kernel.cluster_ips()?;
        let mut own = HashSet::new();
        for candidate in candidates {
            let owner = match cluster_ips.get(&candidate) {
                Some(id) => kernel.service_name(*id)?,
                None => None,
            };
            let local = kernel.pod_name(candidate)?;
            let is_own = |name: Option<String>| name.is_some_and(|name| scope.owns(&name));
            if is_own(owner) || is_own(local.or_else(|| known.pod_at(candidate))) {
                own.insert(candidate);
            }
        }
        Ok(own)
    });
    found.await
}

/// Whether a source is the node, or an address that no pod can have.
async fn is_host(service: &InspectService, source: &str) -> Result<bool, Status> {
    let Some(source) = address(source).map(|it| it.to_canonical()) else {
        return Ok(source == "node");
    };
    let found = service.read(move |kernel| {
        let is_in_range = kernel
            .remotes()?
            .iter()
            .any(|row| row.pods && row.prefix.contains(&source));
        Ok(!is_in_range && kernel.pod_name(source)?.is_none())
    });
    found.await
}

/// The explanation for a destination in the namespace, whose backends may still be elsewhere.
fn redact(
    scope: &Scope,
    mut full: v1::Explanation,
    own: &HashSet<IpAddr>,
    is_local: bool,
) -> v1::Explanation {
    let is_inside =
        |one: &v1::Outcome| address(&one.destination).is_some_and(|it| own.contains(&it));
    let show = |one: v1::Outcome| match is_inside(&one) {
        true => v1::Outcome {
            policies: policies(scope, &one),
            receiver: hide_names(scope, &one.receiver),
            ..one
        },
        false => leaving(scope, &one, one.destination.clone(), is_local),
    };

    let others = std::mem::take(&mut full.others)
        .into_iter()
        .map(show)
        .collect();

    // The Service is the namespace's own, but its backend is not.
    if let Some(backend) = full
        .outcome
        .as_ref()
        .filter(|one| !is_inside(one))
        .map(|one| one.destination.clone())
    {
        return v1::Explanation {
            others,
            ..egress_only(scope, full, backend, is_local)
        };
    }

    let steps = full.steps.iter().map(|one| {
        step(
            &hide_names(scope, &one.at),
            &hide_names(scope, &one.decision),
        )
    });
    v1::Explanation {
        steps: steps.collect(),
        outcome: full.outcome.map(show),
        others,
        ..full
    }
}

/// The explanation for a destination outside the namespace. The answer does not depend on what is
/// there.
fn egress_only(
    scope: &Scope,
    full: v1::Explanation,
    destination: String,
    is_local: bool,
) -> v1::Explanation {
    let outcome = leaving(
        scope,
        &full.outcome.unwrap_or_default(),
        destination,
        is_local,
    );
    let decision = match outcome.reason.is_empty() {
        true => "does not drop it; the path outside the namespace is not shown",
        false => "drops it",
    };

    let v1::Explanation {
        source,
        destination,
        node,
        ..
    } = full;
    let steps = vec![step("egress policy", decision)];
    v1::Explanation {
        source,
        destination,
        node,
        steps,
        outcome: Some(outcome),
        ..v1::Explanation::default()
    }
}

/// The outcome of a connection that leaves the namespace. Only a drop by the client's own egress
/// policy is shown.
fn leaving(scope: &Scope, full: &v1::Outcome, destination: String, is_local: bool) -> v1::Outcome {
    let shown = v1::Outcome {
        destination,
        ..v1::Outcome::default()
    };

    if is_local && full.reason == "egress_policy" {
        let verdict = full.verdict.clone();
        let reason = full.reason.clone();
        return v1::Outcome {
            verdict,
            reason,
            policies: policies(scope, full),
            ..shown
        };
    }

    v1::Outcome {
        verdict: "forwarded".to_owned(),
        receiver: "outside the namespace".to_owned(),
        ..shown
    }
}

fn policies(scope: &Scope, outcome: &v1::Outcome) -> Vec<String> {
    outcome
        .policies
        .iter()
        .map(|name| {
            if scope.owns(name) {
                name.clone()
            } else {
                HIDDEN.to_owned()
            }
        })
        .collect()
}

/// A step without map entries, whose ids count the objects of all namespaces.
fn step(at: &str, decision: &str) -> v1::Step {
    v1::Step {
        at: at.to_owned(),
        decision: decision.to_owned(),
        ..v1::Step::default()
    }
}

/// Hides the names of cluster policies, and of objects in other namespaces.
fn hide_names(scope: &Scope, text: &str) -> String {
    let is_foreign = |word: &str| match word.split_once('/') {
        // Names are lowercase, unlike the protocol in `80/TCP`.
        Some((_, name)) => !scope.owns(word) && !name.starts_with(char::is_uppercase),
        None => word.starts_with("Admin:") || word.starts_with("Baseline:"),
    };
    text.split(' ')
        .map(|word| if is_foreign(word) { HIDDEN } else { word })
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_backend_elsewhere_looks_the_same_whatever_it_does() {
        let shown = |verdict: &str, reason: &str| {
            let outcome = json!({
                "verdict": verdict,
                "reason": reason,
                "destination": "10.42.0.6:80",
                "receiver": "secret/db",
                "policies": ["secret/deny"],
                "next": "secret",
                "listeners": [{"address": "secret", "protocol": "TCP"}],
            });
            let full = json!({
                "steps": [{"at": "secret/db", "decision": reason}],
                "outcome": outcome,
                "others": [outcome],
            });
            json!(redact(
                &Scope::example(),
                from_value(full).unwrap(),
                &HashSet::new(),
                true
            ))
            .to_string()
        };
        assert_eq!(shown("forwarded", ""), shown("refused", "not_listening"));
        assert_eq!(shown("forwarded", ""), shown("dropped", "ingress_policy"));
        let denied = shown("dropped", "egress_policy");
        assert!(
            denied.contains("egress_policy")
                && !(denied + &shown("forwarded", "")).contains("secret")
        );
    }

    #[test]
    fn only_own_names_remain() {
        let text = hide_names(
            &Scope::example(),
            "passed by Admin:x egress[0]; a/p and ab/p on 80/TCP",
        );
        assert_eq!(
            text,
            "passed by (hidden) egress[0]; a/p and (hidden) on 80/TCP"
        );
    }
}
