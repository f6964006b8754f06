//! The volume plugin trait, and the table of plugins.

use std::fs;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

use super::claim::Source;
use super::csi::Csi;
use super::empty_dir::EmptyDir;
use super::generated::{Generated, Space};
use super::host_path::HostPath;
use super::image::Image;
use super::local::Local;
use super::nfs::Nfs;
use super::ownership::Policy;
use super::usage::Usage;
use super::{Error, Trigger};
use crate::context::SharedContext;
use crate::pod::PodKey;

/// All kinds of volumes.
pub(super) static PLUGINS: [&dyn VolumePlugin; 10] = [
    &EmptyDir,
    &HostPath,
    &Image,
    &Local,
    &Nfs,
    &Csi,
    &Generated::ConfigMap,
    &Generated::Secret,
    &Generated::DownwardApi,
    &Generated::Projected,
];

/// A kind of volume, like upstream's volume plugins.
///
/// Each mounted volume has a record in its pod's directory, at `volumes/kubernetes.io~KIND/NAME`: a
/// directory or a link, which [`super::index`] names. A restarted kubelet knows nothing else when
/// it has to unmount the volume, so `mount` makes the record before anything that `unmount` must
/// undo.
pub(super) trait VolumePlugin: Send + Sync {
    /// The kind in the record's path, as upstream names it.
    fn name(&self) -> &'static str;

    /// Whether the volume is of this kind.
    fn supports(&self, source: &Source<'_>) -> bool;

    /// Whether the kubelet writes the volume's files. Containers can only read them.
    fn is_generated(&self) -> bool {
        false
    }

    /// Whether `mount` is called periodically while the pod runs.
    fn is_updated(&self) -> bool {
        self.is_generated()
    }

    /// The directory that takes the place of `volumes` for block devices. `None` if containers
    /// cannot use the volume as one.
    fn devices_dir(&self) -> Option<&'static str> {
        None
    }

    /// Mounts the volume, or updates it.
    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>>;

    /// The host path of a mounted volume, which containers get.
    fn host_path(&self, record: &Path) -> PathBuf {
        record.to_owned()
    }

    /// The usage of a mounted volume. `None` if it is not measured.
    fn usage<'a>(
        &'a self,
        _: &'a SharedContext,
        _record: &'a Path,
    ) -> BoxFuture<'a, Option<Usage>> {
        async { None }.boxed()
    }

    /// Undoes `mount`, also if it failed halfway, and removes the record.
    fn unmount<'a>(
        &'a self,
        context: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>>;
}

/// The volume to mount.
pub(super) struct MountRequest<'a> {
    pub(super) context: &'a SharedContext,
    pub(super) pod: &'a Pod,
    pub(super) key: &'a PodKey,
    pub(super) source: &'a Source<'a>,
    pub(super) record: PathBuf,
    /// The pod runs with the volume, which may have to be updated.
    pub(super) is_mounted: bool,
    pub(super) trigger: Trigger,
    pub(super) space: &'a Space,
}

impl MountRequest<'_> {
    /// The group that owns the volume's files.
    pub(super) fn fs_group(&self) -> Option<u32> {
        crate::config::fs_group(self.pod.spec.as_ref()?).and_then(|group| u32::try_from(group).ok())
    }

    /// The policy for applying this group to a persistent volume.
    pub(super) fn ownership_policy(&self) -> Policy {
        let context = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.security_context.as_ref());
        match context.and_then(|context| context.fs_group_change_policy.as_deref()) {
            Some("OnRootMismatch") => Policy::OnRootMismatch,
            _ => Policy::Always,
        }
    }
}

/// The name of a kind's directories.
pub(super) fn kind_dir(plugin: &dyn VolumePlugin) -> String {
    format!("kubernetes.io~{}", plugin.name())
}

/// The directory that holds the records of one kind of volume.
pub(super) fn records(pod_dir: &Path, plugin: &dyn VolumePlugin) -> PathBuf {
    pod_dir.join("volumes").join(kind_dir(plugin))
}

/// The directory that holds the records of one kind's block devices.
pub(super) fn device_records(pod_dir: &Path, plugin: &dyn VolumePlugin) -> Option<PathBuf> {
    Some(pod_dir.join(plugin.devices_dir()?).join(kind_dir(plugin)))
}

/// The records of one kind's volumes and block devices.
pub(super) fn list(pod_dir: &Path, plugin: &dyn VolumePlugin) -> Vec<PathBuf> {
    let dirs = std::iter::once(records(pod_dir, plugin)).chain(device_records(pod_dir, plugin));
    let entries = dirs.flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}
