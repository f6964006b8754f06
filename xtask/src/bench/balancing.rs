//! Balancing benchmark: the algorithms with a slow backend, and a dead node beside kube-proxy.

use std::path::Path;

use anyhow::Result;
use skep_benchmark::{Aim, Results};

use super::api;
use crate::build::Profile;
use crate::{image, kubectl};

pub(crate) fn run(profile: Profile, peer: Option<&Path>, results: &mut Results) -> Result<()> {
    let mut args = vec!["balancing".to_owned(), format!("--kubectl={}", kubectl::path()?.display())];
    args.extend(image::archives(profile)?.iter().map(|image| format!("--image={}", image.display())));
    if let Some(peer) = peer.map(|binary| binary.display().to_string()) {
        results.host.add_tool(&peer, "--version");
        let aim = |subject| Aim::new(subject, "dead_node_failures").over("kube-proxy").at_most(0.05);
        results.aims.extend(["skep", "skep-node-port"].map(aim));
        args.push(format!("--peer={peer}"));
    }
    results.baseline = Some("random".to_owned());
    api::measure(profile, &args.iter().map(String::as_str).collect::<Vec<_>>(), "skep", results)
}
