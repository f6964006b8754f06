//! A directory of the node that is also mounted at a usual path.
//!
//! Monitoring agents exclude the mounts of pods by their paths, and the kernel lists a mount under
//! the path that it was made through. A symlink would be resolved first. The files stay on the disk
//! of the state directory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

pub(crate) struct Alias {
    pub(crate) own: PathBuf,
    pub(crate) usual: PathBuf,
}

impl Alias {
    /// The path through which mounts are made.
    pub(crate) fn path(self) -> PathBuf {
        if self.is_mounted() {
            self.usual
        } else {
            self.own
        }
    }

    /// Mounts the directory, unless the usual path belongs to something else.
    pub(crate) fn mount(&self) -> io::Result<()> {
        if fs::read_link(&self.usual).is_ok_and(|target| target == self.own) {
            fs::remove_file(&self.usual)?;
        }
        if self.usual.is_symlink() {
            return Ok(());
        }
        fs::create_dir_all(&self.own)?;
        fs::create_dir_all(&self.usual)?;
        if self.is_mounted() || fs::read_dir(&self.usual)?.next().is_some() {
            return Ok(());
        }

        let apply = |source: Option<&Path>, flags| {
            mount(source, &self.usual, None::<&str>, flags, None::<&str>)
        };
        apply(Some(&self.own), MsFlags::MS_BIND)?;
        // In the source's peer group, each mount would appear under both paths.
        apply(None, MsFlags::MS_PRIVATE)?;
        apply(None, MsFlags::MS_SHARED)?;
        Ok(())
    }

    /// Unmounts the directory, with all that is mounted in it.
    pub(crate) fn unmount(&self) -> io::Result<()> {
        if self.is_mounted() {
            umount2(&self.usual, MntFlags::MNT_DETACH)?;
        }
        let _not_ours = fs::remove_dir(&self.usual);
        Ok(())
    }

    /// Whether two different paths lead to the same directory, other than by a symlink.
    fn is_mounted(&self) -> bool {
        let find = |path: &Path| {
            let found = fs::metadata(path).ok()?;
            Some(((found.dev(), found.ino()), fs::canonicalize(path).ok()?))
        };
        let both = find(&self.own).zip(find(&self.usual));
        both.is_some_and(|(own, usual)| own.0 == usual.0 && own.1 != usual.1)
    }
}
