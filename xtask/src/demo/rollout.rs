//! The demo's rollout, under load from pods and from outside the cluster.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;
use skep_testkit::Process;
use skep_testkit::fleet::Fleet;

use super::{NODES, WITHIN, poll};
use crate::build::{self, Profile};
use crate::cluster::manifest;

const NODE_PORT: u16 = 30080;
const CLIENT_PODS: [&str; 2] = ["load-http", "load-udp"];

/// The outcome of the rollout.
#[derive(Default)]
pub(super) struct Rollout {
    /// The counts of each client.
    pub(super) clients: Vec<Counts>,
    /// The Service's backends in the kernel afterwards.
    pub(super) backends: usize,
}

/// A line of `skep-echo load`.
#[derive(Deserialize)]
pub(super) struct Counts {
    /// Connections, or datagrams.
    pub(super) requests: u64,
    /// Requests with a wrong or late response.
    pub(super) failed: u64,
    /// Failures by error message.
    pub(super) errors: BTreeMap<String, u64>,
}

/// Replaces all pods of the Deployment while clients send requests.
pub(super) fn run(fleet: &Fleet) -> Result<Rollout> {
    fleet.kubectl(&["apply", "-f", &manifest("load.yaml")])?;
    let log = tempfile::NamedTempFile::new()?;
    let target = format!("--target={}:{NODE_PORT}", fleet.address(NODES[0])?);
    let mut outside = fleet
        .router()
        .command(&build::binary("skep-echo", Profile::Dev).to_string_lossy())?;
    outside
        .args(["load", "--rate=50", &target])
        .stdout(log.reopen()?);
    let mut outside = Process::spawn(&mut outside, Duration::from_secs(10))?;
    for pod in CLIENT_PODS {
        poll("the load to start", WITHIN, || {
            Ok(counts_of(fleet, pod).ok())
        })?;
    }

    let old = fleet.kubectl(&["get", "pods", "--selector=app=echo", "-o", "name"])?;
    fleet.kubectl(&["set", "image", "deployment/echo", "echo=skep-echo:v2"])?;
    wait(fleet)?;
    fleet.kubectl(
        &["wait", "--for=delete", "--timeout=120s"]
            .into_iter()
            .chain(old.lines())
            .collect::<Vec<_>>(),
    )?;

    outside.stop()?;
    let mut clients = vec![decode_last(&fs::read_to_string(&log)?)?];
    for pod in CLIENT_PODS {
        // Only the next line covers the last change.
        let before = counts_of(fleet, pod)?.requests;
        let next = || Ok(Some(counts_of(fleet, pod)?).filter(|counts| counts.requests > before));
        clients.push(poll("the load's last counts", WITHIN, next)?);
    }
    fleet.kubectl(&["delete", "-f", &manifest("load.yaml"), "--wait=false"])?;
    let service = fleet.net(
        NODES[0],
        &["service", "get", "default/echo:http", "-o", "json"],
    )?;
    let backends = serde_json::from_str::<Value>(&service)?[0]["backends"]
        .as_array()
        .map_or(0, Vec::len);
    Ok(Rollout { clients, backends })
}

/// Waits until the Deployment's new pods are available.
pub(super) fn wait(fleet: &Fleet) -> Result<()> {
    fleet
        .kubectl(&["rollout", "status", "deployment/echo", "--timeout=120s"])
        .map(drop)
}

fn counts_of(fleet: &Fleet, pod: &str) -> Result<Counts> {
    decode_last(&fleet.kubectl(&["logs", pod, "--tail=1"])?)
}

fn decode_last(text: &str) -> Result<Counts> {
    let line = text.lines().last().context("the load printed nothing")?;
    serde_json::from_str(line).with_context(|| format!("parse {line}"))
}

#[cfg(test)]
mod tests {
    use super::decode_last;

    #[test]
    fn last_line_wins() {
        let lines = [
            r#"{"requests":1,"failed":0,"errors":{}}"#,
            r#"{"requests":7,"failed":1,"errors":{"late":1}}"#,
        ];
        assert_eq!(
            decode_last(&lines.join("\n"))
                .map(|counts| (counts.requests, counts.failed))
                .ok(),
            Some((7, 1))
        );
    }
}
