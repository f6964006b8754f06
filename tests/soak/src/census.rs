//! Counts what pods and Services occupy, before the churn and after it has been deleted.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skep_testkit::fleet::Fleet;

use crate::report::Check;
use crate::run::Run;
use crate::workload::kubectl;

/// Maps whose entries belong to flows, and expire or are evicted, or move between nodes.
const FLOW_MAPS: [&str; 8] = [
    "AFFINITY",
    "ANNOUNCED",
    "CONNTRACK",
    "FRAGMENTS",
    "RECENT",
    "SESSIONS",
    "TRAFFIC",
    "UDP_ORIGIN",
];
const RESOURCES: [&str; 5] = [
    "pods",
    "replicasets",
    "services",
    "endpointslices",
    "ipaddresses",
];

/// Counts by description, such as "soak-1: interfaces".
pub(crate) struct Census(BTreeMap<String, u64>);

impl Census {
    pub(crate) fn take(run: &Run) -> Result<Self> {
        run.eventually("a census", || Self::try_take(run))
    }

    /// Reports each count that does not return to this census, and each node whose eBPF maps differ
    /// from the API's objects.
    pub(crate) fn check(&self, run: &Run) -> Result<()> {
        let settled = run.eventually("the nodes to release everything", || {
            let mut leaks = self.exceeded_by(&Self::try_take(run)?);
            leaks.extend(run.fleet().leaks()?);
            ensure!(leaks.is_empty(), "{}", leaks.join("; "));
            Ok(())
        });
        run.check_interrupt()?;
        run.tally().counts_compared = self.0.len();
        if let Err(error) = settled {
            run.violation(Check::Leaks, format!("{error:#}"));
        }
        Ok(())
    }

    fn try_take(run: &Run) -> Result<Self> {
        let mut counts = BTreeMap::new();
        for resource in RESOURCES {
            counts.insert(
                resource.to_owned(),
                lines(&kubectl(run, &["get", resource, "-o", "name"])?),
            );
        }
        for node in &run.nodes {
            let of_node = count_node(&run.fleet(), node).with_context(|| node.clone())?;
            counts.extend(
                of_node
                    .into_iter()
                    .map(|(what, count)| (format!("{node}: {what}"), count)),
            );
        }
        run.note(&format!("census: {counts:?}"));
        Ok(Self(counts))
    }

    fn exceeded_by(&self, later: &Self) -> Vec<String> {
        let counts = later
            .0
            .iter()
            .map(|(what, after)| (what, self.0.get(what).copied().unwrap_or(0), *after));
        let grown = counts.filter(|(_, before, after)| after > before);
        grown
            .map(|(what, before, after)| format!("{what} grew from {before} to {after}"))
            .collect()
    }
}

fn count_node(fleet: &Fleet, node: &str) -> Result<Vec<(String, u64)>> {
    stdout(fleet.on_node(node, "skep")?.args(["net", "verify"]))?;
    let dir = fleet.node_dir(node);
    let ip = |args: &[&str]| {
        stdout(fleet.on_node(node, "ip")?.arg("-oneline").args(args)).map(|text| lines(&text))
    };
    let ctr = |what: &str| {
        let mut command = Command::new("ctr");
        command
            .arg("--address")
            .arg(dir.join("run/containerd.sock"))
            .args(["--namespace", "k8s.io", what, "list"]);
        // Without the header.
        stdout(&mut command).map(|text| lines(&text).saturating_sub(1))
    };
    let net = |what: &str| {
        anyhow::Ok(serde_json::from_str::<Vec<Value>>(
            &fleet.net(node, &[what, "list", "-o", "json"])?,
        )?)
    };
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let mounts = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .filter(|at| Path::new(at).starts_with(&dir));
    // With cgroup v1, each controller has a hierarchy.
    let hierarchies = fs::read_dir("/sys/fs/cgroup")?
        .flatten()
        .map(|entry| entry.path());
    let cgroups = hierarchies
        .chain(["/sys/fs/cgroup".into()])
        .map(|root| root.join(format!("skep-{node}/kubepods")));
    let counts = [
        ("interfaces", ip(&["link"])?),
        ("routes", ip(&["-4", "route"])?),
        (
            "allocated addresses",
            fs::read_to_string(dir.join("cni/leases.json"))?
                .matches("containerId")
                .count() as u64,
        ),
        ("containers and sandboxes", ctr("containers")?),
        ("tasks", ctr("tasks")?),
        ("snapshots", ctr("snapshots")?),
        ("mounts", mounts.count() as u64),
        (
            "cgroups",
            cgroups.map(|cgroup| walk(&cgroup, Path::is_dir)).sum(),
        ),
        (
            "pod directories",
            fs::read_dir(dir.join("pods"))?.count() as u64,
        ),
        (
            "pinned eBPF objects",
            walk(&Path::new("/sys/fs/bpf/skep").join(node), Path::is_file),
        ),
        ("attached eBPF programs", net("prog")?.len() as u64),
    ];
    let mut counts: Vec<_> = counts
        .into_iter()
        .map(|(what, count)| (what.to_owned(), count))
        .collect();
    // A count that is always zero would look in the wrong place.
    ensure!(
        counts.iter().all(|(_, count)| *count > 0),
        "a count is zero: {counts:?}"
    );
    for map in net("map")? {
        let name = map["name"].as_str().context("a map has no name")?;
        if let Some(entries) = map["entries"]
            .as_u64()
            .filter(|_| !FLOW_MAPS.contains(&name))
        {
            counts.push((format!("entries of map {name}"), entries));
        }
    }
    Ok(counts)
}

/// The number of paths below `dir` that `counts` accepts.
fn walk(dir: &Path, counts: fn(&Path) -> bool) -> u64 {
    let paths = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    paths
        .map(|path| {
            u64::from(counts(&path))
                + if path.is_dir() {
                    walk(&path, counts)
                } else {
                    0
                }
        })
        .sum()
}

fn lines(text: &str) -> u64 {
    text.lines().count() as u64
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("start {}", command.get_program().display()))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let args: Vec<_> = command.get_args().collect();
    ensure!(
        output.status.success(),
        "{args:?} failed: {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(text)
}
