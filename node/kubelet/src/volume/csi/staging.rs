//! Staged volumes, which a driver mounts once per node. They have a record too, since the last pod
//! that uses one does not wait until it is unstaged.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use skep_csi::v1;
use tokio_util::sync::CancellationToken;

use super::request::Volume;
use super::{Record, attachment, request};
use crate::context::SharedContext;
use crate::csi::Registered;
use crate::volume::plugin::MountRequest;

const DIR: &str = "plugins/kubernetes.io/csi";
const RETRY: Duration = Duration::from_secs(30);

/// A volume's staging path. The record is beside it.
pub(super) fn path(root_dir: &Path, record: &Record) -> PathBuf {
    let digest: String = Sha256::digest(&record.volume_handle)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    root_dir
        .join(DIR)
        .join(&record.driver)
        .join(digest)
        .join("globalmount")
}

/// The records of these volumes, with their directories.
pub(super) fn records(root_dir: &Path) -> impl Iterator<Item = (PathBuf, Record)> {
    let drivers = fs::read_dir(root_dir.join(DIR))
        .into_iter()
        .flatten()
        .flatten();
    let volumes =
        drivers.flat_map(|driver| fs::read_dir(driver.path()).into_iter().flatten().flatten());
    volumes.filter_map(|volume| Some((volume.path(), Record::read(&volume.path())?)))
}

/// Stages a volume, unless it is already staged.
pub(super) async fn stage(
    request: &MountRequest<'_>,
    volume: &Volume,
    driver: &Registered,
    publish_context: &HashMap<String, String>,
    (record, staging): (&Record, &Path),
) -> Result<(), String> {
    let root_dir = &request.context.options.root_dir;
    let made = staging
        .parent()
        .map_or(Ok(()), |dir| record.write(dir))
        .and_then(|()| fs::create_dir_all(staging));
    made.map_err(|error| format!("cannot create {}: {error}", staging.display()))?;
    let stage = v1::NodeStageVolumeRequest {
        volume_id: volume.handle.clone(),
        publish_context: publish_context.clone(),
        staging_target_path: driver.path(root_dir, staging),
        volume_capability: Some(volume.capability(driver, request.fs_group())),
        secrets: request::secret(request.context, volume.stage_secret.as_ref()).await?,
        volume_context: volume.attributes.clone(),
    };
    let staged = driver.driver.stage(stage).await;
    let is_refused = staged.as_ref().is_err_and(skep_csi::Error::is_refusal);
    if is_refused && !request.is_mounted && users(root_dir, record) <= 1 {
        // There is nothing to unmount.
        forget(staging);
    }
    staged.map_err(|error| format!("attacher.MountDevice failed to stage volume: {error}"))
}

/// How many pods use a volume.
fn users(root_dir: &Path, record: &Record) -> usize {
    super::records(root_dir)
        .filter(|(_, other)| other.unique_name() == record.unique_name())
        .count()
}

fn forget(staging: &Path) {
    // The driver may have removed it.
    let _ = fs::remove_dir(staging);
    if let Some(dir) = staging.parent().filter(|_| !staging.exists()) {
        let _ = fs::remove_file(dir.join("volume.json"));
        let _ = fs::remove_dir(dir);
    }
}

/// Unstages a volume that no pod uses any more. It may then be detached.
pub(super) async fn release(context: &SharedContext, record: &Record) -> Result<(), String> {
    let root_dir = &context.options.root_dir;
    let staging = path(root_dir, record);
    {
        let _alone = context.drivers.lock(&record.unique_name()).await;
        if users(root_dir, record) > 0 {
            return Ok(());
        }
        if staging.exists() {
            let driver = context.drivers.get(&record.driver)?;
            let unstage = v1::NodeUnstageVolumeRequest {
                volume_id: record.volume_handle.clone(),
                staging_target_path: driver.path(root_dir, &staging),
            };
            let unstaged = driver.driver.unstage(unstage).await;
            unstaged.map_err(|error| format!("attacher.UnmountDevice failed: {error}"))?;
        }
        forget(&staging);
    }
    if record.is_attached {
        attachment::report(context).await?;
    }
    Ok(())
}

/// Retries unstaging unused volumes, until `stop`.
pub(crate) async fn run(context: SharedContext, stop: CancellationToken) {
    while stop
        .run_until_cancelled(tokio::time::sleep(RETRY))
        .await
        .is_some()
    {
        for (_, record) in records(&context.options.root_dir) {
            if let Err(error) = release(&context, &record).await {
                tracing::debug!(
                    error,
                    volume = record.volume_handle,
                    "failed to unstage volume"
                );
            }
        }
    }
}
