//! Joins the networks of two clusters on this machine, for IPv4. Either may have upstream's
//! binaries.

use std::process::Command;

use anyhow::{Context as _, Result};

use super::switch::Switch;
use crate::cluster::{Artifacts, kubeconfig, read};

/// The interface of each cluster's router that leads to the other.
pub const PEER_INTERFACE: &str = "peer0";
const ADDRESSES: [&str; 2] = ["198.18.255.1", "198.18.255.2"];
const NODES: &str = "jsonpath={range .items[*]}\
    {.status.addresses[?(@.type=='InternalIP')].address} {.spec.podCIDR}{'\\n'}{end}";

/// Connects the routers of two clusters, and adds routes to their present nodes. With `pods`, also
/// to their pods. It can be repeated, and ends when either cluster is removed.
///
/// # Errors
/// `ip` or kubectl fails.
pub fn connect(artifacts: &Artifacts, clusters: [&str; 2], pods: bool) -> Result<()> {
    let routers = clusters.map(|name| Switch::new(name).into_outside());
    if routers[0].ip(&["link", "show", PEER_INTERFACE]).is_err() {
        let peer = ["peer", "name", PEER_INTERFACE, "netns", routers[1].name()];
        routers[0].ip(&[&["link", "add", PEER_INTERFACE, "type", "veth"][..], &peer].concat())?;
    }
    for (router, address) in routers.iter().zip(ADDRESSES) {
        router.enter(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1"))??;
        router.ip(&[
            "addr",
            "replace",
            &format!("{address}/30"),
            "dev",
            PEER_INTERFACE,
        ])?;
        router.ip(&["link", "set", PEER_INTERFACE, "up"])?;
    }

    for (own, other) in [(0, 1), (1, 0)] {
        let route =
            |router: usize, to, via| routers[router].ip(&["route", "replace", to, "via", via]);
        let nodes = kubectl(artifacts, clusters[own], &["get", "nodes", "-o", NODES])?;
        for line in nodes.lines() {
            let words = Vec::from_iter(line.split_whitespace());
            let [address, .., pod_cidr] = words[..] else {
                continue;
            };
            route(other, address, ADDRESSES[own])?;
            if pods {
                route(own, pod_cidr, address)?;
                route(other, pod_cidr, ADDRESSES[own])?;
            }
        }
    }
    Ok(())
}

/// The command `skep cluster VERB` for two clusters, which keep their names.
///
/// # Errors
/// A cluster has no kubeconfig.
pub fn cluster_command(artifacts: &Artifacts, verb: &str, clusters: [&str; 2]) -> Result<Command> {
    let mut command = Command::new(&artifacts.skep);
    command.env(
        "KUBECONFIG",
        std::env::join_paths(clusters.map(kubeconfig))?,
    );
    command.args(["cluster", verb]);
    for name in clusters {
        let context = kubectl(artifacts, name, &["config", "current-context"])?;
        let context = context.trim();
        command.args([context, "--name", &format!("{context}={name}")]);
    }
    Ok(command)
}

fn kubectl(artifacts: &Artifacts, cluster: &str, args: &[&str]) -> Result<String> {
    let mut command = artifacts.kubectl_command(&kubeconfig(cluster), args);
    read(&mut command).with_context(|| format!("ask the cluster {cluster}"))
}
