//! Symlinks in a pod's directory, such as records that lead to a host path. The target is never
//! touched.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::{Error, blocking, file, make_private_dirs};

/// Makes `record` a link to `target`, unless it exists.
pub(super) fn ensure(record: &Path, target: &Path) -> Result<(), Error> {
    if let Some(parent) = record.parent() {
        make_private_dirs(parent).map_err(file("cannot create directory", parent))?;
    }
    match symlink(target, record) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(file("cannot create link", record)(error))
        }
        _ => Ok(()),
    }
}

/// The link's target.
pub(super) fn target(record: &Path) -> PathBuf {
    fs::read_link(record).unwrap_or_else(|_| record.to_owned())
}

/// Removes the link.
pub(super) async fn remove(record: &Path) -> Result<(), Error> {
    let record = record.to_owned();
    blocking(move || fs::remove_file(&record).map_err(file("cannot remove link", &record))).await
}
