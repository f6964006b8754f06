//! API server benchmark: concurrent requests, lists, watches and memory, and the store's raw rate.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_benchmark::{Aim, Plot, PlotKind, Results};

use crate::build::{self, Profile};
use crate::paths;
use crate::shell::say;

/// The final number of pods. The development build would take minutes to create this many.
const PODS: usize = 100_000;
const PODS_DEV: usize = 20_000;
const PEER: &str = "kube-apiserver";

/// Runs `skep-bench`, which starts the server. `peer` is a kube-apiserver and its etcd.
pub(crate) fn run(profile: Profile, peer: Option<(&Path, &Path)>, results: &mut Results) -> Result<()> {
    if let Some((apiserver, etcd)) = peer {
        say("alternating between Skep and kube-apiserver, 64 connections");
        let [apiserver, etcd] = [apiserver, etcd].map(|program| program.display().to_string());
        results.host.add_tool(&apiserver, "--version");
        results.host.add_tool(&etcd, "--version");
        measure(profile, &["--peer", &apiserver, "--etcd", &etcd], "api", results)?;
        beside_peer(results);
        return Ok(());
    }
    say("Skep's API server, 64 connections");
    let pods = if profile == Profile::Release { PODS } else { PODS_DEV };
    measure(profile, &["--pods", &pods.to_string()], "api", results)?;
    say("creations with a webhook and with policies for other kinds");
    measure(profile, &["--admission"], "api", results)?;
    say("gets with revoked certificates");
    measure(profile, &["--revocation"], "api", results)?;
    let revoked = Aim::new("10000_revoked", "get_cpu").over("none_revoked").at_most(1.02);
    let aim = |subject: &str| Aim::new(subject, "create_cpu").over("no_admission").at_most(1.02);
    results.aims = vec![aim("webhook_for_others"), aim("1000_policies_for_others"), revoked];
    Ok(())
}

/// Runs the server under callgrind, and keeps the profiles beside the binary.
pub(crate) fn count_instructions(profile: Profile, results: &mut Results) -> Result<()> {
    let profiles = build::skep(profile).with_file_name("callgrind").display().to_string();
    say(&format!("counting instructions; the profiles go to {profiles}"));
    measure(profile, &["instructions", &profiles], "api", results)
}

/// Sets the targets relative to kube-apiserver, and their plots.
fn beside_peer(results: &mut Results) {
    results.baseline = Some(PEER.to_owned());
    let aim = |metric: &str| Aim::new("skep", metric).over(PEER);
    results.aims = vec![
        aim("create_by_1_rate").at_least(2.0),
        aim("create_rate").at_least(5.0),
        aim("get_rate").at_least(5.0),
        aim("list_time").at_most(0.2),
        aim("rss_idle").at_most(0.34),
    ];
    results.plots = [
        ("create", "Creations over 64 connections", "create_rate"),
        ("get", "Reads over 64 connections", "get_rate"),
        ("list", "List of 10,000 ConfigMaps", "list_time"),
        ("memory", "Memory after startup", "rss_idle"),
    ]
    .map(|(name, title, metric)| Plot::new(name, title, metric, PlotKind::Bars))
    .into();
}

/// Runs `skep-bench` against a profile's binary, and adds its results.
pub(super) fn measure(profile: Profile, args: &[&str], subject: &str, results: &mut Results) -> Result<()> {
    let skep = build::skep(profile);
    let mut command = Command::new(skep.with_file_name("skep-bench"));
    command.arg("--skep").arg(&skep).args(args).current_dir(paths::root());
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output().context("start skep-bench")?;
    ensure!(output.status.success(), "skep-bench failed with {}", output.status);
    Ok(results.add_lines(subject, &String::from_utf8_lossy(&output.stdout))?)
}
