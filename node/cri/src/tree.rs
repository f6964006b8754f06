//! Walks directory trees that a pod wrote, and may still write.
//!
//! The walk is iterative and relative to one open directory, so the length of paths does not
//! matter. It never follows a symbolic link and never enters another mount.
//!
//! Its depth is limited. In a bind mount, Linux resolves `..` in time proportional to the depth
//! (`path_connected` in `fs/namei.c`), so the way back from a deep directory would be quadratic.

use std::ffi::{CStr, CString};
use std::fs::{self, File, Metadata, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use rustix::fs::{
    AtFlags, Gid, Mode, OFlags, RawDir, ResolveFlags, SeekFrom, chownat, openat2, renameat, seek,
    statvfs, unlinkat,
};
use rustix::io::Errno;

/// Nested directories in a volume, which is more than a path can name. A deeper volume counts as
/// using all that its file system holds, and cannot be mounted with `fsGroup`. It is still removed.
#[doc(alias = "limit")]
const DIRECTORY_DEPTH_MAX: usize = 2_048;
/// Small, because the rest of the buffer is read again after each subdirectory.
const BUFFER_BYTES: usize = 4_096;

/// A file, directory or link in a tree.
pub struct TreeEntry<'a> {
    parent: &'a File,
    name: &'a CStr,
    /// Opened without following a link. It stays the same file if the name is replaced.
    file: &'a File,
    /// The result of `lstat(2)`.
    pub metadata: &'a Metadata,
}

/// The disk usage of a tree. A file with several hard links counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeUsage {
    /// Allocated bytes.
    pub bytes: u64,
    /// Files, directories and links, including the root.
    pub inodes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mounts {
    /// The root may be a mount point. Mounts below it are skipped.
    Skip,
    /// For a removal: mount points are unmounted, and what they covered is walked. Directories that
    /// are too deep are moved up into the root.
    Detach,
}

/// The way back from a directory to its parent.
struct Frame {
    parent: (u64, u64),
    name: CString,
    /// The `getdents(2)` offset of the parent's next entry.
    resume_at: u64,
}

/// Visits everything in a tree, each directory after its content, and `root` last.
///
/// # Errors
/// `visit` or a file system call fails. `Interrupted` if a directory was moved meanwhile.
/// `InvalidData` if the tree is too deep.
pub fn walk_tree(
    root: &Path,
    mut visit: impl FnMut(&TreeEntry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    walk(root, Mounts::Skip, &mut visit)
}

/// Measures a tree. If a directory is moved meanwhile, the result is what was counted until then.
///
/// # Errors
/// A file system call fails.
pub fn tree_usage(root: &Path) -> io::Result<TreeUsage> {
    let mut blocks = 0.0_f64;
    let mut inodes = 0.0_f64;
    let walked = walk_tree(root, |TreeEntry { metadata, .. }| {
        // Each hard link counts a share of the file, so that no set of inodes is needed.
        let names = if metadata.is_dir() {
            1.0
        } else {
            metadata.nlink().max(1) as f64
        };
        blocks += metadata.blocks() as f64 / names;
        inodes += 1.0 / names;
        Ok(())
    });
    match walked {
        // Use the upper bound: a pod must not hide its usage from eviction.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            let all = statvfs(root)?;
            let bytes = all
                .f_blocks
                .saturating_sub(all.f_bfree)
                .saturating_mul(all.f_frsize);
            Ok(TreeUsage {
                bytes,
                inodes: all.f_files.saturating_sub(all.f_ffree),
            })
        }
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        // The unit does not depend on the file system: stat(2).
        _ => Ok(TreeUsage {
            bytes: (blocks * 512.0).round() as u64,
            inodes: inodes.round() as u64,
        }),
    }
}

/// Unmounts everything at and below `root`, and removes the tree. It need not exist.
///
/// # Errors
/// An unmount or a removal fails.
pub fn remove_tree(root: &Path) -> io::Result<()> {
    loop {
        let mut has_removed = false;
        let mut is_left = false;
        let walked = walk(root, Mounts::Detach, &mut |entry| {
            let flags = if entry.metadata.is_dir() {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            match unlinkat(entry.parent, entry.name, flags) {
                Ok(()) | Err(Errno::NOENT) => has_removed = true,
                // On some file systems, a removal shifts the offsets of the other entries.
                Err(Errno::NOTEMPTY) => is_left = true,
                Err(error) => return Err(error.into()),
            }
            Ok(())
        });
        match walked {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !root.exists() => {
                return Ok(());
            }
            Ok(()) if is_left && has_removed => {}
            Ok(()) if is_left => return Err(Errno::NOTEMPTY.into()),
            ended => return ended,
        }
    }
}

impl TreeEntry<'_> {
    /// Changes the group, also of a link.
    ///
    /// # Errors
    /// `chown(2)` fails.
    pub fn set_group(&self, group: u32) -> io::Result<()> {
        Ok(chownat(
            self.file,
            c"",
            None,
            Some(Gid::from_raw_unchecked(group)),
            AtFlags::EMPTY_PATH,
        )?)
    }

    /// Changes the permissions. A link has none, and stays as it is.
    ///
    /// # Errors
    /// `chmod(2)` fails.
    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        if self.metadata.is_symlink() {
            return Ok(());
        }
        fs::set_permissions(path_of(self.file), Permissions::from_mode(mode & 0o7777))
    }
}

type Visit<'a> = &'a mut dyn FnMut(&TreeEntry<'_>) -> io::Result<()>;

fn walk(root: &Path, mounts: Mounts, visit: Visit<'_>) -> io::Result<()> {
    let (Some(parent), Some(name)) = (root.parent(), root.file_name()) else {
        return Err(Errno::INVAL.into());
    };
    let parent = Path::new(".").join(parent);
    let name = CString::new(name.as_bytes())?;
    let parent = File::from(rustix::fs::open(
        &parent,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let file = match mounts {
        Mounts::Skip => open(&parent, &name, OFlags::PATH, ResolveFlags::empty())?,
        Mounts::Detach => open_entry(&parent, &name, mounts)?.ok_or(io::ErrorKind::NotFound)?,
    };
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        walk_below(&file, mounts, visit)?;
    }
    visit(&TreeEntry {
        parent: &parent,
        name: &name,
        file: &file,
        metadata: &metadata,
    })
}

fn walk_below(root: &File, mounts: Mounts, visit: Visit<'_>) -> io::Result<()> {
    let mut dir = open_dir(root, c".")?;
    let root_id = id(&root.metadata()?);
    let mut frames = Vec::<Frame>::new();
    loop {
        let subdirectory = scan(&dir, mounts, |entry| {
            match (entry.metadata.is_dir(), mounts) {
                (false, _) => visit(entry).map(|()| None),
                (true, _) if frames.len() < DIRECTORY_DEPTH_MAX => {
                    open_dir(entry.file, c".").map(Some)
                }
                (true, Mounts::Detach) => move_up(entry, root).map(|()| None),
                (true, Mounts::Skip) => {
                    let why = format!(
                        "directories are nested more than {DIRECTORY_DEPTH_MAX} levels deep"
                    );
                    Err(io::Error::new(io::ErrorKind::InvalidData, why))
                }
            }
        })?;
        if let Some((child, frame)) = subdirectory {
            frames.push(frame);
            dir = child;
            continue;
        }
        let Some(frame) = frames.pop() else {
            return Ok(());
        };
        let parent = open_dir(&dir, c"..")?;
        let metadata = dir.metadata()?;
        // If a directory was moved, `..` leads elsewhere. The walk must not pass the root then.
        let reached = id(&parent.metadata()?);
        if frame.parent != reached || (reached == root_id) != frames.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::Interrupted,
                "a directory was moved during the walk",
            ));
        }
        visit(&TreeEntry {
            parent: &parent,
            name: &frame.name,
            file: &dir,
            metadata: &metadata,
        })?;
        seek(&parent, SeekFrom::Start(frame.resume_at))?;
        dir = parent;
    }
}

/// Gives a directory a new name in `root`, which a pod cannot have guessed.
fn move_up(entry: &TreeEntry<'_>, root: &File) -> io::Result<()> {
    let name = format!("{:x}", RandomState::new().hash_one(entry.metadata.ino()));
    Ok(renameat(entry.parent, entry.name, root, name)?)
}

/// Reads a directory from its current offset, until `pick` returns something.
fn scan<T>(
    dir: &File,
    mounts: Mounts,
    mut pick: impl FnMut(&TreeEntry<'_>) -> io::Result<Option<T>>,
) -> io::Result<Option<(T, Frame)>> {
    let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
    let mut entries = RawDir::new(dir, &mut buffer);
    while let Some(entry) = entries.next() {
        let entry = match entry {
            // The directory was deleted meanwhile.
            Err(Errno::NOENT) => break,
            entry => entry?,
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let Some(file) = open_entry(dir, name, mounts)? else {
            continue;
        };
        if let Some(picked) = pick(&TreeEntry {
            parent: dir,
            name,
            file: &file,
            metadata: &file.metadata()?,
        })? {
            let parent = id(&dir.metadata()?);
            let resume_at = entry.next_entry_cookie();
            return Ok(Some((
                picked,
                Frame {
                    parent,
                    name: name.to_owned(),
                    resume_at,
                },
            )));
        }
    }
    Ok(None)
}

/// `None` if the entry is gone or skipped. With `O_PATH`, a FIFO or a device does not block.
fn open_entry(dir: &File, name: &CStr, mounts: Mounts) -> io::Result<Option<File>> {
    loop {
        match open(dir, name, OFlags::PATH, ResolveFlags::NO_XDEV) {
            Ok(file) => return Ok(Some(file)),
            Err(Errno::XDEV) if mounts == Mounts::Detach => {
                let point = path_of(dir).join(std::ffi::OsStr::from_bytes(name.to_bytes()));
                umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
            }
            Err(Errno::XDEV | Errno::NOENT) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
}

fn open_dir(dir: &File, name: &CStr) -> io::Result<File> {
    Ok(open(
        dir,
        name,
        OFlags::RDONLY | OFlags::DIRECTORY,
        ResolveFlags::NO_XDEV,
    )?)
}

fn open(dir: impl AsFd, name: &CStr, flags: OFlags, resolve: ResolveFlags) -> Result<File, Errno> {
    openat2(
        dir,
        name,
        flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )
    .map(File::from)
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};
    use rustix::fs::{FileType, mkdirat, mknodat};

    use super::*;

    /// A chain of directories, each between two FIFOs.
    fn chain(root: &Path, depth: usize) {
        fs::create_dir(root).unwrap();
        let mut dir = File::open(root).unwrap();
        for _ in 0..depth {
            mknodat(&dir, c"before", FileType::Fifo, Mode::RWXU, 0).unwrap();
            mkdirat(&dir, c"directory", Mode::RWXU).unwrap();
            mknodat(&dir, c"after", FileType::Fifo, Mode::RWXU, 0).unwrap();
            dir = open_dir(&dir, c"directory").unwrap();
        }
    }

    #[test]
    fn trees_of_any_depth_are_removed_and_never_count_as_smaller() {
        for depth in [
            0,
            DIRECTORY_DEPTH_MAX,
            DIRECTORY_DEPTH_MAX + 1,
            3 * DIRECTORY_DEPTH_MAX,
        ] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("root");
            chain(&root, depth);
            assert_eq!(
                walk_tree(&root, |_| Ok(())).is_ok(),
                depth <= DIRECTORY_DEPTH_MAX
            );
            let walk = || {
                (
                    tree_usage(&root).unwrap().inodes,
                    remove_tree(&root).unwrap(),
                )
            };
            let small = std::thread::Builder::new().stack_size(128 << 10);
            let (inodes, ()) = std::thread::scope(|scope| {
                small.spawn_scoped(scope, walk).unwrap().join().unwrap()
            });
            let exact = 3 * depth as u64 + 1;
            assert!(
                inodes == exact || (depth > DIRECTORY_DEPTH_MAX && inodes > exact),
                "{inodes} at {depth}"
            );
            assert!(!root.exists());
            remove_tree(&root).unwrap();
        }
    }

    #[test]
    fn each_entry_of_a_wide_directory_is_visited_once() {
        let dir = tempfile::tempdir().unwrap();
        (0..1_000).for_each(|number| chain(&dir.path().join(number.to_string()), number % 2));
        assert_eq!(tree_usage(dir.path()).unwrap().inodes, 1 + 1_000 + 500 * 3);
    }

    #[test]
    fn links_are_not_followed_and_mounts_are_not_entered() {
        let dir = tempfile::tempdir().unwrap();
        let [root, outside] = ["root", "outside"].map(|name| dir.path().join(name));
        chain(&outside, 1);
        fs::create_dir_all(root.join("mounted")).unwrap();
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
        mount(
            Some(&outside),
            &root.join("mounted"),
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .unwrap();
        let usage = tree_usage(&root);
        remove_tree(&root).unwrap();
        assert_eq!(usage.unwrap().inodes, 2);
        assert_eq!(
            (root.exists(), tree_usage(&outside).unwrap().inodes),
            (false, 4)
        );
    }

    #[test]
    fn a_moved_directory_does_not_lead_out_of_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("a/b/c")).unwrap();
        let mut visited = Vec::new();
        let walked = walk_tree(&root, |entry| {
            visited.push(entry.name.to_owned());
            fs::rename(root.join("a/b"), root.join("b"))
        });
        assert_eq!(
            (walked.unwrap_err().kind(), visited),
            (io::ErrorKind::Interrupted, vec![c"c".to_owned()])
        );
    }
}
