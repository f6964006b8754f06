//! Kubelet benchmark, compared with bare CRI calls and with the upstream kubelet.

use std::path::Path;

use anyhow::Result;
use skep_benchmark::{Aim, Results, settings};

use super::api;
use crate::build::Profile;
use crate::cluster;

const PEER: &str = "kubelet";

pub(crate) fn run(profile: Profile, peer: Option<&Path>, results: &mut Results) -> Result<()> {
    let parts = cluster::artifacts(profile)?;
    let mut args = vec!["node".to_owned(), format!("--kubectl={}", parts.kubectl.display())];
    args.extend(parts.images.iter().map(|image| format!("--image={}", image.display())));
    let own = |metric| Aim::new("skep", metric);
    let start = |pods, other, most| own("start_time").at(settings([("pods", pods)])).over(other).at_most(most);
    results.aims =
        vec![start(1, "cri", 1.15), start(50, "cri", 1.05), own("idle_cores").at_most(0.005), own("rss").at_most(50.0)];
    if let Some(peer) = peer.map(|program| program.display().to_string()) {
        results.host.add_tool(&peer, "--version");
        results.baseline = Some(PEER.to_owned());
        results.aims.extend([start(1, PEER, 0.7), start(50, PEER, 0.95)]);
        results.aims.extend(["idle_cores", "rss"].map(|metric| own(metric).over(PEER).at_most(0.25)));
        args.push(format!("--peer={peer}"));
    }
    api::measure(profile, &args.iter().map(String::as_str).collect::<Vec<_>>(), "skep", results)
}
