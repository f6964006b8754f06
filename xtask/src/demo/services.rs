//! The demo's many Services: their way into the kernels, and connections through them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_testkit::fleet::Fleet;
use skep_testkit::wait_until;

use super::{NODES, WITHIN};
use crate::up;

pub(super) const COUNT: usize = 2000;
const NAMESPACE: &str = "many";

/// How long the Services took, from the first request.
#[derive(Default)]
pub(super) struct Programming {
    /// Until kubectl had created the last one.
    pub(super) created: Duration,
    /// Until all had been read back from both kernels, each with its backend.
    pub(super) programmed: Duration,
    /// The mean time from the commit of a change until a node reported it in its kernel.
    pub(super) change_ms: f64,
}

#[derive(Deserialize)]
struct Frontend {
    name: String,
    backends: Vec<Value>,
}

#[derive(Deserialize)]
struct Connect {
    p50_us: f64,
}

/// Creates the Services, and waits until both kernels have them.
pub(super) fn create(fleet: &Fleet) -> Result<Programming> {
    let spec = json!({"selector": {"app": "backend"}, "ports": [{"port": 80, "targetPort": 8080}]});
    let service = |number| {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name(number)},
            "spec": spec,
        })
    };
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(
        &file,
        (1..=COUNT)
            .map(|number| service(number).to_string())
            .collect::<String>(),
    )?;

    let before = propagation(fleet)?;
    let start = Instant::now();
    fleet.kubectl(&[
        "create",
        "--namespace",
        NAMESPACE,
        "--validate=false",
        "-f",
        &file.path().to_string_lossy(),
    ])?;
    let created = start.elapsed();
    for node in NODES {
        wait_until(
            &format!("all Services in the kernel of {node}"),
            WITHIN,
            || {
                ensure!(!up::stopping(), "interrupted");
                let all: Vec<Frontend> =
                    serde_json::from_str(&fleet.net(node, &["service", "list", "-o", "json"])?)?;
                Ok(all
                    .iter()
                    .filter(|one| one.name.starts_with(NAMESPACE) && one.backends.len() == 1)
                    .count()
                    == COUNT)
            },
        )?;
    }
    let programmed = start.elapsed();
    let after = propagation(fleet)?;
    Ok(Programming {
        created,
        programmed,
        change_ms: (after.0 - before.0) / (after.1 - before.1) * 1e3,
    })
}

/// Returns the median `connect()` in microseconds: to the backend, to the first Service and to the
/// last.
pub(super) fn time_connect(fleet: &Fleet) -> Result<[f64; 3]> {
    let target = |object: &str, address: &str| {
        fleet.kubectl(&[
            "get",
            "--namespace",
            NAMESPACE,
            object,
            "-o",
            &format!("jsonpath=--target={address}"),
        ])
    };
    let service = |number| target(&format!("service/{}", name(number)), "{.spec.clusterIP}:80");
    let direct = target("pods", "{.items[0].status.podIP}:8080")?;
    let first = service(1)?;
    let last = service(COUNT)?;
    let rows = fleet.kubectl(&[
        "exec",
        "client",
        "--",
        "/skep-echo",
        "connect",
        "--count=1000",
        &direct,
        &first,
        &last,
    ])?;
    let rows: [Connect; 3] =
        serde_json::from_str(&rows).with_context(|| format!("parse {rows}"))?;
    Ok(rows.map(|row| row.p50_us))
}

/// Returns the command that explains a connection to the last Service, and its output.
pub(super) fn explain(fleet: &Fleet) -> Result<String> {
    let args = [
        "net",
        "--node",
        NODES[0],
        "explain",
        "default/client",
        &format!("{NAMESPACE}/{}", name(COUNT)),
    ];
    Ok(format!("$ skep {}\n{}", args.join(" "), fleet.skep(&args)?))
}

fn name(number: usize) -> String {
    format!("service-{number}")
}

/// The sum in seconds and the count of the server's histogram of propagation latencies.
fn propagation(fleet: &Fleet) -> Result<(f64, f64)> {
    let metrics = fleet.kubectl(&["get", "--raw", "/metrics"])?;
    let sample = |suffix: &str| {
        let name = format!("skep_network_propagation_duration_seconds_{suffix} ");
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(&name)?.parse().ok());
        value.with_context(|| format!("the server has no metric {name}"))
    };
    Ok((sample("sum")?, sample("count")?))
}
