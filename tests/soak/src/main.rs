//! The soak test: three servers and three nodes under load, with `kill -9`, partitions, full
//! disks and clock jumps at random. `docs/development/soak.md` describes the faults and the checks.
//!
//! Threads: one injects the faults of the control plane and one those of each node ([`faults`]),
//! one holds each TCP connection ([`connections`]), and the main thread samples resource usage
//! ([`trend`]). The writers ([`writes`]) and the pod churn ([`workload`]) are tokio tasks. They
//! share a [`Run`]. With `--aged`, the main thread runs [`aged`] instead.

#![forbid(unsafe_code)]

mod aged;
mod census;
mod connections;
mod daemon;
mod faults;
mod guarantees;
mod ledger;
mod report;
mod run;
mod trend;
mod workload;
mod writes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser;
use skep_testkit::cluster::{Artifacts, state_dir};
use skep_testkit::fleet::{Fleet, Options};

use crate::census::Census;
use crate::faults::Lane;
use crate::report::{Check, Format, Report};
use crate::run::{HOSTS, Run};

/// The size of each daemon's disk, plus that of the binary, which nodes copy as their CNI plugin.
const DISK_MIB: u32 = 320;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
const NODE_ARGS: [&str; 3] = [
    // As in the systemd unit.
    "--keep",
    // With the defaults, a node would refuse pods for most of the run, and kept logs would grow.
    "--eviction-pressure-transition-period=5s",
    "--kept-logs-mib=1",
];

/// Runs the soak test with binaries that are already built. `./x soak` builds them and calls this.
#[derive(Parser)]
#[command(name = "skep-soak", version)]
struct Args {
    /// The binary under test.
    #[arg(long, value_name = "FILE")]
    skep: PathBuf,
    /// The kubectl binary.
    #[arg(long, value_name = "FILE")]
    kubectl: PathBuf,
    /// The OCI archive of skep-echo:v1.
    #[arg(long, value_name = "FILE")]
    image: PathBuf,
    /// After a failure, logs are copied to NAME-SEED in this directory.
    #[arg(long, value_name = "DIR")]
    logs: PathBuf,
    /// Instead of injecting faults, fill each table and wrap each counter of one node.
    #[arg(long)]
    aged: bool,
    /// Stop after this many kills.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    kills: u32,
    /// The seed of the faults and the writes [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// The cluster's name.
    #[arg(long, default_value = "soak")]
    name: String,
    /// The format of the result.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

fn main() -> ExitCode {
    match start(&Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("soak: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether all checks passed. Dropping the [`Fleet`] removes the cluster.
fn start(args: &Args) -> Result<bool> {
    skep_testkit::stop_on_signals()?;
    let seed = args.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let skep =
        fs::canonicalize(&args.skep).with_context(|| format!("--skep {}", args.skep.display()))?;
    eprintln!(
        "soak: seed {seed}; logs are in {}",
        state_dir(&args.name).display()
    );
    let disk_mib = Some(DISK_MIB + u32::try_from(fs::metadata(&skep)?.len() >> 20)?);
    let artifacts = Artifacts {
        skep,
        kubectl: args.kubectl.clone(),
        images: Vec::new(),
    };
    let hosts = u8::try_from(HOSTS)?;
    let node_args = NODE_ARGS.map(str::to_owned).into();
    let options = Options {
        servers: hosts,
        nodes: hosts,
        node_args,
        disk_mib,
        has_clocks: true,
        ..Options::default()
    };
    let fleet = Fleet::start(
        &args.name,
        &artifacts,
        if args.aged {
            Options {
                disk_mib,
                ..aged::options()
            }
        } else {
            options
        },
    )?;
    fleet.load_image(&args.image)?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let run = Arc::new(Run::new(
        fleet,
        &args.name,
        seed,
        args.kills,
        runtime.handle().clone(),
    )?);
    let finished = if args.aged {
        aged::soak(&run)
    } else {
        soak(&run)
    };
    if let Err(error) = finished {
        run.violation(
            Check::Liveness,
            format!("the run did not finish: {error:#}"),
        );
    }
    let report = Report::of(&run);
    println!("{}", report.render(args.output)?);
    if !report.passed {
        let dir = args.logs.join(format!("{}-{seed}", args.name));
        keep_logs(&run, &args.name, &dir)?;
        eprintln!("soak: logs are kept in {}", dir.display());
    }
    eprintln!("soak: removing the cluster");
    Ok(report.passed)
}

fn soak(run: &Arc<Run>) -> Result<()> {
    let mut lanes = Lane::all(run)?;
    workload::create_servers(run)?;
    guarantees::establish(run)?;
    let routes = connections::routes(run)?;
    let connections = connections::open(run, &routes)?;
    let before = Census::take(run)?;
    thread::scope(|scope| {
        let _ends_threads = run.done.guard();
        for connection in connections {
            scope.spawn(move || connection.hold(run));
        }
        workload::create_churn(run)?;
        let churn = run.runtime.spawn(workload::churn(Arc::clone(run)));
        let writers: Vec<_> = (0..HOSTS)
            .map(|id| run.runtime.spawn(writes::write(Arc::clone(run), id)))
            .collect();
        inject_faults(run, &mut lanes)?;

        eprintln!("soak: faults have ended; checking the cluster");
        run.load_ended.set();
        run.runtime.block_on(churn)?;
        for writer in writers {
            run.runtime.block_on(writer)?.audit_all(run)?;
        }
        workload::remove_churn(run)?;
        before.check(run)?;
        guarantees::wait_for_address(run)?;
        guarantees::check_revocation(run, "all faults")?;
        connections::open(run, &routes).context("new connections after the faults")?;
        lanes.iter_mut().try_for_each(Lane::poll)
    })
}

/// Returns when the kills are done and all daemons have recovered.
fn inject_faults(run: &Run, lanes: &mut [Lane<'_>]) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = lanes
            .iter_mut()
            .map(|lane| scope.spawn(move || lane.inject()))
            .collect();
        let mut reported = Instant::now();
        while !threads.iter().all(|thread| thread.is_finished()) {
            thread::sleep(SAMPLE_INTERVAL);
            trend::sample(run);
            if reported.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("soak: {}", report::progress(run));
                reported = Instant::now();
            }
        }
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a fault injector panicked")?)
    })
}

fn keep_logs(run: &Run, name: &str, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    for entry in fs::read_dir(state_dir(name))?.flatten() {
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "log")
        {
            fs::copy(entry.path(), dir.join(entry.file_name()))?;
        }
    }
    for node in &run.nodes {
        let log = run.fleet().node_dir(node).join("containerd/containerd.log");
        fs::copy(log, dir.join(format!("{node}-containerd.log")))?;
    }
    let objects = run.fleet().kubectl(&[
        "get",
        "nodes,pods,events",
        "-o",
        "yaml",
        "--request-timeout=20s",
    ]);
    Ok(fs::write(
        dir.join("objects.yaml"),
        objects.unwrap_or_else(|error| format!("# {error:#}\n")),
    )?)
}
