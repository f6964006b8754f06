//! Measures the scheduler: its pure plan in this process, and whole control planes with simulated
//! nodes. `docs/guides/workloads/scheduling.md` describes the scenarios and the metrics.

mod kubelets;
mod plan;
mod turn;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use skep_benchmark::{Row, Turns, Unit};

pub(crate) use kubelets::running;
use workload::{Scenario, Size, Workload};

const SUBJECTS: [&str; 2] = ["skep", "kube-scheduler"];
/// The plan is quick, so it always gets enough rounds for an interval.
const PLAN_ROUNDS_MIN: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// kube-scheduler binary to compare with, on the same API server.
    #[arg(long)]
    peer: Option<PathBuf>,
    /// Cluster sizes, as `NODES:PODS`.
    #[arg(long, value_name = "NODES:PODS,…", value_delimiter = ',', default_value = "1000:10000,5000:50000")]
    sizes: Vec<Size>,
    /// Scenarios to run.
    #[arg(long, value_delimiter = ',', default_value = "plain,spread,affinity,preemption,churn")]
    scenarios: Vec<Scenario>,
    /// Number of rounds per measurement.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Timeout in seconds for a scheduler to bind all pods.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Measure only the pure plan, without a server.
    #[arg(long)]
    plan_only: bool,
}

/// Name, unit and value of a metric in one round.
type Measurement = (&'static str, Unit, f64);

pub(crate) async fn run(skep: &Path, args: &Args) -> Result<()> {
    for size in &args.sizes {
        for scenario in &args.scenarios {
            let workload = Workload { scenario: *scenario, size: *size };
            let name = scenario.to_possible_value().context("a scenario without a name")?.get_name().to_owned();
            let mut rows: Vec<Row> = Vec::new();
            let mut add = |subject: &str, (metric, unit, value): Measurement| {
                eprintln!("{name}, {} nodes: {subject} {metric} {value:.1}", size.nodes);
                match rows.iter_mut().find(|row| row.subject == subject && row.metric == metric) {
                    Some(row) => row.samples.push(value),
                    None => rows.push(Row::new(subject, metric, unit, vec![value])),
                }
            };
            for _ in 0..args.rounds.max(PLAN_ROUNDS_MIN) {
                add(SUBJECTS[0], ("plan_rate", Unit::PerSecond, plan::rate(workload)?));
            }
            let rounds = if args.plan_only { 0 } else { args.rounds };
            // Each turn has a new server, so there is nothing to warm up.
            for turn in Turns::new(1 + usize::from(args.peer.is_some()), rounds, Turns::seed())
                .filter(|turn| turn.round.is_some())
            {
                let peer = args.peer.as_deref().filter(|_| turn.subject == 1);
                let measurements = turn::measure(skep, peer, workload, Duration::from_secs(args.seconds)).await;
                let subject = SUBJECTS[turn.subject];
                measurements
                    .with_context(|| format!("{name}, {subject}"))?
                    .into_iter()
                    .for_each(|measurement| add(subject, measurement));
            }
            for row in rows {
                row.with("scenario", name.as_str()).with("nodes", size.nodes).with("pods", size.pods).print();
            }
        }
    }
    Ok(())
}
