//! Boot benchmark: from the daemon's start after a power cut until a node port answers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use skep_benchmark::{Results, Row, Unit};
use skep_testkit::Netns;
use skep_testkit::cluster::{Artifacts, Cluster, NODE, remove};

use crate::build::Profile;
use crate::cluster::{self, manifest};
use crate::shell::say;
use crate::up;

const ROUNDS: usize = 7;
/// The node port of `echo.yaml`.
const PORT: u16 = 30_080;
const PAUSE: Duration = Duration::from_millis(20);
const WITHIN: Duration = Duration::from_secs(120);

/// Measures this checkout, and an earlier `skep` in turns with it.
pub(crate) fn run(profile: Profile, former: Option<&Path>, results: &mut Results) -> Result<()> {
    up::stop_on_signals()?;
    let own = cluster::artifacts(profile)?;
    let former = former.map(|skep| ("former", Artifacts { skep: skep.to_owned(), ..own.clone() }));
    let subjects: Vec<_> = [("skep", own)].into_iter().chain(former).collect();
    let samples = measure(&subjects);
    for (subject, artifacts) in &subjects {
        remove(&name(subject), &artifacts.skep)?;
    }
    for ((subject, _), samples) in subjects.iter().zip(samples?) {
        results.rows.push(Row::new(subject, "boot_to_service", Unit::Milliseconds, samples));
    }
    results.baseline = subjects.get(1).map(|(subject, _)| (*subject).to_owned());
    Ok(())
}

fn name(subject: &str) -> String {
    format!("boot-{subject}")
}

fn measure(subjects: &[(&str, Artifacts)]) -> Result<Vec<Vec<f64>>> {
    let mut clusters = Vec::new();
    for (subject, artifacts) in subjects {
        let mut cluster = Cluster::start(&name(subject), artifacts, ([127, 0, 0, 1], 0).into())?;
        cluster.kubectl(&["apply", "-f", &manifest("echo.yaml")])?;
        cut_power(&mut cluster, subject)?;
        clusters.push(cluster);
    }
    let mut samples = vec![Vec::new(); subjects.len()];
    for round in (1..=ROUNDS).take_while(|_| !up::stopping()) {
        say(&format!("round {round} of {ROUNDS}"));
        for ((cluster, (subject, _)), samples) in clusters.iter_mut().zip(subjects).zip(&mut samples) {
            samples.push(boot(cluster)?.as_secs_f64() * 1e3);
            cut_power(cluster, subject)?;
        }
    }
    Ok(samples)
}

/// Waits for all pods, then kills the node's processes and unloads its eBPF programs.
fn cut_power(cluster: &mut Cluster, subject: &str) -> Result<()> {
    cluster.kubectl(&["rollout", "status", "deployment/echo", "--timeout=120s"])?;
    cluster.kill()?;
    cluster.kill_processes()?;
    fs::remove_dir_all(Path::new("/sys/fs/bpf/skep").join(name(subject))).context("remove the node's pins")
}

fn boot(cluster: &mut Cluster) -> Result<Duration> {
    let (outside, start) = (Netns::existing(cluster.outside.name()), Instant::now());
    // `wait_until` would pause for longer after a slow attempt.
    let wait = || {
        while !answers().unwrap_or(false) {
            ensure!(start.elapsed() < WITHIN, "the node port does not answer");
            thread::sleep(PAUSE);
        }
        Ok(start.elapsed())
    };
    thread::scope(|scope| {
        let client = scope.spawn(|| outside.enter(wait)?);
        cluster.restart()?;
        client.join().map_err(|_| anyhow!("the client panicked"))?
    })
}

fn answers() -> std::io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&(NODE, PORT).into(), PAUSE)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    Ok(stream.read(&mut [0])? == 1)
}
