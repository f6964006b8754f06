//! Scale benchmark: a server with thousands of simulated nodes, compared with an earlier release.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result};
use skep_benchmark::{Aim, Results, settings};

use super::api;
use crate::build::Profile;
use crate::kubectl;

const PEER: &str = "former";

/// Runs `skep-bench` with the extra arguments `own`.
pub(crate) fn run(profile: Profile, peer: Option<&Path>, own: &[OsString], results: &mut Results) -> Result<()> {
    let (kubectl, peer) = (kubectl::path()?.display().to_string(), peer.map(|binary| binary.display().to_string()));
    let (mut args, largest) = (vec!["scale", "--kubectl", &kubectl], || settings([("nodes", 5_000)]));
    if let Some(peer) = &peer {
        results.host.add_tool(peer, "--version");
        results.baseline = Some(PEER.to_owned());
        results.aims.extend([
            Aim::new("skep", "replacement_rate").at(largest()).over(PEER).at_least(20.0),
            Aim::new("skep", "replacement_bytes").at(largest()).over(PEER).at_most(0.02),
            Aim::new("skep", "replacement_node_cpu").at(largest()).over(PEER).at_most(0.1),
            Aim::new("skep", "node_start_time").at(largest()).over(PEER).at_most(0.25),
        ]);
        args.extend(["--peer", peer]);
    }
    for arg in own {
        args.push(arg.to_str().context("an argument is not UTF-8")?);
    }
    results.aims.extend([
        Aim::new("skep", "server_rss").at(largest()).at_most(1.5 * 1024.0),
        Aim::new("skep", "restart_current_time").at(largest()).at_most(30_000.0),
    ]);
    api::measure(profile, &args, "skep", results)
}
