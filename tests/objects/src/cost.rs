//! Searches for the objects that cost the most CPU time per byte, and measures how much they delay
//! another namespace.
//!
//! [`run`] is the entry. The search grows and changes the ordinary objects of `examples.yaml`, and
//! keeps the changes after which the cluster's processes used more CPU time. The measurement then
//! alternates between two phases: the tenant sends the worst objects, and then repeats the same
//! requests with ordinary objects of the same sizes.
//!
//! Threads: one for each of the tenant's clients, and one for each probe of the other namespace.

#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod case;
mod client;
mod cpu;
mod load;
mod pattern;
mod probe;
mod search;
mod stage;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use skep_e2e::TestCluster;
use skep_testkit::cluster::log_path;

use self::case::Case;
pub use self::case::Cost;
use self::cpu::Meter;
pub use self::load::Sent;
use self::load::{Load, Phase};
pub use self::probe::Delay;
use self::probe::{Probe, Samples};
use self::stage::Stage;
use crate::daemon;

/// How many times as long an operation may take beside the worst objects.
pub const RATIO_MAX: f64 = 3.0;

/// Settings of a run.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "cost")]
pub struct Options {
    /// Duration of the search. With 0, the objects of --from are replayed unchanged.
    #[arg(long, default_value_t = 180)]
    pub search_seconds: u32,
    /// Start from these files of an earlier run, instead of from ordinary objects.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub from: Vec<PathBuf>,
    /// Search only these kinds, such as `Ingress,Service`.
    #[arg(long, value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// The seed of the search. Measured times also steer it, so runs differ [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Number of kinds whose worst object is written. Half as many objects get HTTP requests.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    pub worst: u8,
    /// Concurrent dry runs or HTTP requests for each object.
    #[arg(long, default_value_t = 2)]
    pub clients: u8,
    /// Rounds of the measurement. With 0, the run ends after the search.
    #[arg(long, default_value_t = 3)]
    pub rounds: u8,
    /// Duration of each of the two phases of a round.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..))]
    pub phase_seconds: u16,
    /// Directory for the found objects, the report and the daemon's log [default: a temporary one]
    #[arg(long, value_name = "DIRECTORY")]
    pub out: Option<PathBuf>,
    /// The name of the cluster. Runs with different names can share a machine.
    #[arg(long, default_value = "fuzz-cost")]
    pub name: String,
}

/// The results of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The costliest object from each start, worst first.
    pub found: Vec<Found>,
    /// The tenant's requests with ordinary objects.
    pub sent_ordinary: Sent,
    /// The tenant's requests with the worst objects.
    pub sent_worst: Sent,
    /// The operations of the other namespace.
    pub operations: Vec<Operation>,
}

/// An object that the search found.
#[derive(Debug, Serialize)]
pub struct Found {
    /// Its file in the output directory, without `.json`.
    pub name: String,
    /// Its cost in the search.
    pub cost: Cost,
    /// Whether the measurement used it.
    pub is_applied: bool,
}

/// The durations of one operation of the other namespace.
#[derive(Debug, Serialize)]
pub struct Operation {
    /// Such as `DNS query`.
    pub name: &'static str,
    /// Beside ordinary objects.
    pub ordinary: Delay,
    /// Beside the worst objects.
    pub worst: Delay,
    /// The quotient of the means.
    pub ratio: f64,
}

impl Operation {
    /// Whether it always succeeded in the end, and within [`RATIO_MAX`].
    #[must_use]
    pub fn passes(&self) -> bool {
        self.ratio <= RATIO_MAX && self.ordinary.timeouts + self.worst.timeouts == 0
    }
}

/// Starts a cluster as [`crate::run`] does, searches and measures. Progress goes to standard error.
///
/// # Errors
/// The daemon has exited or panicked, or stays busy after the tenant's objects were deleted.
pub fn run(options: &Options) -> Result<Report> {
    let from = options
        .from
        .iter()
        .map(|path| Case::read(path))
        .collect::<Result<Vec<_>>>()?;
    ensure!(
        options.search_seconds > 0 || !from.is_empty(),
        "--search-seconds 0 needs --from"
    );
    let out = match &options.out {
        Some(out) => out.clone(),
        None => tempfile::Builder::new()
            .prefix("skep-fuzz-")
            .tempdir()?
            .keep(),
    };
    std::fs::create_dir_all(out.join("objects"))
        .with_context(|| format!("create {}", out.display()))?;
    eprintln!(
        "the objects, the report and the daemon's log go to {}",
        out.display()
    );
    let mut test = TestCluster::start(&options.name)?;
    let mut meter = Meter::new(test.cluster.process().id());
    let report = Stage::create(&test.cluster, &options.name).and_then(|stage| {
        let cases = search::run(&stage, &mut meter, options, from, &out)?;
        let report = measure(&stage, &mut meter, options, &cases)?;
        std::fs::write(out.join("report.json"), serde_json::to_vec_pretty(&report)?)?;
        Ok(report)
    });
    // The daemon may be too busy to stop. An error means that it has exited.
    let _exited = test.cluster.kill();
    let log = std::fs::read(log_path(&options.name))?;
    std::fs::write(out.join("daemon.log"), &log)?;
    String::from_utf8_lossy(&log)
        .lines()
        .try_for_each(daemon::check_line)?;
    report
}

fn measure(stage: &Stage, meter: &mut Meter, options: &Options, cases: &[Case]) -> Result<Report> {
    let applied = match options.search_seconds {
        0 => cases.iter().collect(),
        _ => search::worst(cases, options.worst.into()),
    };
    let found = |case: &Case| Found {
        name: case.name(),
        cost: case.cost,
        is_applied: applied.contains(&case),
    };
    let mut report = Report {
        found: cases.iter().map(found).collect(),
        ..Report::default()
    };
    let [mut ordinary, mut worst] = [(); 2].map(|()| Probe::ALL.map(Samples::new));
    let phase = Duration::from_secs(options.phase_seconds.into());
    for round in 1..=options.rounds {
        let load = Load::new(stage, &applied, round.into(), options.clients.into())?;
        load.prepare(Phase::Worst)?;
        meter.settle_fully()?;
        let log = probe::during(stage, &mut worst, || {
            load.send_worst(phase, &mut report.sent_worst)
        })?;
        load.prepare(Phase::Ordinary)?;
        meter.settle_fully()?;
        probe::during(stage, &mut ordinary, || {
            load.send_ordinary(&log, &mut report.sent_ordinary)
        })?;
        report.operations = ordinary
            .iter()
            .zip(&worst)
            .map(|(ordinary, worst)| compare(ordinary, worst))
            .collect();
        let ratios: Vec<_> = report
            .operations
            .iter()
            .map(|it| format!("{} {:.1}", it.name, it.ratio))
            .collect();
        eprintln!(
            "ratios after round {round} of {}: {}",
            options.rounds,
            ratios.join(", ")
        );
    }
    Ok(report)
}

fn compare(ordinary: &Samples, worst: &Samples) -> Operation {
    let name = worst.probe.name();
    let ordinary = ordinary.delay();
    let worst = worst.delay();
    Operation {
        name,
        ordinary,
        worst,
        ratio: worst.mean_ms / ordinary.mean_ms,
    }
}
