//! Finds resources that a node leaked from deleted pods.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde_json::Value;

use crate::cgroup2_root;
use crate::cluster::{Cluster, processes, read, state_dir};
use crate::fleet::Fleet;

impl Cluster {
    /// Describes each directory, mount and cgroup of an unknown pod, and any surplus of veths,
    /// addresses, network namespaces and shims over the pods that need one.
    ///
    /// # Errors
    /// The API server does not respond, or the node is not running.
    pub fn leaks(&self) -> Result<Vec<String>> {
        let pods = self.kubectl(&["get", "--raw", "/api/v1/pods"])?;
        find(
            &self.name,
            &state_dir(&self.name),
            self.node.command("ip")?,
            &pods,
        )
    }
}

impl Fleet {
    /// As [`Cluster::leaks`], for all nodes whose daemon runs and that are ready.
    ///
    /// # Errors
    /// The API server does not respond.
    pub fn leaks(&self) -> Result<Vec<String>> {
        let get = |what: &[&str]| self.kubectl(&[&["get", "--request-timeout=5s"], what].concat());
        let nodes = get(&["nodes", "--no-headers"])?;
        let pods = get(&["--raw", "/api/v1/pods"])?;
        let mut leaks = Vec::new();
        for node in self.nodes() {
            let is_ready = nodes.lines().any(|line| {
                line.split([' ', ','])
                    .filter(|word| !word.is_empty())
                    .take(2)
                    .eq([&*node, "Ready"])
            });
            if is_ready && UnixStream::connect(self.node_dir(&node).join("run/skep.sock")).is_ok() {
                let found = find(
                    &node,
                    &self.node_dir(&node),
                    self.on_node(&node, "ip")?,
                    &pods,
                )?;
                leaks.extend(found.iter().map(|leak| format!("{node}: {leak}")));
            }
        }
        Ok(leaks)
    }
}

/// `ip` runs on the node. `pods` is the API's list of all pods.
fn find(node: &str, state: &Path, mut ip: Command, pods: &str) -> Result<Vec<String>> {
    let cgroup = cgroup2_root()?.join(format!("skep-{node}"));
    let list: Value = serde_json::from_str(pods)?;
    let pods: Vec<&Value> = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|pod| pod["spec"]["nodeName"] == node)
        .collect();
    let uids: BTreeSet<&str> = pods.iter().copied().filter_map(uid_on_node).collect();
    let mountinfo = fs::read_to_string("/proc/self/mountinfo")?;
    let mounts = || {
        mountinfo
            .lines()
            .filter_map(|line| line.split(' ').nth(4))
            .map(Path::new)
    };

    let mut paths = Vec::new();
    // An earlier version has its pods' cgroups in `pods`.
    let classes = ["kubepods/burstable", "kubepods/besteffort"].map(|name| cgroup.join(name));
    let parents = ["pods", "kubepods"].map(|name| cgroup.join(name));
    for dir in parents.iter().chain(&classes).chain([&state.join("pods")]) {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let children = entries.map(|entry| entry.path());
        paths.extend(children.filter(|path| path.is_dir() && !classes.contains(path)));
    }
    paths.extend(
        mounts()
            .filter(|mount| {
                mount
                    .parent()
                    .is_some_and(|up| up.starts_with(state.join("pods")))
            })
            .map(Into::into),
    );
    let paths = paths.iter().map(|path| path.display().to_string());
    let mut leaks: Vec<String> = paths
        .filter(|path| !uids.iter().any(|uid| path.contains(uid)))
        .collect();

    let running = || {
        pods.iter().filter(|pod| {
            !matches!(
                pod["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            )
        })
    };

    let connected = running()
        .filter(|pod| pod["spec"]["hostNetwork"] != true)
        .count();
    let leases = fs::read_to_string(state.join("cni/leases.json")).unwrap_or_default();
    let is_shim = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.contains("shim"))
    };
    let interfaces = read(ip.args(["-brief", "link"]))?;
    let namespaces = mounts()
        .filter(|mount| mount.starts_with(state) && mount.iter().any(|part| part == "netns"));
    for (kind, count, most) in [
        (
            "veths",
            interfaces
                .lines()
                .filter(|line| line.starts_with("skp"))
                .count(),
            connected,
        ),
        (
            "addresses",
            leases.matches("containerId").count(),
            connected,
        ),
        (
            "network namespaces",
            namespaces.collect::<BTreeSet<_>>().len(),
            connected,
        ),
        (
            "shims",
            processes(&cgroup)?.into_iter().filter(is_shim).count(),
            running().count(),
        ),
    ] {
        leaks.extend((count > most).then(|| format!("{count} {kind} for {most} pods")));
    }
    Ok(leaks)
}

/// A static pod has another UID than its mirror.
fn uid_on_node(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["kubernetes.io/config.mirror"]
        .as_str()
        .or(pod["metadata"]["uid"].as_str())
}
