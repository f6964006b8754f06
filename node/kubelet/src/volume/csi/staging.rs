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
use super::{PLUGIN_DIR, RECORD_FILE, Record, attachment, devices_dir, request, vol_data};
use crate::context::SharedContext;
use crate::csi::Registered;
use crate::volume::make_private_dirs;
use crate::volume::plugin::MountRequest;

const RETRY: Duration = Duration::from_secs(30);

/// A volume's staging path.
pub(super) fn path(root_dir: &Path, record: &Record) -> PathBuf {
    match device(root_dir, record) {
        Some(name) => devices_dir(root_dir).join("staging").join(name),
        None => file_system_dir(root_dir, record).join("globalmount"),
    }
}

/// The directory of a staged volume's record.
pub(super) fn record_dir(root_dir: &Path, record: &Record) -> PathBuf {
    match device(root_dir, record) {
        Some(name) => devices_dir(root_dir).join(name).join("data"),
        None => file_system_dir(root_dir, record),
    }
}

/// The name of a block device, unless an earlier version has staged it like a file system.
fn device<'a>(root_dir: &Path, record: &'a Record) -> Option<&'a str> {
    let name = record.device.as_deref()?;
    (!file_system_dir(root_dir, record).exists()).then_some(name)
}

fn file_system_dir(root_dir: &Path, record: &Record) -> PathBuf {
    let digest: String = Sha256::digest(&record.volume_handle)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    root_dir.join(PLUGIN_DIR).join(&record.driver).join(digest)
}

/// The records of these volumes, with their directories.
pub(super) fn records(root_dir: &Path) -> impl Iterator<Item = (PathBuf, Record)> {
    let children = |dir: PathBuf| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    let file_systems = children(root_dir.join(PLUGIN_DIR)).flat_map(children);
    let devices = children(devices_dir(root_dir)).map(|dir| dir.join("data"));

    let dirs = file_systems.chain(devices);
    dirs.filter_map(|dir| Record::read(&dir).map(|record| (dir, record)))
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
    let dir = record_dir(root_dir, record);
    let data = match record.device {
        Some(_) => vol_data::of_device(request, volume),
        None => vol_data::of_staged(volume),
    };
    let made = record
        .write(&dir)
        .and_then(|()| vol_data::write(&dir, &data))
        .and_then(|()| make_private_dirs(staging));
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
        forget(root_dir, record);
    }
    staged.map_err(|error| format!("attacher.MountDevice failed to stage volume: {error}"))
}

/// How many pods use a volume.
fn users(root_dir: &Path, record: &Record) -> usize {
    super::records(root_dir)
        .filter(|(_, other)| other.unique_name() == record.unique_name())
        .count()
}

fn forget(root_dir: &Path, record: &Record) {
    let staging = path(root_dir, record);
    let dir = record_dir(root_dir, record);
    // The driver may have removed it.
    let _ = fs::remove_dir(&staging);
    if staging.exists() {
        return;
    }

    for name in [vol_data::FILE, RECORD_FILE] {
        let _ = fs::remove_file(dir.join(name));
    }
    let _ = fs::remove_dir(&dir);
    if let Some(name) = &record.device {
        let _ = fs::remove_dir(devices_dir(root_dir).join(name));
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
        forget(root_dir, record);
        if let Some(dir) = record.publish_dir(root_dir) {
            let _ = fs::remove_dir(dir);
        }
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
