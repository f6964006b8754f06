//! Moves the pods off a node, as `kubectl drain --ignore-daemonsets` does.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{EvictParams, ListParams};
use kube::{Api, Client, ResourceExt as _};

const INTERVAL: Duration = Duration::from_millis(500);

/// Fails if draining would lose a pod. Returns whether the node is already cordoned.
pub(super) async fn check(client: Client, node: &str) -> Result<bool> {
    let lost = leaving(&client, node)
        .await?
        .into_iter()
        .filter(|pod| !is_replaced(pod));
    let lost: Vec<String> = lost.map(|pod| full_name(&pod)).collect();
    ensure!(
        lost.is_empty(),
        "--drain would lose pods that have no controller, or an emptyDir: {}",
        lost.join(", ")
    );
    let node = Api::<Node>::all(client).get(node).await?;
    Ok(node
        .spec
        .and_then(|spec| spec.unschedulable)
        .unwrap_or(false))
}

/// Cordons the node, and evicts its pods as fast as their disruption budgets allow.
pub(super) async fn drain(client: Client, node: &str, timeout: Duration) -> Result<()> {
    Api::<Node>::all(client.clone()).cordon(node).await?;
    let began = Instant::now();
    loop {
        let pods = leaving(&client, node).await?;
        if pods.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = pods.iter().map(full_name).collect();
        ensure!(
            began.elapsed() < timeout,
            "timed out evicting pods (check their disruption budgets): {}",
            names.join(", ")
        );
        for pod in pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        {
            let api = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
            match api.evict(&pod.name_any(), &EvictParams::default()).await {
                // The pod is gone, or its disruption budget blocks the eviction for now.
                Err(kube::Error::Api(status)) if [404, 429].contains(&status.code) => {}
                evicted => drop(evicted.with_context(|| format!("evict {}", full_name(pod)))?),
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

pub(super) async fn uncordon(client: Client, node: &str) -> Result<()> {
    Ok(Api::<Node>::all(client).uncordon(node).await.map(drop)?)
}

async fn leaving(client: &Client, node: &str) -> Result<Vec<Pod>> {
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let pods = Api::<Pod>::all(client.clone())
        .list(&on_node)
        .await
        .context("list the node's pods")?;
    Ok(pods.into_iter().filter(must_leave).collect())
}

/// Finished pods, mirror pods and `DaemonSet` pods are not evicted.
fn must_leave(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
        && !pod
            .annotations()
            .contains_key("kubernetes.io/config.mirror")
        && pod
            .owner_references()
            .iter()
            .all(|owner| owner.kind != "DaemonSet")
}

fn is_replaced(pod: &Pod) -> bool {
    let mut volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    pod.owner_references()
        .iter()
        .any(|owner| owner.controller == Some(true))
        && volumes.all(|volume| volume.empty_dir.is_none())
}

pub(super) fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn which_pods_leave_and_which_would_be_lost() {
        let owned = |kind| {
            json!({
                "ownerReferences": [{
                    "apiVersion": "",
                    "name": "",
                    "uid": "",
                    "kind": kind,
                    "controller": true,
                }],
            })
        };
        let scratch = json!({"containers": [], "volumes": [{"name": "a", "emptyDir": {}}]});
        for (pod, expected) in [
            (json!({"metadata": owned("ReplicaSet")}), (true, true)),
            (
                json!({"metadata": owned("ReplicaSet"), "spec": scratch}),
                (true, false),
            ),
            (json!({"metadata": owned("DaemonSet")}), (false, true)),
            (json!({"metadata": {}}), (true, false)),
            (
                json!({"metadata": {}, "status": {"phase": "Succeeded"}}),
                (false, false),
            ),
            (
                json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "a"}}}),
                (false, false),
            ),
        ] {
            let decoded = skep_codec::from_value(pod.clone()).unwrap();
            assert_eq!(
                (must_leave(&decoded), is_replaced(&decoded)),
                expected,
                "{pod}"
            );
        }
    }
}
