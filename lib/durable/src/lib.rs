//! Atomic file writes that survive a power failure: write `<path>.new`, sync it, rename it, and
//! sync the directory.
//!
//! Invariants: readers see the old or the new content. A symbolic link at either name is replaced,
//! not followed. The caller creates the directory, and is the only writer of the file.

#![forbid(unsafe_code)]

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// Replaces a file, unless it already has this content, so that a daemon can restart on a full
/// disk.
///
/// # Errors
/// The directory is missing or not writable, or the disk is full.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|it| it.is_file())
        && fs::read(path).is_ok_and(|it| it == content)
    {
        return Ok(());
    }
    write_with(path, mode, |file| file.write_all(content))
}

/// Replaces a file with the output of `fill`. The file gets `mode`, regardless of the umask.
///
/// # Errors
/// `fill` fails, or as for [`write()`].
pub fn write_with(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    // An existing file would keep its owner, and a symbolic link would be followed.
    let _missing = fs::remove_file(&temporary);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    file.set_permissions(Permissions::from_mode(mode))
        .and_then(|()| fill(&mut file))
        .and_then(|()| file.sync_all())
        .and_then(|()| rename(&temporary, path))
        // A partial file would occupy the rest of the disk.
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Renames a file that is already synced, and syncs its new directory.
///
/// # Errors
/// As for [`fs::rename`], or the sync fails.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(std::path::absolute(to)?.parent().unwrap_or(to))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn links_are_replaced_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, other] =
            ["key", "key.new", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "other").unwrap();
        symlink(&other, &path).unwrap();
        symlink(&other, temporary).unwrap();
        write(&path, b"secret", 0o660).unwrap();
        assert_eq!(
            path.symlink_metadata().unwrap().mode(),
            0o100_660,
            "a regular file"
        );
        assert_eq!(
            [path, other].map(|path| fs::read_to_string(path).unwrap()),
            ["secret", "other"]
        );
    }

    #[test]
    fn the_file_stays_if_it_is_unchanged_or_the_write_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        write(&path, b"old", 0o600).unwrap();
        let inode = path.metadata().unwrap().ino();
        write(&path, b"old", 0o600).unwrap();
        write_with(&path, 0o600, |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!(
            (
                path.metadata().unwrap().ino(),
                fs::read_dir(dir.path()).unwrap().count()
            ),
            (inode, 1)
        );
        write(&path, b"new", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }
}
