//! The catalog in the chart's mode `observe`. `tests/upstream/observe.sh` installs that, and names
//! its cluster in `SKEP_UPSTREAM`.
//!
//! That cluster enforces no policies and has no ingress controller, so only `check` is asked about
//! their faults.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skep_testkit::cluster::{read, state_dir};
use tempfile::NamedTempFile;

use super::{Case, Catalog, Cluster, NAMESPACE, Response, Stage, Variant, eventually, text};
use crate::documentation::in_checkout;

/// A cluster of `tests/upstream/cluster.sh`.
struct Upstream {
    name: String,
    /// A copy, whose namespace the test changes.
    kubeconfig: NamedTempFile,
}

#[test]
fn faults_are_found_beside_kube_proxy() -> Result<()> {
    let stage = start(std::env::var("SKEP_UPSTREAM")?)?;
    let wanted = std::env::var("SKEP_FAULT").unwrap_or_default();
    eventually("check", || stage.check(&BTreeMap::new()))?;

    let catalog = Catalog::parse(Variant::Broken);
    let mut failures = Vec::new();
    for (number, entry) in catalog.entries().enumerate() {
        let name = format!("broken-{number}");
        let case: Case = serde_json::from_value(stage.fill(entry, &name))?;
        if case.needs_skep || !case.fault.contains(&wanted) {
            continue;
        }

        let objects = stage.fill(&json!(case.objects(&catalog)), &name);
        if let Err(error) = stage.with(&objects, || verify(&stage, &case)) {
            eprintln!("{name}: {}: {error:#}\n", case.fault);
            failures.push(format!("{name}: {}", case.fault));
        }
    }

    stage.kubectl(&format!("delete namespace {NAMESPACE} front"))?;
    assert!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// The reason of the failed flow that a fault causes, if it causes one.
pub(super) fn failure(case: &Case) -> Option<&str> {
    let usual = match case.reason.as_str() {
        "no_backend" | "no_local_backend" => "no_backend",
        "not_listening" => "reset",
        "rejected" => "unknown_port",
        "no_route" => "unanswered",
        _ => "",
    };
    Some(case.observed.as_deref().unwrap_or(usual)).filter(|it| !it.is_empty())
}

fn start(name: String) -> Result<Stage<Upstream>> {
    let kubeconfig = NamedTempFile::new()?;
    std::fs::copy(state_dir(&name).join("admin.kubeconfig"), &kubeconfig)?;
    let nodes = [1, 2].map(|number| format!("{name}-{number}.example"));
    let cluster = Upstream { name, kubeconfig };

    let address = |node: &String| {
        let field = "jsonpath={.status.addresses[0].address}";
        read(&mut cluster.kubectl(&["get", "node", node, "-o", field]))
    };
    let addresses = [address(&nodes[0])?, address(&nodes[1])?];
    let mut shared = Catalog::parse(Variant::Working).shared;
    shared.retain(|object| object["apiVersion"] == "v1");
    shared.push(json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {
            "name": "other",
            "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"},
        },
        "spec": {"controller": "example.com/other"},
    }));
    Stage::set_up(cluster, nodes, addresses, &shared)
}

fn verify(stage: &Stage<Upstream>, case: &Case) -> Result<()> {
    eventually("check", || stage.check(&case.check))?;
    let Some(reason) = failure(case) else {
        return Ok(());
    };
    let connection = case.connect.as_ref().and_then(|it| it.split_once(' '));
    let (client, url) = connection.context("the fault has no connection")?;

    eventually("flows", || {
        let earlier = failed_flows(stage, client)?;
        let response = stage.request(client, url)?;
        ensure!(response != Response::Success, "the connection works");

        // The kernel's drops have many names, which depend on its version.
        let mut new = failed_flows(stage, client)?;
        new.retain(|it| !earlier.contains(it) && !it.1.starts_with("kernel_"));
        let is_right = !new.is_empty() && new.iter().all(|it| it.1 == reason);
        ensure!(is_right, "expected {reason}, and got {new:?}");
        Ok(())
    })
}

/// The count and the reason of each failure of a client, and its destination.
fn failed_flows(stage: &Stage<Upstream>, client: &str) -> Result<Vec<(Value, String, Value)>> {
    let line = "net --cluster flows -o json --since=24h --verdict=refused,dropped -A";
    let output = read(&mut stage.cluster.skep(&Vec::from_iter(line.split(' '))))?;
    let flows: Result<Vec<Value>, _> = output.lines().map(serde_json::from_str).collect();
    let mut flows = flows?;
    flows.retain(|flow| match client {
        "outside" => text(&flow["source"]["ip"]).ends_with(".254"),
        pod => flow["source"]["pod"] == format!("{NAMESPACE}/{pod}"),
    });
    let describe = |flow: Value| {
        let ends = json!([flow["destination"]["ip"], flow["destination"]["port"]]);
        (
            flow["count"].clone(),
            text(&flow["reason"]).to_owned(),
            ends,
        )
    };
    Ok(flows.into_iter().map(describe).collect())
}

impl Upstream {
    fn command(&self, binary: &str, args: &[&str]) -> Command {
        let mut command = Command::new(binary);
        command.args(args).env("KUBECONFIG", self.kubeconfig.path());
        command
    }
}

impl Cluster for Upstream {
    fn kubectl(&self, args: &[&str]) -> Command {
        self.command("kubectl", args)
    }

    fn skep(&self, args: &[&str]) -> Command {
        self.command("skep", args)
    }

    fn busybox_outside(&self) -> Result<Command> {
        let mut command = Command::new(in_checkout("tests/upstream/cluster.sh"));
        command.args([&self.name, "exec", "outside", "busybox"]);
        Ok(command)
    }
}
