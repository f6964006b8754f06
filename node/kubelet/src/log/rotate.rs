//! Log rotation: renames a file that has grown too large, and has the runtime open a new one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use skep_cri::v1;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;
use crate::pod::PodWorkers;

const INTERVAL: Duration = Duration::from_secs(10);

/// Rotates logs of running containers until `stop`. First removes orphaned links to logs.
pub(crate) async fn run(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let mut tick = tokio::time::interval(INTERVAL);
    let mut is_swept = false;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        is_swept = is_swept || super::links::remove_orphans(&context).await.is_ok();
        let dir = |pod: &Pod| {
            context.options.log_dir(
                &pod.namespace().unwrap_or_default(),
                &pod.name_any(),
                &pod.uid().unwrap_or_default(),
            )
        };
        let dirs: Vec<PathBuf> = pods.pods().iter().map(|pod| dir(pod)).collect();
        let bytes_max = context.options.eviction.log_bytes_max;
        // Looking at the files costs less than a list from the runtime.
        let is_due = tokio::task::spawn_blocking(move || {
            dirs.iter().any(|dir| has_large_log(dir, bytes_max))
        })
        .await;
        if is_due.unwrap_or(true)
            && let Err(error) = rotate_all(&context).await
        {
            tracing::debug!(%error, "failed to list containers for log rotation");
        }
    }
}

fn has_large_log(pod_dir: &Path, bytes_max: u64) -> bool {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let logs = entries(pod_dir).flat_map(|container| entries(&container.path()));
    logs.filter(|log| {
        log.path()
            .extension()
            .is_some_and(|extension| extension == "log")
    })
    .any(|log| log.metadata().is_ok_and(|meta| meta.len() > bytes_max))
}

async fn rotate_all(context: &SharedContext) -> Result<(), skep_cri::Error> {
    let state = Some(v1::ContainerStateValue {
        state: v1::ContainerState::ContainerRunning as i32,
    });
    let filter = Some(v1::ContainerFilter {
        state,
        ..v1::ContainerFilter::default()
    });
    let running = context
        .cri
        .list_containers(v1::ListContainersRequest { filter })
        .await?
        .containers;
    for container in running {
        let Some(path) = log_path(context, &container) else {
            continue;
        };
        if tokio::fs::metadata(&path)
            .await
            .is_ok_and(|meta| meta.len() > context.options.eviction.log_bytes_max)
        {
            // One container must not keep the logs of the others from being rotated.
            let rotated = rotate(context, &container.id, &path).await;
            rotated.unwrap_or_else(
                |error| tracing::debug!(%error, container = container.id, "failed to rotate log"),
            );
        }
    }
    Ok(())
}

/// The path of a container's log, from its labels.
fn log_path(context: &SharedContext, container: &v1::Container) -> Option<PathBuf> {
    let label = |name: &str| container.labels.get(name);
    let names = crate::config::LABEL;
    let dir = context.options.log_dir(
        label(names.pod_namespace)?,
        label(names.pod_name)?,
        label(names.pod_uid)?,
    );
    let attempt = container.metadata.as_ref()?.attempt;
    Some(
        dir.join(label(names.container)?)
            .join(format!("{attempt}.log")),
    )
}

async fn rotate(context: &SharedContext, id: &str, path: &Path) -> Result<(), skep_cri::Error> {
    let stamp = jiff::Timestamp::now()
        .strftime("%Y%m%d-%H%M%S%.3f")
        .to_string();
    let rotated = PathBuf::from(format!("{}.{stamp}", path.display()));
    if let Err(error) = tokio::fs::rename(path, &rotated).await {
        tracing::debug!(%error, ?path, "failed to rotate log");
        return Ok(());
    }
    let request = v1::ReopenContainerLogRequest {
        container_id: id.to_owned(),
    };
    if let Err(error) = context.cri.reopen_container_log(request).await {
        // The runtime still writes to the renamed file.
        let _ = tokio::fs::rename(&rotated, path).await;
        return Err(error);
    }
    remove_oldest(path, context.options.eviction.log_files_max).await;
    Ok(())
}

async fn remove_oldest(path: &Path, files_max: u32) {
    let (Some(dir), Some(name)) = (
        path.parent(),
        path.file_name().and_then(|name| name.to_str()),
    ) else {
        return;
    };
    let mut rotated = Vec::new();
    let Ok(mut entries) = tokio::fs::read_dir(dir).await else {
        return;
    };
    while let Ok(Some(entry)) = entries.next_entry().await {
        let file = entry.file_name();
        if file
            .to_str()
            .and_then(|file| file.strip_prefix(name))
            .is_some_and(|rest| rest.starts_with('.'))
        {
            rotated.push(entry.path());
        }
    }
    rotated.sort_unstable();
    let surplus = (rotated.len() + 1).saturating_sub(files_max.max(1) as usize);
    for old in &rotated[..surplus] {
        let _ = tokio::fs::remove_file(old).await;
    }
}
