//! Volumes of CSI drivers, in claims and in the pod's own spec.
//!
//! The record is a directory with the file `volume.json`, which names the driver and the volume,
//! and with the mount of the driver. A block device is published outside the pod's directory, which
//! links to it. All paths that drivers see are the kubelet's, as is the file `vol_data.json`.

mod attachment;
mod expand;
mod request;
mod staging;
mod vol_data;

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use skep_csi::v1;
use skep_csi::v1::volume_usage::Unit;

use super::claim::Source;
use super::plugin::{self, MountRequest, VolumePlugin};
use super::usage::{Amounts, Usage};
use super::{DEVICES_DIR, Error, blocking, file, link, make_private_dirs, ownership};
use crate::context::SharedContext;
use crate::kubelet_dir;
use request::Volume;
pub(crate) use staging::run as release_volumes;

const TARGET: &str = "mount";
const RECORD_FILE: &str = "volume.json";
/// In the kubelet's directory: the parent of staged volumes and of block devices.
const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";
/// This file exists while the driver has refused every `NodePublishVolume`, or has not received
/// one. A driver may refuse to unpublish such a volume too, which must not block the pod's
/// deletion.
const UNPUBLISHED: &str = "unpublished";

pub(super) struct Csi;

/// The state of a mounted volume that survives a kubelet restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    driver: String,
    volume_handle: String,
    /// The volume is attached to the node, and must not be detached while it is mounted.
    is_attached: bool,
    /// The name of a block device's PersistentVolume, which is a part of its paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    device: Option<String>,
}

impl VolumePlugin for Csi {
    fn name(&self) -> &'static str {
        "csi"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source.volume.csi.is_some()
            || source
                .persistent
                .as_ref()
                .is_some_and(|spec| spec.csi.is_some())
    }

    fn devices_dir(&self) -> Option<&'static str> {
        // `volumeDevices` has only links.
        Some("plugins")
    }

    fn is_updated(&self) -> bool {
        true
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            let name = &request.source.volume.name;
            mount(request)
                .await
                .map_err(|reason| Error::set_up(name, format!("kubernetes.io/csi: {reason}")))
        }
        .boxed()
    }

    fn host_path(&self, record: &Path) -> PathBuf {
        Record::read(record).map_or_else(|| record.join(TARGET), |stored| stored.target(record))
    }

    fn usage<'a>(
        &'a self,
        context: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Option<Usage>> {
        usage(context, record).boxed()
    }

    fn unmount<'a>(
        &'a self,
        context: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            let stored = Record::read(record);
            if let Some(stored) = &stored {
                let failed = |reason: String| Error::TearDown {
                    volume: stored.volume_handle.clone(),
                    reason,
                };
                unmount(context, stored, record).await.map_err(failed)?;
            }
            let record = record.to_owned();
            blocking(move || remove(&record).map_err(file("cannot remove", &record))).await?;
            let Some(stored) = stored else { return Ok(()) };
            if let Err(error) = staging::release(context, &stored).await {
                // The pod need not wait for it.
                tracing::warn!(
                    error,
                    volume = stored.volume_handle,
                    "failed to unstage volume; retrying in the background"
                );
            }
            Ok(())
        }
        .boxed()
    }
}

impl Record {
    fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(RECORD_FILE)).ok()?).ok()
    }

    fn write(&self, dir: &Path) -> std::io::Result<()> {
        make_private_dirs(dir)?;
        skep_durable::write(&dir.join(RECORD_FILE), &serde_json::to_vec(self)?, 0o644)
    }

    /// Where the driver publishes the volume for the pod with the record `dir`.
    fn target(&self, dir: &Path) -> PathBuf {
        let pod_dir = pod_dir(dir);
        let root_dir = pod_dir.ancestors().nth(2).unwrap_or(pod_dir);
        match self.publish_dir(root_dir) {
            Some(parent) => parent.join(pod_dir.file_name().unwrap_or_default()),
            None => dir.join(TARGET),
        }
    }

    /// The directory in which a block device is published for each pod.
    fn publish_dir(&self, root_dir: &Path) -> Option<PathBuf> {
        let name = self.device.as_ref()?;
        Some(devices_dir(root_dir).join("publish").join(name))
    }

    /// The volume's unique name, as in the Node's status.
    fn unique_name(&self) -> String {
        format!("{}^{}", self.driver, self.volume_handle)
    }
}

/// The directory of the pod with this record.
fn pod_dir(record: &Path) -> &Path {
    record.ancestors().nth(3).unwrap_or(record)
}

/// The parent of the block devices' paths.
fn devices_dir(root_dir: &Path) -> PathBuf {
    root_dir.join(PLUGIN_DIR).join(DEVICES_DIR)
}

/// The link in a pod's directory to the block device with this record.
fn device_link(record: &Path) -> PathBuf {
    let links = pod_dir(record)
        .join(DEVICES_DIR)
        .join(plugin::kind_dir(&Csi));
    links.join(record.file_name().unwrap_or_default())
}

/// Whether this record is among those of block devices.
fn is_device(record: &Path) -> bool {
    plugin::device_records(pod_dir(record), &Csi).as_deref() == record.parent()
}

/// Creates the files that the kubelet has for a volume before the driver publishes it.
fn prepare_target(
    request: &MountRequest<'_>,
    volume: &Volume,
    record: &Record,
) -> Result<(), Error> {
    let root_dir = &request.context.options.root_dir;
    let Some(parent) = record.publish_dir(root_dir) else {
        let written = vol_data::write(&request.record, &vol_data::of_mount(request, volume));
        return written.map_err(file("cannot describe the volume in", &request.record));
    };

    make_private_dirs(&parent).map_err(file("cannot create directory", &parent))?;
    // Agents in pods follow the link.
    let target = kubelet_dir::to_pod(root_dir, &record.target(&request.record));
    link::ensure(&device_link(&request.record), &target)
}

async fn mount(request: &MountRequest<'_>) -> Result<(), String> {
    let context = request.context;
    let mut volume = Volume::of(request)?;
    let driver = context.drivers.get(&volume.driver);
    let driver =
        driver.map_err(|error| format!("mounter.SetUpAt failed to get CSI client: {error}"))?;
    volume.configure(&context.client).await?;
    let record = Record {
        driver: volume.driver.clone(),
        volume_handle: volume.handle.clone(),
        is_attached: volume.is_attached,
        device: is_device(&request.record).then(|| request.source.name().to_owned()),
    };
    let staging = (driver.stages && !volume.is_ephemeral)
        .then(|| staging::path(&context.options.root_dir, &record));
    let root_dir = &context.options.root_dir;
    let staging_target_path = staging
        .as_ref()
        .map(|staging| driver.path(root_dir, staging))
        .unwrap_or_default();
    let target = record.target(&request.record);
    if !request.is_mounted || volume.republishes {
        let publish_context = match volume.is_attached {
            true => attachment::wait(context, &volume).await?,
            false => HashMap::new(),
        };
        let _alone = context.drivers.lock(&record.unique_name()).await;
        let unrecorded = |error| format!("cannot record the volume: {error}");
        let marker = request.record.join(UNPUBLISHED);
        let is_unpublished = marker.exists() || Record::read(&request.record).is_none();
        record.write(&request.record).map_err(unrecorded)?;
        if is_unpublished {
            fs::write(&marker, "").map_err(unrecorded)?;
        }
        if !request.is_mounted {
            prepare_target(request, &volume, &record).map_err(crate::chain)?;
        }
        if record.is_attached {
            attachment::report(context).await?;
        }
        if let Some(staging) = &staging {
            staging::stage(
                request,
                &volume,
                &driver,
                &publish_context,
                (&record, staging),
            )
            .await?;
        }
        let publish = v1::NodePublishVolumeRequest {
            volume_id: volume.handle.clone(),
            publish_context,
            staging_target_path: staging_target_path.clone(),
            target_path: driver.path(root_dir, &target),
            volume_capability: Some(volume.capability(&driver, request.fs_group())),
            readonly: volume.is_read_only,
            secrets: volume.publish_secrets(request).await?,
            volume_context: volume.context(request).await?,
        };
        if is_unpublished {
            fs::remove_file(&marker).map_err(unrecorded)?;
        }
        let published = driver.driver.publish(publish).await;
        if is_unpublished && published.as_ref().is_err_and(skep_csi::Error::is_refusal) {
            fs::write(&marker, "").map_err(unrecorded)?;
        }
        published.map_err(|error| format!("mounter.SetupAt failed: {error}"))?;
        if !request.is_mounted {
            let group = request
                .fs_group()
                .filter(|_| volume.takes_group && !driver.sets_group);
            let target = target.clone();
            let policy = request.ownership_policy();
            let given = blocking(move || {
                group.map_or(Ok(()), |group| ownership::ensure(&target, group, policy))
            });
            given.await.map_err(crate::chain)?;
        }
    }
    if request.is_mounted && Record::read(&request.record).is_some_and(|it| it != record) {
        // The driver's attach requirement has changed.
        let staged = staging.map(|_| staging::record_dir(root_dir, &record));
        let mut dirs = std::iter::once(&request.record).chain(&staged);
        let written = dirs.try_for_each(|dir| record.write(dir));
        written.map_err(|error| format!("cannot record the volume: {error}"))?;
        attachment::report(context).await?;
    }
    if driver.expands {
        expand::ensure(
            request,
            &volume,
            &driver,
            staging_target_path,
            driver.path(root_dir, &target),
        )
        .await;
    }
    Ok(())
}

/// Gets the volume's stats from the driver.
async fn usage(context: &SharedContext, dir: &Path) -> Option<Usage> {
    let record = Record::read(dir)?;
    let driver = context
        .drivers
        .get(&record.driver)
        .ok()
        .filter(|driver| driver.measures)?;
    let root_dir = &context.options.root_dir;
    let staging =
        Some(staging::path(&context.options.root_dir, &record)).filter(|staging| staging.exists());
    let request = v1::NodeGetVolumeStatsRequest {
        volume_id: record.volume_handle.clone(),
        volume_path: driver.path(root_dir, &record.target(dir)),
        staging_target_path: staging
            .map(|staging| driver.path(root_dir, &staging))
            .unwrap_or_default(),
    };
    let answer = driver.driver.usage(request).await;
    let answer = answer.inspect_err(|error| {
        tracing::debug!(
            %error,
            volume = record.volume_handle,
            "failed to get volume stats"
        );
    });
    let answer = answer.ok()?;
    let amounts = |unit: Unit| {
        let current = answer.iter().find(|usage| usage.unit() == unit)?;
        let known = |amount: i64| u64::try_from(amount).unwrap_or(0);
        // For a block device, a driver may only know the size.
        let is_whole = current.available > 0 || current.used > 0;
        Some(Amounts {
            total: known(current.total),
            available: is_whole.then(|| known(current.available)),
            used: is_whole.then(|| known(current.used)),
        })
    };
    Some(Usage {
        bytes: amounts(Unit::Bytes)?,
        inodes: amounts(Unit::Inodes),
    })
}

async fn unmount(context: &SharedContext, record: &Record, dir: &Path) -> Result<(), String> {
    // Only the driver can remove a mount that it has left behind.
    let is_clean = || {
        fs::remove_dir(record.target(dir))
            .err()
            .is_none_or(|error| error.kind() == ErrorKind::NotFound)
    };
    if dir.join(UNPUBLISHED).exists() && is_clean() {
        return Ok(());
    }
    let driver = context.drivers.get(&record.driver)?;
    let _alone = context.drivers.lock(&record.unique_name()).await;
    let unpublish = v1::NodeUnpublishVolumeRequest {
        volume_id: record.volume_handle.clone(),
        target_path: driver.path(&context.options.root_dir, &record.target(dir)),
    };
    driver
        .driver
        .unpublish(unpublish)
        .await
        .map_err(|error| format!("Unmounter.TearDownAt failed: {error}"))
}

/// The records of all pods, with their directories.
fn records(root_dir: &Path) -> impl Iterator<Item = (PathBuf, Record)> {
    let pods = fs::read_dir(root_dir.join("pods"))
        .into_iter()
        .flatten()
        .flatten();
    let volumes = pods.flat_map(|pod| plugin::list(&pod.path(), &Csi));
    volumes.filter_map(|dir| Record::read(&dir).map(|record| (dir, record)))
}

/// The attached volumes that are mounted, as the Node's status lists them.
pub(crate) fn volumes_in_use(root_dir: &Path) -> Vec<String> {
    let attached = records(root_dir)
        .chain(staging::records(root_dir))
        .filter(|(_, record)| record.is_attached);
    let mut names: Vec<_> = attached
        .map(|(_, record)| format!("kubernetes.io/csi/{}", record.unique_name()))
        .collect();
    names.sort();
    names.dedup();
    names
}

/// Removes a record whose volume is not mounted any more. Never deletes what is in a directory.
fn remove(record: &Path) -> std::io::Result<()> {
    let target = Csi.host_path(record);
    match target.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir(&target)?,
        // The target path of a block device.
        Ok(_) => fs::remove_file(&target)?,
        Err(_) => {}
    }
    let link = device_link(record);
    if is_device(record) && link.is_symlink() {
        fs::remove_file(link)?;
    }
    for name in [
        UNPUBLISHED,
        vol_data::FILE,
        RECORD_FILE,
        "volume.json.new",
        "volume.json.tmp",
    ] {
        if record.join(name).exists() {
            fs::remove_file(record.join(name))?;
        }
    }
    fs::remove_dir(record)
}
