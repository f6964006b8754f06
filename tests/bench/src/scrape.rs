//! Compares the CPU time of scraping Skep's node with that of scraping upstream's kubelet.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use skep_benchmark::{Results, Unit, World, settings};
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{self, Fleet};
use skep_testkit::kubelet::{self, Kubelet};
use skep_testkit::scraper::Scraper;

use crate::server::cpu_of;

const PODS: usize = 100;
const PATHS: [&str; 4] = [
    "/metrics/cadvisor",
    "/stats/summary",
    "/metrics/resource",
    "/metrics",
];
const INTERVAL: Duration = Duration::from_secs(15);
/// The scrapes in one value. They cover a minute, in which the caches of both expire once.
const SCRAPES: u32 = 4;
const ROUNDS: usize = 3;
const METHOD: &str = "Each node has 100 pods with one container and a token volume. Every 15 seconds, each path is \
    requested with gzip. `scrape_cpu` is the CPU time of the daemon, containerd and the shims during a request, as \
    the mean of a minute. It leaves out the kubelet's sampling between requests. The path `all` is the sum.";

struct Subject<'a> {
    name: &'static str,
    scraper: Scraper<'a>,
    /// The daemon, its containerd, and the shims.
    pids: Vec<String>,
}

pub(crate) fn run(artifacts: &Artifacts, peer: &Path, results: &mut Results) -> Result<()> {
    let options = fleet::Options {
        nodes: 1,
        ..fleet::Options::default()
    };
    let fleet = Fleet::start("bench-scrape", artifacts, options)?;
    let node = fleet.find("1")?;
    let kubelet = Kubelet::start(&fleet, peer, &artifacts.images)?;
    start_pods(&fleet, &node)?;
    start_pods(&fleet, kubelet::NODE)?;

    let (theirs, ours) = runtime_processes(&fleet.node_dir(&node), &kubelet.socket)?;
    let subjects = [
        Subject {
            name: "skep",
            scraper: Scraper::new(&fleet, &node)?,
            pids: [ours, vec![fleet.node_pid(&node)?.to_string()]].concat(),
        },
        Subject {
            name: "kubelet",
            scraper: Scraper::new(&fleet, kubelet::NODE)?,
            pids: [theirs, vec![kubelet.pid().to_string()]].concat(),
        },
    ];

    let paths = PATHS.into_iter().chain(["all"]);
    let mut worlds = Vec::from_iter(paths.map(|path| World::new(settings([("path", path)]))));
    // Both measure volumes and layers for the first time in this minute.
    measure_minute(&subjects)?;
    for _ in 0..ROUNDS {
        for (subject, means_ms) in subjects.iter().zip(measure_minute(&subjects)?) {
            eprintln!("{}: {means_ms:.0?} ms", subject.name);
            let all = means_ms.into_iter().chain([means_ms.iter().sum()]);
            for (world, mean_ms) in worlds.iter_mut().zip(all) {
                world.add(subject.name, "scrape_cpu", Unit::Milliseconds, mean_ms);
            }
        }
    }
    worlds.into_iter().for_each(|world| results.add(world));
    results.method = vec![METHOD.to_owned()];
    results.baseline = Some(subjects[1].name.to_owned());
    Ok(())
}

fn start_pods(fleet: &Fleet, node: &str) -> Result<()> {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": "p"},
        "spec": {
            "nodeName": node,
            "containers": [{"name": "c", "image": "skep-pause:1"}],
        },
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": vec![pod; PODS]});
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, list.to_string())?;
    fleet.kubectl(&["create", "-f", &file.path().to_string_lossy()])?;
    fleet.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=10m",
        "pods",
        "--all",
    ])?;
    Ok(())
}

/// The containerd and shim processes below a node's directory: the kubelet's, then the others.
fn runtime_processes(dir: &Path, kubelet_socket: &Path) -> Result<(Vec<String>, Vec<String>)> {
    let names = |pid: &String, path: &Path| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let binary = command.split('\0').next().unwrap_or_default();
        let name = binary.rsplit('/').next().unwrap_or_default();
        name.starts_with("containerd") && command.contains(&format!("{}/", path.display()))
    };
    let entries = fs::read_dir("/proc")?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let kubelet_dir = kubelet_socket.parent().unwrap_or(kubelet_socket);
    Ok(pids
        .filter(|pid| names(pid, dir))
        .partition(|pid| names(pid, kubelet_dir)))
}

/// The mean CPU time of each subject for each path, in milliseconds.
fn measure_minute(subjects: &[Subject<'_>; 2]) -> Result<[[f64; PATHS.len()]; 2]> {
    let mut means_ms = [[0.0; PATHS.len()]; 2];
    for _ in 0..SCRAPES {
        let began = Instant::now();
        for (subject, means_ms) in subjects.iter().zip(&mut means_ms) {
            for (path, mean_ms) in PATHS.into_iter().zip(means_ms) {
                let before = subject.cpu_time()?;
                subject.scraper.get(path)?;
                let used = subject.cpu_time()?.saturating_sub(before);
                *mean_ms += used.as_secs_f64() * 1e3 / f64::from(SCRAPES);
            }
        }
        sleep(INTERVAL.saturating_sub(began.elapsed()));
    }
    Ok(means_ms)
}

impl Subject<'_> {
    fn cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|pid| cpu_of(pid)).sum()
    }
}
