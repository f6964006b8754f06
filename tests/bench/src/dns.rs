//! Cluster DNS benchmark: one pod resolves Service names. Our DNS server, dnsmasq and unbound serve
//! the same names, and alternate within one run.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::json;
use skep_benchmark::{Plot, PlotKind, Results, Row, Unit, settings};
use skep_testkit::cluster::{Artifacts, Cluster, NODE};
use skep_testkit::{Process, stop_on_signals, stopping, wait_until};

const METHOD: &str = "One pod resolves the names of 1,000 Services. All servers run on its node, and have the same \
    records. `outstanding` is the number of queries in flight.";
/// The number of Services, and the pattern of their names.
const NAMES: usize = 1_000;
const PATTERN: &str = "web-{}.default.svc.cluster.local";
/// The baseline server.
const DNSMASQ: &str = "dnsmasq";
/// The ports of the other servers at the node's address.
const DNSMASQ_PORT: u16 = 5_301;
const UNBOUND_PORT: u16 = 5_302;
const WITHIN: Duration = Duration::from_secs(120);
/// Numbers of outstanding queries: 32 saturates the servers, and 1 measures lookup latency.
const OUTSTANDING: [u16; 2] = [32, 1];

#[derive(Deserialize)]
struct Measured {
    server: SocketAddr,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    lost: usize,
}

pub(crate) fn run(artifacts: &Artifacts, results: &mut Results) -> Result<()> {
    stop_on_signals()?;
    let cluster = Cluster::start("bench", artifacts, ([127, 0, 0, 1], 0).into())?;
    eprintln!("creating {NAMES} Services");
    let addresses = create_services(&cluster)?;
    let directory = tempfile::tempdir()?;
    let _others = [
        dnsmasq(&cluster, directory.path().into(), &addresses)?,
        unbound(&cluster, directory.path().into(), &addresses)?,
    ];
    let servers = [
        ("skep", SocketAddr::from(([10, 96, 0, 10], 53))),
        (DNSMASQ, SocketAddr::from((NODE, DNSMASQ_PORT))),
        ("unbound", SocketAddr::from((NODE, UNBOUND_PORT))),
    ];
    for outstanding in OUTSTANDING {
        eprintln!("queries from one pod, {outstanding} at a time");
        let measured = measure(&cluster, &servers.map(|(_, server)| server), outstanding)?;
        for (name, server) in servers {
            let mut add = |metric: &str, unit: Unit, value: fn(&Measured) -> f64| {
                let samples = measured
                    .iter()
                    .filter(|row| row.server == server)
                    .map(value)
                    .collect();
                results
                    .rows
                    .push(Row::new(name, metric, unit, samples).with("outstanding", outstanding));
            };
            add("queries", Unit::PerSecond, |row| row.per_second);
            add("query_p50", Unit::Microseconds, |row| row.p50_us);
            add("query_p99", Unit::Microseconds, |row| row.p99_us);
            add("queries_lost", Unit::Count, |row| row.lost as f64);
        }
    }
    let busy = || settings([("outstanding", OUTSTANDING[0])]);
    results.baseline = Some(DNSMASQ.to_owned());
    results.method = vec![METHOD.to_owned()];
    results.host.add_tool(DNSMASQ, "--version");
    results.host.add_tool("unbound", "-V");
    results.plots = vec![
        Plot::new(
            "queries",
            "Queries per second from one busy pod",
            "queries",
            PlotKind::Bars,
        )
        .at(busy()),
        Plot::new(
            "times",
            "Lookup latency for one busy pod",
            "query",
            PlotKind::Quantiles,
        )
        .at(busy()),
    ];
    cluster.stop()
}

/// Creates the Services, and returns their names with their addresses.
fn create_services(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let service = |number: usize| {
        let name = format!("web-{number}");
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name},
            "spec": {"ports": [{"port": 80}]},
        })
    };
    let list = json!({
        "apiVersion": "v1",
        "kind": "List",
        "items": (0..NAMES).map(service).collect::<Vec<_>>(),
    });
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), list.to_string())?;
    cluster.kubectl(&["create", "-f", &file.path().to_string_lossy()])?;
    let path = "jsonpath={range .items[*]}{.metadata.name} {.spec.clusterIP}{\"\\n\"}{end}";
    let text = cluster.kubectl(&["get", "services", "-o", path])?;
    let named = text
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(name, _)| name.starts_with("web-"));
    let all: Vec<_> = named
        .map(|(name, ip)| (PATTERN.replace("web-{}", name), ip.to_owned()))
        .collect();
    ensure!(all.len() == NAMES, "{} Services have an address", all.len());
    Ok(all)
}

fn dnsmasq(cluster: &Cluster, directory: PathBuf, names: &[(String, String)]) -> Result<Process> {
    let hosts = directory.join("hosts");
    fs::write(
        &hosts,
        names
            .iter()
            .map(|(name, ip)| format!("{ip} {name}\n"))
            .collect::<String>(),
    )?;
    let mut command = cluster.on_node("dnsmasq")?;
    command.args([
        "--keep-in-foreground",
        "--conf-file=/dev/null",
        "--no-resolv",
        "--no-hosts",
        "--user=root",
    ]);
    command.args([
        &format!("--addn-hosts={}", hosts.display()),
        &format!("--port={DNSMASQ_PORT}"),
    ]);
    command.args([
        &format!("--listen-address={NODE}"),
        "--bind-interfaces",
        "--local=/cluster.local/",
        "--pid-file=",
    ]);
    start(&mut command)
}

fn unbound(cluster: &Cluster, directory: PathBuf, names: &[(String, String)]) -> Result<Process> {
    let config = directory.join("unbound.conf");
    let data: String = names
        .iter()
        .map(|(name, ip)| format!("  local-data: \"{name}. 5 IN A {ip}\"\n"))
        .collect();
    let text = format!(
        "server:\n  interface: {NODE}@{UNBOUND_PORT}\n  access-control: 0.0.0.0/0 allow\n  username: \"\"\n  chroot: \"\"\n  \
         pidfile: \"\"\n  use-syslog: no\n  do-daemonize: no\n  num-threads: 1\n  \
         local-zone: \"cluster.local.\" static\n{data}remote-control:\n  control-enable: no\n"
    );
    fs::write(&config, text)?;
    start(cluster.on_node("unbound")?.arg("-c").arg(&config))
}

fn start(command: &mut Command) -> Result<Process> {
    Process::spawn(
        command.stdin(Stdio::null()).stdout(Stdio::null()),
        Duration::ZERO,
    )
}

/// Runs the client in a pod.
fn measure(cluster: &Cluster, servers: &[SocketAddr], outstanding: u16) -> Result<Vec<Measured>> {
    let name = format!("queries-{outstanding}");
    let mut args = vec!["run".to_owned(), name.clone()];
    args.extend(
        [
            "--image=skep-echo:v1",
            "--restart=Never",
            "--",
            "dns",
            "--pattern",
            PATTERN,
        ]
        .map(str::to_owned),
    );
    args.extend([
        format!("--names={NAMES}"),
        format!("--outstanding={outstanding}"),
    ]);
    args.extend(servers.iter().map(|server| format!("--server={server}")));
    cluster.kubectl(&args.iter().map(String::as_str).collect::<Vec<_>>())?;
    wait_until("the client pod", WITHIN, || {
        ensure!(!stopping(), "interrupted");
        let phase = cluster.kubectl(&["get", "pod", &name, "-o", "jsonpath={.status.phase}"])?;
        ensure!(
            phase != "Failed",
            "the pod failed: {}",
            cluster.kubectl(&["logs", &name])?
        );
        Ok(phase == "Succeeded")
    })?;
    let text = cluster.kubectl(&["logs", &name])?;
    serde_json::from_str(text.trim()).with_context(|| format!("parse {text}"))
}
