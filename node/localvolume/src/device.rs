//! Volumes of the mode `Block`: files whose loop devices the pods use. They are preallocated,
//! because writes to a sparse file fail on a full disk. LVM would need a volume group.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::fcntl::posix_fallocate;

/// Devices consist of whole blocks.
const BLOCK_BYTES: u64 = 4096;

/// Creates a file of this size, or makes it larger. The file system reserves all of its space.
pub(crate) fn reserve(file: &Path, size_bytes: u64) -> io::Result<()> {
    let size = size_bytes.max(1).next_multiple_of(BLOCK_BYTES);
    let file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(file)?;
    let size = i64::try_from(size).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let former = file.metadata()?.len();
    // ext4 keeps what a failed call has allocated, which can be the rest of the disk.
    Ok(posix_fallocate(&file, 0, size).inspect_err(|_| drop(file.set_len(former)))?)
}

/// The loop device of a file, if it has one.
pub(crate) fn find(file: &Path) -> io::Result<Option<PathBuf>> {
    let found = losetup(
        &["--noheadings", "--raw", "--output", "NAME", "--associated"],
        file,
    )?;
    Ok(found.lines().next().map(PathBuf::from))
}

/// Attaches a loop device to a file that has none.
pub(crate) fn attach(file: &Path) -> io::Result<PathBuf> {
    match find(file)? {
        Some(device) => Ok(device),
        None => losetup(&["--find", "--show"], file).map(|device| PathBuf::from(device.trim_end())),
    }
}

/// Detaches the loop device of a file.
pub(crate) fn detach(file: &Path) -> io::Result<()> {
    find(file)?.map_or(Ok(()), |device| losetup(&["--detach"], &device).map(drop))
}

/// Removes the devices that a node has left behind. The volumes keep their data.
///
/// # Errors
/// `losetup` failed.
pub fn remove_devices(volumes_dir: &Path) -> io::Result<()> {
    let volumes = fs::read_dir(volumes_dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|volume| volume.path());
    volumes
        .filter(|volume| volume.is_file())
        .try_for_each(|volume| detach(&volume))
}

/// Grows a file and its loop device.
pub(crate) fn grow(file: &Path, size_bytes: u64) -> io::Result<()> {
    reserve(file, size_bytes)?;
    find(file)?.map_or(Ok(()), |device| {
        losetup(&["--set-capacity"], &device).map(drop)
    })
}

fn losetup(args: &[&str], path: &Path) -> io::Result<String> {
    let output = Command::new("losetup").args(args).arg(path).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "losetup failed: {}: {}",
        output.status,
        error.trim_end()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_becomes_a_device_that_can_grow() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("volume");
        reserve(&file, 1 << 20).unwrap();
        let device = attach(&file).unwrap();
        let again = attach(&file).unwrap();
        let size = || fs::read(&device).unwrap().len();
        let before = size();
        grow(&file, (2 << 20) - 1).unwrap();
        let after = size();
        remove_devices(dir.path()).unwrap();
        assert_eq!((again, before, after), (device, 1 << 20, 2 << 20));
        assert_eq!(find(&file).unwrap(), None);
        detach(&file).unwrap();
    }
}
