//! Ephemeral storage limits of pods. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::quantity;

const STORAGE: &str = "ephemeral-storage";

/// A pod's disk usage, in bytes.
#[derive(Debug, Default)]
pub(super) struct OnDisk {
    /// The total.
    pub(super) pod: u64,
    /// The writable layer and the logs of each container.
    pub(super) containers: BTreeMap<String, u64>,
    pub(super) volumes: BTreeMap<String, u64>,
}

/// Whether the pod has any ephemeral storage limit.
pub(super) fn has_limits(pod: &Pod) -> bool {
    empty_dirs(pod).next().is_some() || container_limits(pod).next().is_some()
}

/// Upstream's eviction signal and message if the pod exceeds a limit.
pub(super) fn excess(pod: &Pod, usage: &OnDisk) -> Option<(&'static str, String)> {
    let is_over = |used: Option<&u64>, limit: &Quantity| {
        let limit = quantity::whole(limit).and_then(|limit| u64::try_from(limit).ok());
        used.zip(limit).is_some_and(|(used, limit)| *used > limit)
    };
    if let Some((name, limit)) =
        empty_dirs(pod).find(|(name, limit)| is_over(usage.volumes.get(*name), limit))
    {
        return Some((
            "emptydirfs.limit",
            format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit \"{}\". ",
                limit.0
            ),
        ));
    }
    let limits: Vec<(&str, &Quantity)> = container_limits(pod).collect();
    // A pod is limited if all its containers are.
    if limits.len() == pod.spec.as_ref().map_or(0, |spec| spec.containers.len()) {
        let sum: i64 = limits
            .iter()
            .filter_map(|(_, limit)| quantity::whole(limit))
            .fold(0, i64::saturating_add);
        let sum = u64::try_from(sum).unwrap_or(0);
        if sum > 0 && usage.pod > sum {
            let sum = quantity::binary(sum);
            let message = format!(
                "Pod ephemeral local storage usage exceeds the total limit of containers {sum}. "
            );
            return Some(("ephemeralpodfs.limit", message));
        }
    }
    let (name, limit) = limits
        .into_iter()
        .find(|(name, limit)| is_over(usage.containers.get(*name), limit))?;
    let message = format!(
        "Container {name} exceeded its local ephemeral storage limit \"{}\". ",
        limit.0
    );
    Some(("ephemeralcontainerfs.limit", message))
}

/// The limits of `emptyDir` volumes on disk. Those in memory cannot grow beyond theirs.
fn empty_dirs(pod: &Pod) -> impl Iterator<Item = (&str, &Quantity)> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let source = volume.empty_dir.as_ref()?;
        let limit = source
            .size_limit
            .as_ref()
            .filter(|limit| quantity::whole(limit) != Some(0))?;
        source
            .medium
            .as_deref()
            .unwrap_or_default()
            .is_empty()
            .then_some((volume.name.as_str(), limit))
    })
}

fn container_limits(pod: &Pod) -> impl Iterator<Item = (&str, &Quantity)> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers.filter_map(|container| {
        Some((
            container.name.as_str(),
            container
                .resources
                .as_ref()?
                .limits
                .as_ref()?
                .get(STORAGE)?,
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn each_limit_is_kept() {
        let container =
            |name: &str, limit: Value| json!({"name": name, "resources": {"limits": limit}});
        let limit = |size: &str| json!({"ephemeral-storage": size});
        let pod = |second: Value| -> Pod {
            let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Ki"}},
                {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1"}}]);
            let containers = json!([container("a", limit("2Ki")), container("b", second)]);
            from_value(json!({"spec": {"containers": containers, "volumes": volumes}})).unwrap()
        };
        let usage = |pod, a, v| OnDisk {
            pod,
            containers: BTreeMap::from([("a".to_owned(), a)]),
            volumes: BTreeMap::from([("v".to_owned(), v), ("memory".to_owned(), 99)]),
        };
        let both = pod(limit("1Ki"));
        assert!(has_limits(&both));
        assert_eq!(excess(&both, &usage(3072, 2048, 1024)), None);
        let text = "Usage of EmptyDir volume \"v\" exceeds the limit \"1Ki\". ";
        assert_eq!(
            excess(&both, &usage(0, 0, 1025)).unwrap(),
            ("emptydirfs.limit", text.to_owned())
        );
        let text = "Pod ephemeral local storage usage exceeds the total limit of containers 3Ki. ";
        assert_eq!(
            excess(&both, &usage(3073, 0, 0)).unwrap(),
            ("ephemeralpodfs.limit", text.to_owned())
        );
        let one = pod(json!({}));
        assert_eq!(
            excess(&one, &usage(9999, 0, 0)),
            None,
            "the other container may have as much as there is"
        );
        let text = "Container a exceeded its local ephemeral storage limit \"2Ki\". ";
        assert_eq!(
            excess(&one, &usage(9999, 2049, 0)).unwrap(),
            ("ephemeralcontainerfs.limit", text.to_owned())
        );
    }
}
