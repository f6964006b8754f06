//! Measures the algorithms with a slow backend, and the connections that a dead node costs.
//! `docs/guides/networking/balancing.md` describes the method.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skep_benchmark::{Row, Unit};
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{Fleet, Options};
use skep_testkit::{Process, wait_until};

const ALGORITHMS: [&str; 3] = ["random", "round-robin", "least-connections"];
/// The milliseconds that each backend takes for a request. It answers one at a time.
const BUSY_MS: [u32; 6] = [5, 5, 5, 5, 5, 25];
/// Requests a second. An even share keeps the slow backend busy for five sixths of the time.
const RATE: u32 = 200;
const ROUNDS: usize = 5;
const ROUND_S: u32 = 5;
/// Longer than the control plane takes to notice a dead node.
const OUTAGE_S: u32 = 70;
const WITHIN: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary of kube-proxy to compare with.
    #[arg(long)]
    peer: Option<PathBuf>,
    #[arg(long)]
    kubectl: PathBuf,
    /// The archives of the test images.
    #[arg(long)]
    image: Vec<PathBuf>,
}

struct Run {
    fleet: Fleet,
    nodes: Vec<String>,
    echo: String,
}

pub(crate) fn run(skep: &Path, args: &Args) -> Result<()> {
    let artifacts = Artifacts { skep: skep.to_owned(), kubectl: args.kubectl.clone(), images: args.image.clone() };
    let fleet = Fleet::start("bench-balancing", &artifacts, Options { nodes: 3, ..Options::default() })?;
    let run = Run { nodes: fleet.nodes(), fleet, echo: skep.with_file_name("skep-echo").display().to_string() };
    run.slow_backend()?;
    run.dead_node(args.peer.as_deref())
}

impl Run {
    fn slow_backend(&self) -> Result<()> {
        let target = self.serve("slow", &BUSY_MS)?;
        let mut samples = ALGORITHMS.map(|_| Vec::new());
        for round in 0..ROUNDS {
            for at in (round..round + ALGORITHMS.len()).map(|at| at % ALGORITHMS.len()) {
                let annotation = format!("service.skep.io/lb-algorithm={}", ALGORITHMS[at]);
                self.fleet.kubectl(&["annotate", "--overwrite", "service", "slow", &annotation])?;
                self.fleet.skep(&["net", "wait", "service", "slow"])?;
                let mut client = self.fleet.on_node(&self.nodes[0], &self.echo)?;
                let counts: Value =
                    serde_json::from_slice(&load(&mut client, &target, RATE * ROUND_S).output()?.stdout)?;
                ensure!(counts["failed"] == 0, "requests failed: {counts}");
                samples[at].push(counts);
            }
        }
        for (algorithm, samples) in ALGORITHMS.iter().zip(samples) {
            for (metric, field) in [("slow_backend_p50", "p50_ms"), ("slow_backend_p99", "p99_ms")] {
                let values = samples.iter().filter_map(|counts| counts[field].as_f64()).collect();
                Row::new(algorithm, metric, Unit::Milliseconds, values).print();
            }
        }
        Ok(())
    }

    /// All clients run at the same time, while the last node drops all packets.
    fn dead_node(&self, kube_proxy: Option<&Path>) -> Result<()> {
        let (fleet, target) = (&self.fleet, self.serve("even", &[0; 6])?);
        let node_port = fleet.kubectl(&["get", "service", "even", "-o", "jsonpath={.spec.ports[0].nodePort}"])?;
        let outside = || fleet.router().command(&self.echo);
        let mut clients = vec![
            ("skep", fleet.on_node(&self.nodes[0], &self.echo)?, target.clone()),
            ("skep-node-port", outside()?, format!("{}:{node_port}", fleet.address(&self.nodes[1])?)),
        ];
        let proxy = kube_proxy.map(|binary| fleet.start_kube_proxy(binary, &target)).transpose()?;
        if proxy.is_some() {
            let answers = || {
                Ok(serde_json::from_slice::<Value>(&load(&mut outside()?, &target, 9).output()?.stdout)?["failed"] == 0)
            };
            wait_until("kube-proxy to serve", WITHIN, answers)?;
            clients.push(("kube-proxy", outside()?, target));
        }
        let mut running = Vec::new();
        for (subject, mut command, target) in clients {
            let (reader, writer) = std::io::pipe()?;
            let client = Process::spawn(load(&mut command, &target, RATE * OUTAGE_S).stdout(writer), Duration::ZERO)?;
            running.push((subject, client, reader));
        }
        std::thread::sleep(Duration::from_secs(2));
        fleet.isolate(&self.nodes[2])?;
        for (subject, _client, reader) in running {
            let counts: Value = serde_json::from_str(&BufReader::new(reader).lines().next().context("no counts")??)?;
            let failed = counts["failed"].as_f64().context("no count")?;
            Row::new(subject, "dead_node_failures", Unit::Count, vec![failed]).print();
        }
        Ok(())
    }

    /// Starts a Service with a pod for each of `busy_ms`, on the nodes in turn. Returns the
    /// address.
    fn serve(&self, name: &str, busy_ms: &[u32]) -> Result<String> {
        let fleet = &self.fleet;
        fleet.kubectl(&["create", "service", "nodeport", name, "--tcp=80:8080"])?;
        for ((number, busy_ms), node) in busy_ms.iter().enumerate().zip(self.nodes.iter().cycle()) {
            let (pod, labels) = (format!("{name}-{number}"), format!("--labels=app={name}"));
            let overrides = format!("--overrides={}", json!({"spec": {"nodeName": node}}));
            let serve = ["--", "serve", "--busy-ms", &busy_ms.to_string()];
            fleet.kubectl(&[&["run", &pod, "--image=skep-echo:v1", &labels, &overrides][..], &serve].concat())?;
        }
        let reachable = "--for=condition=network.skep.io/Reachable";
        fleet.kubectl(&["wait", reachable, "pods", "-l", &format!("app={name}"), "--timeout=120s"])?;
        fleet.kubectl(&["get", "service", name, "-o", "jsonpath={.spec.clusterIP}:80"])
    }
}

fn load<'a>(echo: &'a mut Command, target: &str, count: u32) -> &'a mut Command {
    echo.args(["load", "--open-loop", "--target", target, "--rate", &RATE.to_string(), "--count", &count.to_string()]);
    echo.stdin(Stdio::null())
}
