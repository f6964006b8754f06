//! Joins the networks of two clusters on this machine, for IPv4. Either may have upstream's
//! binaries.

use std::process::Command;

use anyhow::{Context as _, Result};

use super::record::{Record, netns_name};
use super::switch::{INTERFACE, Switch};
use crate::Netns;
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
        let route = |router: usize, to: &str, via: &str| {
            routers[router].ip(&["route", "replace", to, "via", via])
        };
        for [address, pod_cidr] in &nodes(artifacts, clusters[own])? {
            route(other, address, ADDRESSES[own])?;
            if pods {
                route(own, pod_cidr, address)?;
                route(other, pod_cidr, ADDRESSES[own])?;
            }
        }
    }
    Ok(())
}

/// Moves the hosts of the second cluster onto the bridge of the first, with direct routes to each
/// other's pods. A pod of the other cluster is then as near as one of another node.
///
/// # Errors
/// A cluster is not Skep's, or `ip` or kubectl fails.
pub fn connect_directly(artifacts: &Artifacts, clusters: [&str; 2]) -> Result<()> {
    let records = [Record::load(clusters[0])?, Record::load(clusters[1])?];
    Switch::new(clusters[1]).move_ports(&records[1], &Switch::new(clusters[0]))?;

    for (own, other) in [(0, 1), (1, 0)] {
        for [address, pod_cidr] in &nodes(artifacts, clusters[other])? {
            let route = ["route", "replace", pod_cidr, "via", address];
            let route = [&route[..], &["dev", INTERFACE, "onlink"]].concat();
            for host in records[own].hosts() {
                Netns::existing(&netns_name(&host)).ip(&route)?;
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

/// The address and the pod CIDR of each node that has both.
fn nodes(artifacts: &Artifacts, cluster: &str) -> Result<Vec<[String; 2]>> {
    let lines = kubectl(artifacts, cluster, &["get", "nodes", "-o", NODES])?;
    let node = |line: &str| {
        let mut words = line.split_whitespace();
        Some([words.next()?, words.next_back()?].map(str::to_owned))
    };
    Ok(lines.lines().filter_map(node).collect())
}

fn kubectl(artifacts: &Artifacts, cluster: &str, args: &[&str]) -> Result<String> {
    let mut command = artifacts.kubectl_command(&kubeconfig(cluster), args);
    read(&mut command).with_context(|| format!("ask the cluster {cluster}"))
}
