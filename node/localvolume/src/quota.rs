//! Project quotas (`quotactl(2)`): the kernel limits what a directory can hold, if its ext4 or XFS
//! is mounted with `prjquota`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::statvfs::statvfs;

/// The first project ID for volumes. Administrators use small IDs.
const FIRST_ID: u32 = 0x534b_0000;
/// `FS_XFLAG_PROJINHERIT`: new files in the directory belong to its project.
const INHERIT: u32 = 0x200;
/// `PRJQUOTA`.
const PROJECT_QUOTA: libc::c_int = 2;
/// The unit of limits.
const BLOCK_BYTES: u64 = 1024;

/// `struct fsxattr` of `linux/fs.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    padding: [u8; 8],
}

/// Sets a quota on a new directory.
///
/// # Errors
/// The file system has no project quotas.
pub(crate) fn limit(dir: &Path, size_bytes: u64) -> io::Result<()> {
    let file = File::open(dir)?;
    let mut attributes = get(&file)?;
    attributes.project = unused_id(dir.parent().unwrap_or(dir))?;
    attributes.flags |= INHERIT;
    // SAFETY: the kernel reads a `struct fsxattr`, which has the layout of `Attributes`.
    Errno::result(unsafe {
        libc::ioctl(
            file.as_raw_fd(),
            libc::_IOW::<Attributes>(u32::from(b'X'), 32),
            &attributes,
        )
    })?;
    set_limit(&file, attributes.project, size_bytes)
}

/// Changes the limit of a directory that has one.
pub(crate) fn change_limit(dir: &Path, size_bytes: u64) -> io::Result<()> {
    let file = File::open(dir)?;
    match get(&file) {
        Ok(attributes) if attributes.project >= FIRST_ID => {
            set_limit(&file, attributes.project, size_bytes)
        }
        _ => Ok(()),
    }
}

/// Whether the directory cannot hold more than this. The file system then reports the limit as its
/// size.
pub(crate) fn is_enforced(dir: &Path, size_bytes: u64) -> bool {
    statvfs(dir)
        .is_ok_and(|system| system.blocks().saturating_mul(system.fragment_size()) <= size_bytes)
}

fn get(dir: &File) -> io::Result<Attributes> {
    let mut attributes = Attributes::default();
    // SAFETY: the kernel writes a `struct fsxattr`, which has the layout of `Attributes`.
    Errno::result(unsafe {
        libc::ioctl(
            dir.as_raw_fd(),
            libc::_IOR::<Attributes>(u32::from(b'X'), 31),
            &mut attributes,
        )
    })?;
    Ok(attributes)
}

/// An id that no other volume has.
fn unused_id(volumes_dir: &Path) -> io::Result<u32> {
    let mut used = BTreeSet::new();
    for entry in fs::read_dir(volumes_dir)? {
        used.extend(get(&File::open(entry?.path())?).map(|attributes| attributes.project));
    }
    (FIRST_ID..=u32::MAX)
        .find(|id| !used.contains(id))
        .ok_or_else(|| io::ErrorKind::QuotaExceeded.into())
}

fn set_limit(dir: &File, project: u32, size_bytes: u64) -> io::Result<()> {
    let limit = libc::dqblk {
        dqb_bhardlimit: size_bytes.div_ceil(BLOCK_BYTES),
        dqb_bsoftlimit: 0,
        dqb_curspace: 0,
        dqb_ihardlimit: 0,
        dqb_isoftlimit: 0,
        dqb_curinodes: 0,
        dqb_btime: 0,
        dqb_itime: 0,
        dqb_valid: libc::QIF_BLIMITS,
    };
    let command = libc::QCMD(libc::Q_SETQUOTA, PROJECT_QUOTA);
    // SAFETY: the kernel reads a `struct dqblk`.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_quotactl_fd,
            dir.as_raw_fd(),
            command,
            project,
            &limit,
        )
    })?;
    Ok(())
}
