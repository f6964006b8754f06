//! A pod's volumes on the node. They are mounted before its sandbox is created, kept up to date,
//! and unmounted after it. Each kind of volume is a [`plugin::VolumePlugin`].

mod atomic_writer;
mod claim;
mod csi;
mod device;
mod empty_dir;
mod env_file;
mod generated;
mod host_path;
mod image;
mod index;
mod link;
mod local;
mod metrics;
mod mount;
mod mounts;
mod nested;
mod nfs;
mod ownership;
mod payload;
mod plugin;
mod pod_certificate;
mod source;
mod subpath;
mod trust_bundle;
mod usage;

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt};
use std::path::{Path, PathBuf};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Volume, VolumeMount};

pub(crate) use csi::{release_volumes, volumes_in_use};
pub(crate) use env_file::read_env_files;
pub(crate) use metrics::write_volume_counts;
pub(crate) use mount::ensure_private_tmpfs;
pub(crate) use mounts::{MountInput, container_devices, container_mounts, message_file};
pub(crate) use pod_certificate::PodCertificates;
pub(crate) use source::{fetch, has_stale_token, sources_of};
pub(crate) use trust_bundle::TrustBundles;
pub(crate) use usage::{
    Amounts, Measurements, Usage, VolumeUsage, bytes_of_mounted_files, file_system_usage, usage,
    usage_of_files,
};

use crate::context::SharedContext;
use crate::image::ImageError;
use crate::pod::PodKey;
use plugin::{MountRequest, PLUGINS, records};

const SETGID: u32 = 0o2000;
/// The mode of the directories that lead to a volume.
const DIR_MODE: u32 = 0o750;
/// In a pod's directory: the links to its block devices.
const DEVICES_DIR: &str = "volumeDevices";

/// Why a volume cannot be set up. The pod's event shows the text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {reason}")]
    SetUp { volume: String, reason: String },
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {}: {}", error.reason, error.message)]
    Image { volume: String, error: ImageError },
    #[error("MountVolume.NodeAffinity check failed for volume \"{volume}\" : {reason}")]
    NodeAffinity { volume: String, reason: String },
    #[error("UnmountVolume.TearDown failed for volume \"{volume}\" : {reason}")]
    TearDown { volume: String, reason: String },
    #[error("{what} {path:?}")]
    File {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("container {container}: volumeMounts {mount}: {reason}")]
    Mount {
        container: String,
        mount: String,
        reason: String,
    },
    #[error("missing value for {}", .0.join(", "))]
    MissingVariables(Vec<String>),
    #[error("a volume task ended early")]
    Task(#[from] tokio::task::JoinError),
}

impl Error {
    fn set_up(volume: &str, reason: impl ToString) -> Self {
        Self::SetUp {
            volume: volume.to_owned(),
            reason: reason.to_string(),
        }
    }
}

fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File { what, path, source }
}

/// Why the volumes are mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The pod's sandbox is about to be created.
    Start,
    /// The pod runs. Most volumes that are mounted stay as they are.
    Update,
    /// A container is about to restart. Only volumes with ConfigMaps or Secrets are updated.
    Restart,
}

/// Mounts or updates the volumes that a pod's containers use. Charts often list others, whose
/// sources need not exist.
pub(crate) async fn mount_all(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
    trigger: Trigger,
) -> Result<(), Error> {
    index::ensure(&context.options.pod_dir(&key.uid))?;
    // An ephemeral container may start during an update.
    let _alone = context.mounting.lock(&key.uid).await;
    let used = used_volumes(pod);
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let volumes = volumes.filter(|volume| used.contains(volume.name.as_str()));
    let volumes = volumes
        .filter(|volume| trigger != Trigger::Restart || sources_of(volume) != Default::default());
    let space = generated::Space::default();
    let mounts = volumes.map(|volume| mount_volume(context, pod, key, volume, trigger, &space));
    // Wait for all mounts, so that none is still running at the next attempt.
    let errors = join_all(mounts).await.into_iter().filter_map(Result::err);
    // A failed pull comes first, because it decides when to retry.
    errors
        .min_by_key(|error| !matches!(error, Error::Image { .. }))
        .map_or(Ok(()), Err)
}

/// The `volumeMounts` of each container, including the ephemeral ones.
fn mount_lists(pod: &Pod) -> impl Iterator<Item = &Vec<VolumeMount>> {
    let added = pod
        .spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let lists = crate::pod::containers(pod).map(|container| &container.volume_mounts);
    lists
        .chain(added.map(|container| &container.volume_mounts))
        .flatten()
}

pub(crate) fn used_volumes(pod: &Pod) -> HashSet<&str> {
    let added = pod
        .spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let devices = crate::pod::containers(pod).map(|container| &container.volume_devices);
    let devices = devices
        .chain(added.map(|container| &container.volume_devices))
        .flatten()
        .flatten();
    let mounted = mount_lists(pod).flatten().map(|mount| mount.name.as_str());
    mounted
        .chain(devices.map(|device| device.name.as_str()))
        .collect()
}

async fn mount_volume(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
    volume: &Volume,
    trigger: Trigger,
    space: &generated::Space,
) -> Result<(), Error> {
    let pod_dir = context.options.pod_dir(&key.uid);
    // An ephemeral container's volume is first mounted in an update. A failure leaves a record too.
    let unfinished = pod_dir.join(format!("{}.mounting", volume.name));
    let is_update = trigger != Trigger::Start;
    let mounted = index::find(&pod_dir, &volume.name).filter(|_| is_update && !unfinished.exists());
    if mounted
        .as_ref()
        .is_some_and(|(plugin, _)| !plugin.is_updated())
    {
        return Ok(());
    }
    let source = claim::resolve(context, pod, volume).await?;
    if mounted.is_none() {
        claim::check_node(context, &source).await?;
    }
    let failed = |reason: &str| Error::set_up(&volume.name, reason);
    let plugin = PLUGINS.iter().find(|plugin| plugin.supports(&source));
    let plugin = plugin.ok_or_else(|| failed("this kind of volume is not supported"))?;
    if source.is_block() && plugin.devices_dir().is_none() {
        return Err(failed(
            "this kind of volume does not support volumeMode Block",
        ));
    }
    let record = index::insert(&pod_dir, pod, &source, *plugin)?;
    let request = MountRequest {
        context,
        pod,
        key,
        source: &source,
        record,
        is_mounted: mounted.is_some(),
        trigger,
        space,
    };
    let is_first = is_update && mounted.is_none();
    if is_first {
        fs::write(&unfinished, "").map_err(file("cannot write", &unfinished))?;
    }
    metrics::timed(*plugin, "volume_mount", plugin.mount(&request)).await?;
    if is_first {
        fs::remove_file(&unfinished).map_err(file("cannot remove", &unfinished))?;
    }
    Ok(())
}

/// Unmounts all volumes of a pod that have a record in its directory.
pub(crate) async fn unmount_all(context: &SharedContext, pod_dir: &Path) -> Result<(), Error> {
    // Subpaths are mounts of files in the volumes, so they go first.
    mount::remove(&pod_dir.join("volume-subpaths")).await?;
    for plugin in PLUGINS {
        for record in plugin::list(pod_dir, plugin) {
            metrics::timed(plugin, "volume_unmount", plugin.unmount(context, &record)).await?;
        }
        remove_empty(&records(pod_dir, plugin))?;
    }
    // The directory of an unknown volume plugin may hold data that must be kept.
    remove_empty(&pod_dir.join("volumes"))?;
    index::remove(pod_dir).await
}

fn remove_empty(dir: &Path) -> Result<(), Error> {
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(file("cannot remove directory", dir)(error))
        }
        _ => Ok(()),
    }
}

/// Runs work that blocks on the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await?
}

fn make_dir(path: &Path, mode: u32) -> Result<(), Error> {
    if !path.is_dir() {
        fs::create_dir_all(path).map_err(file("cannot create directory", path))?;
        set_mode(path, mode)?;
    }
    Ok(())
}

/// Creates a directory and its missing parents, all with [`DIR_MODE`].
fn make_private_dirs(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(DIR_MODE)
        .create(path)
}

/// Creates the missing directories of `relative` in a volume that only the kubelet writes. They get
/// the mode 0755 whatever the umask is, and inherit the setgid bit.
fn make_dirs_in(dir: &Path, relative: &Path) -> io::Result<()> {
    let mut path = dir.to_owned();
    for part in relative.components() {
        path.push(part);
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            made => made?,
        }
        let inherited = fs::metadata(&path)?.permissions().mode() & SETGID;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755 | inherited))?;
    }
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<(), Error> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(file("cannot set the mode of", path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_is_used_if_any_container_has_it() {
        let mounts = |name: &str| {
            json!([{
                "name": "c",
                "volumeMounts": [{"name": name, "mountPath": "/v"}],
            }])
        };
        let spec = json!({
            "volumes": [{"name": "unused"}],
            "initContainers": mounts("init"),
            "ephemeralContainers": mounts("debug"),
            "containers": [{
                "name": "c",
                "volumeDevices": [{"name": "raw", "devicePath": "/dev/raw"}],
            }],
        });
        let pod = skep_codec::from_value(json!({"spec": spec})).unwrap();
        assert_eq!(used_volumes(&pod), ["init", "debug", "raw"].into());
    }
}
