//! A small file system that a test can fill up.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A tmpfs with a fixed size. Dropping it unmounts it, if [`Disk::mount`] returned it.
pub struct Disk {
    path: PathBuf,
    /// Whether it stays mounted when this value is dropped.
    kept: bool,
}

impl Disk {
    /// Mounts a tmpfs of this many MiB at `path`, and creates the directory if necessary.
    ///
    /// # Errors
    /// Creating the directory or mounting fails.
    pub fn mount(path: &Path, size_mib: u32) -> Result<Disk> {
        fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        let options = format!("size={size_mib}m");
        mount(
            Some("tmpfs"),
            path,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .with_context(|| format!("mount {}", path.display()))?;
        Ok(Disk {
            path: path.to_owned(),
            kept: false,
        })
    }

    /// Keeps it mounted until [`Disk::unmount`].
    pub(crate) fn keep(mut self) {
        self.kept = true;
    }

    /// A disk that is already mounted at `path`.
    pub(crate) fn existing(path: PathBuf) -> Disk {
        Disk { path, kept: true }
    }

    /// Unmounts it, if it is mounted.
    pub(crate) fn unmount(&self) -> Result<()> {
        match umount2(&self.path, MntFlags::MNT_DETACH) {
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("unmount {}", self.path.display())),
        }
    }

    /// The bytes in use. `None` between [`Disk::fill`] and [`Disk::free`].
    #[must_use]
    pub fn used_bytes(&self) -> Option<u64> {
        let was_filled = self.filler().exists();
        let stat = nix::sys::statvfs::statvfs(&self.path).ok()?;
        (!was_filled && !self.filler().exists())
            .then(|| (stat.blocks() - stat.blocks_free()) * stat.fragment_size())
    }

    /// Fills all free space. A further call fills what was freed since.
    ///
    /// # Errors
    /// A write fails for a reason other than a full disk.
    pub fn fill(&self) -> Result<()> {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.filler())?;
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![0_u8; size];
            loop {
                match file.write(&block) {
                    Ok(0) => bail!("write to the filler file stopped without an error"),
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => return Err(error).context("fill the disk"),
                }
            }
        }
        Ok(())
    }

    /// Fills the free space except for some bytes. A further call fills what was freed since.
    ///
    /// # Errors
    /// As for [`Disk::fill`].
    pub fn fill_leaving(&self, bytes: u64) -> Result<()> {
        if bytes == 0 {
            return self.fill();
        }
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.filler())?;
        let stat = nix::sys::statvfs::statvfs(&self.path)?;
        let more = (stat.blocks_available() * stat.fragment_size()).saturating_sub(bytes);
        let end = file.metadata()?.len().cast_signed();
        match nix::fcntl::posix_fallocate(&file, end, more.max(1).cast_signed()) {
            Ok(()) | Err(Errno::ENOSPC) => Ok(()),
            Err(error) => Err(error).context("fill the disk"),
        }
    }

    /// Frees the space that [`Disk::fill`] used.
    ///
    /// # Errors
    /// The filler file cannot be removed.
    pub fn free(&self) -> Result<()> {
        fs::remove_file(self.filler()).context("free the disk")
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if let Err(error) = self.unmount() {
            eprintln!("{error:#}");
        }
        // The directory itself belongs to the caller.
        let _removed = fs::remove_dir(&self.path);
    }
}
