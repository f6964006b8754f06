//! Scheduler benchmark: the planning function alone, and full control planes with simulated nodes,
//! compared with kube-scheduler.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result};
use skep_benchmark::{Aim, Plot, PlotKind, Results, settings};

use super::api;
use crate::build::Profile;

const PEER: &str = "kube-scheduler";

/// Runs `skep-bench` with the extra arguments `own`.
pub(crate) fn run(profile: Profile, peer: Option<&Path>, own: &[OsString], results: &mut Results) -> Result<()> {
    let peer = peer.map(|program| program.display().to_string());
    let mut args = vec!["scheduler"];
    if let Some(peer) = &peer {
        results.host.add_tool(peer, "--version");
        results.baseline = Some(PEER.to_owned());
        results.aims.push(Aim::new("skep", "pods_rate").over(PEER).at_least(10.0));
        args.extend(["--peer", peer]);
    }
    for arg in own {
        args.push(arg.to_str().context("an argument is not UTF-8")?);
    }
    api::measure(profile, &args, "skep", results)?;
    let largest = || settings([("nodes", 5_000), ("pods", 50_000)]);
    results.aims.extend([
        Aim::new("skep", "plan_rate").at(largest()).at_least(20_000.0),
        Aim::new("skep", "latency_p99").at_most(50.0),
        Aim::new("skep", "rss").at(largest()).at_most(1.2 * 1024.0),
    ]);
    let rates = results.rows.iter().filter(|row| row.subject == "skep" && row.metric == "pods_rate");
    let plot = |row: &skep_benchmark::Row| {
        let (scenario, nodes) = (row.settings["scenario"].as_str().unwrap_or_default(), &row.settings["nodes"]);
        let title = format!("Pods per second: {scenario}, {nodes} nodes");
        Plot::new(&format!("{scenario}-{nodes}"), &title, "pods_rate", PlotKind::Bars).at(row.settings.clone())
    };
    results.plots = rates.map(plot).collect();
    Ok(())
}
