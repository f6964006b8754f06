//! A file that holds disk space for the writes that must not fail (ADR 409).
//!
//! The reserve only keeps the store itself from filling the disk. When something else has, removing
//! this file makes room again.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::posix_fallocate;

use crate::Options;
use crate::space::free_bytes;

/// The file's name in the store's directory.
pub(crate) const BALLAST_FILE: &str = "ballast";

pub(crate) struct Ballast {
    dir: PathBuf,
    bytes: u64,
    reserve_bytes: u64,
}

impl Ballast {
    pub(crate) fn of(options: &Options) -> Self {
        Self {
            dir: options.dir.clone(),
            bytes: options.ballast_bytes,
            reserve_bytes: options.reserve_bytes,
        }
    }

    /// Removes the file if the disk is nearly full, and creates it once there is ample room.
    pub(crate) fn adjust(&self) {
        if self.bytes == 0 {
            return;
        }
        let path = self.dir.join(BALLAST_FILE);
        let free = free_bytes(&self.dir);
        if free < self.reserve_bytes / 2 {
            if fs::remove_file(&path).is_ok() {
                tracing::warn!(
                    bytes_free = free,
                    "disk is full; releasing the reserved space for Leases, revocations and wakes"
                );
            }
        } else if free / 2 > self.reserve_bytes.max(self.bytes)
            && !fs::metadata(&path).is_ok_and(|found| found.len() >= self.bytes)
            && let Err(error) = allocate(&path, self.bytes)
        {
            tracing::debug!(%error, "failed to reserve disk space; will retry");
        }
    }
}

fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    Ok(posix_fallocate(
        File::create(path)?,
        0,
        bytes.cast_signed(),
    )?)
}
