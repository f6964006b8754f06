//! Cleanup after a pod has ended.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_cri::v1;

use super::PodKey;
use super::runtime::{Runtime, Sandbox};
use crate::context::SharedContext;
use crate::{devices, log, volume};

/// Removes the devices, volumes and cgroup of a pod whose containers have all ended. Its logs stay.
pub(crate) async fn release_resources(context: &SharedContext, key: &PodKey) -> Result<(), String> {
    devices::release(context, &key.uid).await?;
    context.id_ranges.release(&key.uid)?;
    context.pod_certificates.release(&key.uid);
    volume::unmount_all(context, &context.options.pod_dir(&key.uid))
        .await
        .map_err(crate::chain)?;
    let cgroups = context.cgroups.clone();
    let names = context.options.pod_cgroups();
    let uid = key.uid.clone();
    blocking(move || {
        let remove = || names.remove_pod(&cgroups, &uid);
        crate::stats::time_cgroup("destroy", remove).map_err(crate::chain)
    })
    .await
}

/// Removes all of a pod's state from the node, except the logs that fit the budget.
pub(crate) async fn remove_pod(
    context: &SharedContext,
    key: &PodKey,
    labels: Option<&BTreeMap<String, String>>,
    runtime: &Runtime,
) -> Result<(), String> {
    for container in &runtime.containers {
        remove_container(context, &container.id).await?;
    }
    for sandbox in &runtime.sandboxes {
        remove_sandbox(context, &sandbox.id).await?;
    }
    release_resources(context, key).await?;
    let dir = context.options.pod_dir(&key.uid);
    let logs = context.options.log_dir(&key.namespace, &key.name, &key.uid);
    let labels = labels.cloned().unwrap_or_default();
    let budget_bytes = context.options.kept_logs_bytes;
    blocking(move || {
        remove(dir)?;
        let kept = log::keep(&logs, &labels, budget_bytes);
        kept.map_err(|error| format!("cannot clean up {}: {error}", logs.display()))
    })
    .await
}

pub(crate) async fn remove_container(context: &SharedContext, id: &str) -> Result<(), String> {
    ignore_missing(context.cri.remove_container_and_task(id).await)
}

pub(crate) async fn remove_sandbox(context: &SharedContext, id: &str) -> Result<(), String> {
    let removed = context
        .cri
        .remove_pod_sandbox(v1::RemovePodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        })
        .await;
    ignore_missing(removed.map(drop))
}

pub(crate) async fn stop_sandbox(context: &SharedContext, id: &str) -> Result<(), String> {
    let stopped = context
        .cri
        .stop_pod_sandbox(v1::StopPodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        })
        .await;
    ignore_missing(stopped.map(drop))
}

/// A sandbox whose process has died keeps its veth and its addresses until it is stopped.
pub(crate) async fn disconnect(context: &SharedContext, dead: &[Sandbox]) {
    for Sandbox { id, .. } in dead {
        if let Err(error) = stop_sandbox(context, id).await {
            tracing::warn!(
                sandbox = id,
                error,
                "failed to stop a dead sandbox; it keeps its network until it is removed"
            );
        }
    }
}

fn ignore_missing(answer: Result<(), skep_cri::Error>) -> Result<(), String> {
    match answer {
        Err(error) if !error.is_not_found() => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn remove(dir: PathBuf) -> Result<(), String> {
    skep_cri::remove_tree(&dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

async fn blocking(
    work: impl FnOnce() -> Result<(), String> + Send + 'static,
) -> Result<(), String> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
}
