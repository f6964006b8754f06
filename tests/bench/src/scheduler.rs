//! Compares the scheduler with kube-scheduler, in whole control planes with simulated nodes.

mod kubelets;
mod turn;
mod workload;

use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;
use skep_benchmark::{Plot, PlotKind, Results, Turns, World, settings};

pub(crate) use kubelets::running;
use workload::{Scenario, Size, Workload};

const SUBJECTS: [&str; 2] = ["skep", "kube-scheduler"];
const METHOD: [&str; 2] = [
    "Each turn has a new `skep server` with simulated nodes, and all pods are pending before the scheduler starts. \
     kube-scheduler uses the same API server, without its limit of 50 requests per second.",
    "`pods_rate` counts bindings until all pods are bound or the turn times out. `pod_cpu` and `rss` include the \
     server. `latency` lasts from the creation of a pod to its binding, at the same `--rate` for both.",
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Cluster sizes, as `NODES:PODS`.
    #[arg(
        long,
        value_name = "NODES:PODS,…",
        value_delimiter = ',',
        default_value = "1000:10000,5000:50000"
    )]
    sizes: Vec<Size>,
    /// Scenarios to run.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "plain,spread,affinity,preemption,churn"
    )]
    scenarios: Vec<Scenario>,
    /// Number of rounds per measurement.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Timeout in seconds for a scheduler to bind all pods.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The pods per second that are created while the latency is measured. A scheduler that binds
    /// fewer gets no latency, because that would be the length of its queue.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

pub(crate) async fn run(
    skep: &Path,
    peer: &Path,
    args: &Args,
    results: &mut Results,
) -> Result<()> {
    results.method = METHOD.map(str::to_owned).into();
    results.baseline = Some(SUBJECTS[1].to_owned());
    for size in &args.sizes {
        for scenario in &args.scenarios {
            let workload = Workload {
                scenario: *scenario,
                size: *size,
            };
            let name = scenario
                .to_possible_value()
                .context("a scenario without a name")?
                .get_name()
                .to_owned();
            let mut world = World::new(settings([("nodes", size.nodes), ("pods", size.pods)]));
            world
                .settings
                .insert("scenario".to_owned(), name.as_str().into());
            // Each turn has a new server, so there is nothing to warm up.
            for turn in Turns::new(SUBJECTS.len(), args.rounds, results.seed)
                .filter(|turn| turn.round.is_some())
            {
                let subject = SUBJECTS[turn.subject];
                let peer = (turn.subject == 1).then_some(peer);
                eprintln!("{name}, {} nodes: {subject}", size.nodes);
                for (metric, unit, sample) in turn::measure(skep, peer, workload, args).await? {
                    world.add(subject, metric, unit, sample);
                }
            }
            let plot = Plot::new(
                &format!("{name}-{}", size.nodes),
                "Pods per second",
                "pods_rate",
                PlotKind::Bars,
            );
            results.plots.push(plot.at(world.settings.clone()));
            results.add(world);
        }
    }
    Ok(())
}
