//! The node's pod CIDRs, from its Node object.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::wait::await_condition;
use kube::{Api, Client};

/// How long a restarted node waits for the API server. Then it starts with its previous ranges, so
/// that its pods keep running and static pods start.
const API_WAIT: Duration = Duration::from_secs(5);

/// The interval at which the Node is read again, because someone may have deleted it.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Registers the Node and waits until it has pod CIDRs. It keeps those that it has already.
/// Otherwise it reclaims those in `file`, which pods may still use, unless another node has them
/// now. Otherwise the control plane allocates new ones.
///
/// # Errors
/// The file cannot be written.
pub(crate) async fn allocated(
    mut kubelet: skep_kubelet::Options,
    client: &Client,
    file: &Path,
) -> Result<Vec<IpNet>> {
    kubelet.pod_cidrs = load(file);
    let api = Api::<Node>::all(client.clone());
    let current: Vec<IpNet> = kubelet
        .pod_cidrs
        .iter()
        .filter_map(|range| range.parse().ok())
        .collect();
    loop {
        let registered = tokio::select! {
            registered = skep_kubelet::register(&kubelet, client) => registered,
            () = tokio::time::sleep(API_WAIT), if !kubelet.pod_cidrs.is_empty() => {
                tracing::warn!(
                    node = kubelet.node_name,
                    "API server unreachable; starting with the pod CIDR of the last run"
                );
                return Ok(current);
            }
        };
        let node = match registered {
            Ok(node) => node,
            Err(taken) => {
                tracing::warn!(node = kubelet.node_name, %taken, "requesting another pod CIDR");
                kubelet.pod_cidrs.clear();
                continue;
            }
        };
        if !ranges(&node).is_empty() {
            return save(&node, file);
        }
        tracing::info!(node = kubelet.node_name, "waiting for a pod CIDR");
        let has_range = |node: Option<&Node>| node.is_some_and(|node| !ranges(node).is_empty());
        match tokio::time::timeout(
            CHECK_INTERVAL,
            await_condition(api.clone(), &kubelet.node_name, has_range),
        )
        .await
        {
            Ok(Ok(Some(node))) => return save(&node, file),
            Ok(Err(error)) => tracing::warn!(%error, "failed to watch the Node object; retrying"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }
}

/// A node's pod CIDRs.
pub(crate) fn ranges(node: &Node) -> Vec<IpNet> {
    let cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    cidrs.filter_map(|cidr| cidr.parse().ok()).collect()
}

fn load(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let ranges = text.split_whitespace();
    ranges
        .filter(|range| range.parse::<IpNet>().is_ok())
        .map(str::to_owned)
        .collect()
}

fn save(node: &Node, file: &Path) -> Result<Vec<IpNet>> {
    let all = ranges(node);
    let text: Vec<String> = all.iter().map(ToString::to_string).collect();
    let dir = file.parent().map_or(Ok(()), std::fs::create_dir_all);
    dir.and_then(|()| skep_durable::write(file, text.join("\n").as_bytes(), 0o644))
        .with_context(|| format!("write {}", file.display()))?;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn allocated_cidrs_are_saved_and_reclaimed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cni/ranges");
        assert!(load(&file).is_empty());
        let node =
            |cidrs| skep_codec::from_value::<Node>(json!({"spec": {"podCIDRs": cidrs}})).unwrap();
        let both = ["10.42.3.0/24", "fd00:42:0:3::/64"];
        let kept = save(&node(json!(both)), &file).unwrap();
        assert_eq!(kept, both.map(|range| range.parse().unwrap()));
        assert_eq!(load(&file), both);
    }
}
