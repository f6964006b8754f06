//! Mounts below a pod's directory.

use std::fs;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_cri::{mounts_below, remove_tree};

use super::{Error, blocking, file};

/// Whether something is mounted at `path`. Does not access the mount, which may hang.
pub(super) fn is_mounted(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(false);
    };
    let real = fs::canonicalize(parent)?.join(name);
    Ok(mounts_below(&real)?.contains(&real))
}

/// Mounts a tmpfs at `path` unless something is mounted there. Returns whether it did. Its files
/// are never swapped out, if the kernel has the option (Linux 6.4).
pub(super) fn ensure_tmpfs(path: &Path, size_bytes: i64) -> io::Result<bool> {
    ensure_tmpfs_with(path, format!("size={size_bytes}"))
}

/// As [`ensure_tmpfs`], for files that only root may access.
pub(crate) fn ensure_private_tmpfs(path: &Path, size_bytes: i64) -> io::Result<bool> {
    ensure_tmpfs_with(path, format!("size={size_bytes},mode=700"))
}

fn ensure_tmpfs_with(path: &Path, options: String) -> io::Result<bool> {
    if is_mounted(path)? {
        return Ok(false);
    }
    let with = |options: String| {
        mount(
            Some("tmpfs"),
            path,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
    };
    match with(format!("{options},noswap")) {
        Err(Errno::EINVAL) => with(options)?,
        mounted => mounted?,
    }
    Ok(true)
}

/// Mounts a hugetlbfs at `path` unless something is mounted there. Returns whether it did.
pub(super) fn ensure_huge_pages(path: &Path, page_bytes: i64) -> io::Result<bool> {
    if is_mounted(path)? {
        return Ok(false);
    }
    let options = format!("pagesize={page_bytes}");
    mount(
        Some("nodev"),
        path,
        Some("hugetlbfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(options.as_str()),
    )?;
    Ok(true)
}

/// Unmounts what is at `path`, and removes the directory, which must be empty then.
pub(super) async fn unmount(path: &Path) -> Result<(), Error> {
    let path = path.to_owned();
    blocking(move || {
        let unmounted = is_mounted(&path).and_then(|is_mounted| {
            if is_mounted {
                // Otherwise what the host has mounted in a bound directory is unmounted there too.
                let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
                mount(None::<&str>, &path, None::<&str>, private, None::<&str>)?;
                umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
            }
            fs::remove_dir(&path)
        });
        unmounted.map_err(file("cannot unmount", &path))
    })
    .await
}

/// Unmounts everything at and below `path`, then removes the directory.
pub(super) async fn remove(path: &Path) -> Result<(), Error> {
    let path = path.to_owned();
    blocking(move || remove_tree(&path).map_err(file("cannot remove", &path))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_once_and_removes_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = fs::canonicalize(dir.path()).unwrap().join("pod/with blank");
        fs::create_dir_all(&path).unwrap();
        assert!(ensure_tmpfs(&path, 1 << 20).unwrap());
        assert!(!ensure_tmpfs(&path, 1).unwrap());
        fs::write(path.join("file"), "x").unwrap();
        remove_tree(&dir.path().join("pod")).unwrap();
        assert!(!dir.path().join("pod").exists());
    }
}
