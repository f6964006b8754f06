//! `local`: a directory or a block device of the node. Directories and the file systems of
//! devices are mounted at the record, where backup agents read them. Raw devices are symlinked.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::claim::Source;
use super::plugin::{MountRequest, VolumePlugin};
use super::usage::{Usage, of_file_system};
use super::{DEVICES_DIR, Error, blocking, device, link, mount, ownership};
use crate::context::SharedContext;

pub(super) struct Local;

impl VolumePlugin for Local {
    fn name(&self) -> &'static str {
        "local-volume"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source
            .persistent
            .as_ref()
            .is_some_and(|spec| spec.local.is_some())
    }

    fn devices_dir(&self) -> Option<&'static str> {
        Some(DEVICES_DIR)
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        ensure(request).boxed()
    }

    fn host_path(&self, record: &Path) -> PathBuf {
        link::target(record)
    }

    fn usage<'a>(&'a self, _: &'a SharedContext, record: &'a Path) -> BoxFuture<'a, Option<Usage>> {
        async {
            // The usage of a raw block device is unknown.
            let path = Some(link::target(record)).filter(|path| path.is_dir())?;
            of_file_system(&path).await
        }
        .boxed()
    }

    fn unmount<'a>(
        &'a self,
        _: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        if record.is_symlink() {
            link::remove(record).boxed()
        } else {
            mount::unmount(record).boxed()
        }
    }
}

async fn ensure(request: &MountRequest<'_>) -> Result<(), Error> {
    let source = request.source;
    let local = source
        .persistent
        .as_ref()
        .and_then(|spec| spec.local.clone())
        .unwrap_or_default();
    let failed = |reason: String| Error::set_up(&source.volume.name, reason);
    let path = PathBuf::from(&local.path);
    let found = fs::metadata(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => failed(format!("path {:?} does not exist", local.path)),
        _ => failed(format!("path {:?}: {error}", local.path)),
    })?;
    let is_device = found.file_type().is_block_device();
    if source.is_block() && !is_device {
        return Err(failed(format!(
            "path {:?} is not a block device",
            local.path
        )));
    }
    if is_device && !source.is_block() {
        let kind = local
            .fs_type
            .as_deref()
            .filter(|kind| !kind.is_empty())
            .unwrap_or("ext4");
        device::mount(&path, kind, request).await?;
    } else if !is_device && !request.record.is_symlink() {
        // A pod of an earlier version keeps its link.
        device::mount_at_record(&local.path, "none", &["bind"], request).await?;
    }
    let group = request
        .fs_group()
        .filter(|_| !source.is_read_only() && !source.is_block());
    let record = request.record.clone();
    let policy = request.ownership_policy();
    blocking(move || {
        if record.symlink_metadata().is_err() {
            link::ensure(&record, &path)?;
        }
        group.map_or(Ok(()), |group| {
            ownership::ensure(&link::target(&record), group, policy)
        })
    })
    .await
}
