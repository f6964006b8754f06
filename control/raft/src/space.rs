//! Checks disk space and the quota before writes. A failed log write would stop the member.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::statvfs::statvfs;
use skep_store::{StoreError, Urgency};

use crate::ballast::BALLAST_FILE;
use crate::store::TXN_BYTES_MAX;

/// Keeps enough space free for the database itself: memtables and a compaction. A snapshot may use
/// a quarter of this reserve.
pub(crate) struct Space {
    dir: PathBuf,
    reserve_bytes: u64,
    /// 0 means no limit.
    pub(crate) quota_bytes: u64,
    /// The data size at the last measurement.
    pub(crate) used_bytes: AtomicU64,
}

/// How a write changes the free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SpaceUse {
    /// The write needs this many bytes permanently.
    Grow(u64, Urgency),
    /// The write frees space, and may use the reserve.
    Free,
}

impl Space {
    pub(crate) fn new(dir: PathBuf, reserve_bytes: u64, quota_bytes: u64) -> Space {
        Space {
            dir,
            reserve_bytes,
            quota_bytes,
            used_bytes: AtomicU64::new(0),
        }
    }

    /// The store's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Checks that there is space for a write.
    ///
    /// # Errors
    /// [`StoreError::DiskFull`] if the write would use the reserve, [`StoreError::QuotaExceeded`]
    /// if the data would exceed its limit.
    pub(crate) fn check(&self, wanted: SpaceUse) -> Result<(), StoreError> {
        self.check_with(wanted, self.free_bytes())
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        free_bytes(&self.dir)
    }

    /// Whether the disk is so full that the largest writes are rejected.
    pub(crate) fn is_disk_short(&self) -> bool {
        self.free_bytes()
            < self.needed_bytes(SpaceUse::Grow(TXN_BYTES_MAX as u64, Urgency::Ordinary))
    }

    /// Like [`Space::check`], for many writes that share one free space query.
    pub(crate) fn check_with(&self, wanted: SpaceUse, bytes_free: u64) -> Result<(), StoreError> {
        if let (SpaceUse::Grow(more, urgency), 1..) = (wanted, self.quota_bytes) {
            let excess = match urgency {
                Urgency::Ordinary => 0,
                Urgency::System => self.quota_bytes / 8,
                Urgency::Vital => self.quota_bytes / 4,
            };
            let bytes = self.used_bytes.load(Ordering::Relaxed).saturating_add(more);
            if bytes > self.quota_bytes.saturating_add(excess) {
                let reason = format!("{bytes} bytes of data, quota is {}", self.quota_bytes);
                return Err(StoreError::QuotaExceeded { reason });
            }
        }
        let bytes_needed = self.needed_bytes(wanted);
        if bytes_free < bytes_needed {
            return Err(StoreError::DiskFull {
                dir: self.dir.clone(),
                bytes_free,
                bytes_needed,
            });
        }
        Ok(())
    }

    fn needed_bytes(&self, wanted: SpaceUse) -> u64 {
        let (bytes, divisor) = match wanted {
            SpaceUse::Grow(bytes, Urgency::Ordinary) => (bytes, 1),
            SpaceUse::Grow(bytes, Urgency::System) => (bytes, 2),
            SpaceUse::Grow(bytes, Urgency::Vital) => (bytes, 4),
            SpaceUse::Free => (0, 4),
        };
        // The log and the state each write the data twice: to the write-ahead log, and later to a
        // table.
        (self.reserve_bytes / divisor).saturating_add(bytes.saturating_mul(4))
    }
}

/// The free space on a file's file system. Unlimited if the file system does not report it.
pub(crate) fn free_bytes(path: &Path) -> u64 {
    #[allow(
        clippy::useless_conversion,
        reason = "these types differ between platforms"
    )]
    statvfs(path).map_or(u64::MAX, |stat| {
        u64::from(stat.blocks_available()).saturating_mul(u64::from(stat.fragment_size()))
    })
}

/// The size of a directory's files, without the ballast. Files that are removed meanwhile do not
/// count.
pub(crate) fn dir_size_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_name() != BALLAST_FILE);
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => dir_size_bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
