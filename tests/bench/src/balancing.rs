//! Counts the connections that a dead node costs, behind Skep and behind kube-proxy.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_benchmark::{Results, Row, Unit};
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{Fleet, Options};
use skep_testkit::{Process, wait_until};

const METHOD: &str = "One of three nodes, with two of six backends, drops all packets. Three clients open 200 \
    connections a second each, at the same time: on a node of Skep, through a node port of Skep, and behind \
    kube-proxy.";
const BACKENDS: usize = 6;
/// Connections a second.
const RATE: u32 = 200;
/// Longer than the control plane takes to notice a dead node.
const OUTAGE_S: u32 = 70;
const WITHIN: Duration = Duration::from_secs(120);

pub(crate) fn run(artifacts: &Artifacts, kube_proxy: &Path, results: &mut Results) -> Result<()> {
    let fleet = Fleet::start(
        "bench-balancing",
        artifacts,
        Options {
            nodes: 3,
            ..Options::default()
        },
    )?;
    let nodes = fleet.nodes();
    let echo = artifacts
        .skep
        .with_file_name("skep-echo")
        .display()
        .to_string();
    let target = serve(&fleet, "even")?;
    let node_port = fleet.kubectl(&[
        "get",
        "service",
        "even",
        "-o",
        "jsonpath={.spec.ports[0].nodePort}",
    ])?;
    let outside = || fleet.router().command(&echo);
    let mut clients = vec![
        ("skep", fleet.on_node(&nodes[0], &echo)?, target.clone()),
        (
            "skep-node-port",
            outside()?,
            format!("{}:{node_port}", fleet.address(&nodes[1])?),
        ),
    ];
    let _proxy = fleet.start_kube_proxy(kube_proxy, &target)?;
    let answers = || {
        Ok(
            serde_json::from_slice::<Value>(&load(&mut outside()?, &target, 9).output()?.stdout)?["failed"]
                == 0,
        )
    };
    wait_until("kube-proxy to serve", WITHIN, answers)?;
    clients.push(("kube-proxy", outside()?, target));
    let mut running = Vec::new();
    for (subject, mut command, target) in clients {
        let (reader, writer) = std::io::pipe()?;
        let client = Process::spawn(
            load(&mut command, &target, RATE * OUTAGE_S).stdout(writer),
            Duration::ZERO,
        )?;
        running.push((subject, client, reader));
    }
    std::thread::sleep(Duration::from_secs(2));
    fleet.isolate(&nodes[2])?;
    for (subject, _client, reader) in running {
        let counts: Value = serde_json::from_str(
            &BufReader::new(reader)
                .lines()
                .next()
                .context("no counts")??,
        )?;
        let failed = counts["failed"].as_f64().context("no count")?;
        results.rows.push(Row::new(
            subject,
            "dead_node_failures",
            Unit::Count,
            vec![failed],
        ));
    }
    results.method = vec![METHOD.to_owned()];
    results.baseline = Some("kube-proxy".to_owned());
    Ok(())
}

/// Starts a Service with pods on the nodes in turn, and returns its address.
fn serve(fleet: &Fleet, name: &str) -> Result<String> {
    fleet.kubectl(&["create", "service", "nodeport", name, "--tcp=80:8080"])?;
    for (number, node) in (0..BACKENDS).zip(fleet.nodes().iter().cycle()) {
        let pod = format!("{name}-{number}");
        let labels = format!("--labels=app={name}");
        let overrides = format!("--overrides={}", json!({"spec": {"nodeName": node}}));
        fleet.kubectl(&[
            "run",
            &pod,
            "--image=skep-echo:v1",
            &labels,
            &overrides,
            "--",
            "serve",
        ])?;
    }
    let reachable = "--for=condition=network.skep.io/Reachable";
    fleet.kubectl(&[
        "wait",
        reachable,
        "pods",
        "-l",
        &format!("app={name}"),
        "--timeout=120s",
    ])?;
    fleet.kubectl(&[
        "get",
        "service",
        name,
        "-o",
        "jsonpath={.spec.clusterIP}:80",
    ])
}

fn load<'a>(echo: &'a mut Command, target: &str, count: u32) -> &'a mut Command {
    echo.args([
        "load",
        "--open-loop",
        "--target",
        target,
        "--rate",
        &RATE.to_string(),
        "--count",
        &count.to_string(),
    ]);
    echo.stdin(Stdio::null())
}
