//! Skep's setup: a two-node cluster for each routing mode.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use skep_testkit::fleet::{Fleet, Options};

use super::site::{Pod, Site, enter};
use crate::build::Profile;
use crate::cluster;
use crate::demo::poll;
use crate::shell::read;

const WITHIN: Duration = Duration::from_secs(60);

/// A cluster and its benchmark pods.
pub(super) struct Measured {
    pub(super) site: Site,
    _fleet: Fleet,
}

impl Measured {
    /// Starts the cluster and its pods.
    pub(super) fn start(routing: &str, program: &Path, profile: Profile) -> Result<Measured> {
        let options = Options { node_args: vec!["--routing".to_owned(), routing.to_owned()], ..Options::default() };
        let fleet = Fleet::start(&format!("bench-{routing}"), &cluster::artifacts(profile)?, options)?;
        let nodes = fleet.nodes();
        let [first, second] = nodes.as_slice() else { bail!("expected two nodes") };
        let pods = [pod(&fleet, "client", first)?, pod(&fleet, "near", first)?, pod(&fleet, "far", second)?];
        Ok(Measured { site: Site::open(pods, program, Vec::new())?, _fleet: fleet })
    }
}

/// Creates an idle pod.
fn pod(fleet: &Fleet, name: &str, node: &str) -> Result<Pod> {
    let on_node = json!({"spec": {"nodeName": node}}).to_string();
    let overrides = format!("--overrides={on_node}");
    fleet.kubectl(&["run", name, "--image=skep-echo:v1", "--restart=Never", &overrides, "--", "pause"])?;
    let address = poll(&format!("the address of pod {name}"), WITHIN, || {
        let address = fleet.kubectl(&["get", "pod", name, "-o", "jsonpath={.status.podIP}"])?;
        Ok(address.parse().ok())
    })?;
    Ok(Pod { netns: netns_of(&fleet.node_dir(node), address)?, address })
}

/// Finds the pod network namespace whose eth0 has the address.
fn netns_of(node_dir: &Path, address: Ipv4Addr) -> Result<PathBuf> {
    let directory = node_dir.join("containerd/state/io.containerd.grpc.v1.cri/netns");
    for entry in std::fs::read_dir(&directory).with_context(|| format!("read {}", directory.display()))? {
        let path = entry?.path();
        let text = read(enter(&path, Path::new("ip")).args(["-json", "addr", "show", "dev", "eth0"]))?;
        let links: Value = serde_json::from_str(&text).context("parse the output of ip")?;
        if links[0]["addr_info"].as_array().into_iter().flatten().any(|info| info["local"] == json!(address)) {
            return Ok(path);
        }
    }
    bail!("no namespace has the address {address}")
}
