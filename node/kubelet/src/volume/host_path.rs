//! `hostPath`: a file or directory of the node. The record is a link to it, so that nothing has to
//! be unmounted.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::claim::Source;
use super::plugin::{MountRequest, VolumePlugin};
use super::{Error, blocking, link};
use crate::context::SharedContext;
use crate::usual_paths;

pub(super) struct HostPath;

impl VolumePlugin for HostPath {
    fn name(&self) -> &'static str {
        "host-path"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source.host_path().is_some()
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        let source = request.source.host_path().cloned().unwrap_or_default();
        let path = usual_paths::to_node(&request.context.options, Path::new(&source.path));
        let name = request.source.volume.name.clone();
        let record = request.record.clone();
        blocking(move || {
            ensure(&source, &path).map_err(|reason| Error::set_up(&name, reason))?;
            link::ensure(&record, &path)
        })
        .boxed()
    }

    fn host_path(&self, record: &Path) -> PathBuf {
        link::target(record)
    }

    fn unmount<'a>(
        &'a self,
        _: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        link::remove(record).boxed()
    }
}

/// Checks that a `hostPath` is of its type. Creates it if the type says so.
fn ensure(source: &HostPathVolumeSource, path: &Path) -> Result<(), String> {
    let kind = source.type_.as_deref().unwrap_or_default();
    let made = match kind {
        "DirectoryOrCreate" if !path.exists() => fs::create_dir_all(path),
        "FileOrCreate" if !path.exists() => fs::File::create(path).map(drop),
        _ => Ok(()),
    };
    made.map_err(|error| format!("hostPath {}: {error}", source.path))?;
    let found = fs::metadata(path).map(|meta| meta.file_type());
    let (is, what): (fn(&fs::FileType) -> bool, _) = match kind {
        "" => return Ok(()),
        "Directory" | "DirectoryOrCreate" => (fs::FileType::is_dir, "directory"),
        "File" | "FileOrCreate" => (fs::FileType::is_file, "file"),
        "Socket" => (FileTypeExt::is_socket, "socket file"),
        "CharDevice" => (FileTypeExt::is_char_device, "character device"),
        "BlockDevice" => (FileTypeExt::is_block_device, "block device"),
        _ => return Err(format!("{kind} is an invalid volume type")),
    };
    match found {
        Ok(found) if is(&found) => Ok(()),
        _ => Err(format!(
            "hostPath type check failed: {} is not a {what}",
            source.path
        )),
    }
}
