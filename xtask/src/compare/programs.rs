//! Runs statsd, syslog, QUIC and a transparent proxy from Debian's packages on two nodes, while
//! their backends start late, are rolled out, and all disappear.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_testkit::fleet::{Fleet, Options};

use crate::build::{self, Profile};
use crate::debian::{self, Recipe};
use crate::demo::poll;
use crate::shell::say;
use crate::{cluster, up};

const RECIPES: [Recipe; 4] = [
    Recipe {
        name: "docker.io/library/debian-statsd:1",
        packages: &["collectd-core", "python3-statsd", "python3-aiodogstatsd"],
    },
    Recipe {
        name: "docker.io/library/debian-syslog:1",
        packages: &["rsyslog", "bsdutils"],
    },
    Recipe {
        name: "docker.io/library/debian-quic:1",
        packages: &["ngtcp2-server", "ngtcp2-client", "openssl"],
    },
    Recipe {
        name: "docker.io/library/debian-proxy:1",
        packages: &["haproxy", "iptables"],
    },
];
const MANIFESTS: [&str; 2] = [include_str!("backends.yaml"), include_str!("clients.yaml")];
/// The names that the clients put into their messages.
const CLIENTS: [&str; 9] = [
    "pod.statsd",
    "pod.aiodogstatsd",
    "pod.logger",
    "pod.quic",
    "host.statsd",
    "host.aiodogstatsd",
    "host.logger",
    "host.quic",
    "mesh.haproxy",
];
const WITHIN: Duration = Duration::from_secs(120);

/// The numbers of the messages that were served, by client.
type Served = BTreeMap<&'static str, BTreeSet<u32>>;

pub(super) fn run() -> Result<()> {
    build::run(Profile::Dev)?;
    let archive = debian::images("programs", &RECIPES)?;
    let out = tempfile::tempdir()?;
    up::stop_on_signals()?;
    let fleet = Fleet::start(
        "programs",
        &cluster::artifacts(Profile::Dev)?,
        Options::default(),
    )?;
    fleet.load_image(&archive)?;
    let manifest = tempfile::NamedTempFile::new()?;
    fs::write(
        &manifest,
        MANIFESTS
            .join("---\n")
            .replace("OUT_DIR", &out.path().to_string_lossy()),
    )?;
    fleet.kubectl(&["apply", "-f", &manifest.path().to_string_lossy()])?;
    fleet.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "pods",
        "-l",
        "app=clients",
        "--timeout=120s",
    ])?;

    let change = |what: &str, command: &str| {
        say(what);
        change(&fleet, out.path(), command).with_context(|| what.to_owned())
    };
    let first = change(
        "the backends start after their clients",
        "scale --replicas=2",
    )?;
    change("the first rollout", "rollout restart")?;
    let last = change("the second rollout", "rollout restart")?;
    change("all backends stop", "scale --replicas=0")?;
    change("the backends return", "scale --replicas=2")?;

    println!(
        "{}\n\n{:<20} {:>8} {:>8}",
        debian::versions(&RECIPES)?,
        "in the rollouts",
        "sent",
        "lost"
    );
    let mut failed = Vec::new();
    for (client, numbers) in served(out.path(), |_| true)? {
        let sent = first[client]..=last[client];
        let lost = sent
            .clone()
            .filter(|number| !numbers.contains(number))
            .count();
        println!("{client:<20} {:>8} {lost:>8}", sent.count());
        failed.extend((lost > 0).then_some(client));
    }
    ensure!(
        failed.is_empty(),
        "messages were lost: {}",
        failed.join(", ")
    );
    Ok(())
}

/// Runs a kubectl command for the backends, and waits until the old ones are gone and the new ones,
/// if any, have served all clients. Returns each client's latest number.
fn change(fleet: &Fleet, out: &Path, command: &str) -> Result<BTreeMap<&'static str, u32>> {
    let old = fleet.kubectl(&["get", "pods", "-l", "app=backends", "-o", "name"])?;
    fleet.kubectl(
        &command
            .split(' ')
            .chain(["deployment/backends"])
            .collect::<Vec<_>>(),
    )?;
    fleet.kubectl(&["rollout", "status", "deployment/backends", "--timeout=120s"])?;
    old.lines().try_for_each(|pod| {
        fleet
            .kubectl(&["wait", "--for=delete", "--timeout=120s", pod])
            .map(drop)
    })?;
    let mut latest = BTreeMap::new();
    let new = fleet.kubectl(&["get", "pods", "-l", "app=backends", "-o", "name"])?;
    let waited = poll("all clients", WITHIN, || {
        let served = served(out, |pod| new.contains(pod))?;
        latest = served
            .iter()
            .filter_map(|(client, numbers)| Some((*client, *numbers.last()?)))
            .collect();
        Ok((new.is_empty() || latest.len() == CLIENTS.len()).then_some(()))
    });
    waited.with_context(|| format!("served only {:?}", latest.keys()))?;
    Ok(latest)
}

/// Reads the files of some backend pods.
fn served(out: &Path, includes: impl Fn(&str) -> bool) -> Result<Served> {
    let mut text = String::new();
    for file in fs::read_dir(out)? {
        let file = file?;
        if includes(&file.file_name().to_string_lossy()) {
            text += &fs::read_to_string(file.path())?;
        }
    }
    let numbers = |client: &str| {
        let number = |line: &str| {
            line.split_once(&format!("{client}@"))?
                .1
                .split(['"', ' '])
                .next()?
                .parse()
                .ok()
        };
        text.lines().filter_map(number).collect()
    };
    Ok(CLIENTS.map(|client| (client, numbers(client))).into())
}
