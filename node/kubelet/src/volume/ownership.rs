//! Applies the pod's `fsGroup` to the files of a volume.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use skep_cri::{TreeEntry, walk_tree};

use super::{Error, file};

/// Permission bits added to files.
const FILE: u32 = 0o660;
/// Permission bits added to directories, including setgid, so that new files inherit the group.
const DIRECTORY: u32 = 0o2770;

/// `fsGroupChangePolicy` of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// All files are checked.
    Always,
    /// Nothing is changed if the volume's root directory already matches.
    OnRootMismatch,
}

/// Lets the group read and write everything in a volume. Files that refuse the change are skipped,
/// as upstream does: some file systems have no owners, and NFS servers may squash root.
pub(super) fn ensure(root: &Path, group: u32, policy: Policy) -> Result<(), Error> {
    let mut refusal = None;
    let mut change = || {
        let found = fs::metadata(root)?;
        let is_right = found.gid() == group && found.mode() & DIRECTORY == DIRECTORY;
        if policy == Policy::OnRootMismatch && is_right {
            return Ok(());
        }
        // The root comes last, so an interrupted change is repeated.
        walk_tree(root, |entry| {
            refusal = give(entry, group).err().or(refusal.take());
            Ok(())
        })
    };
    change().map_err(file("cannot change the group of", root))?;
    if let Some(error) = refusal {
        tracing::warn!(volume = %root.display(), %error, "failed to apply fsGroup to some files");
    }
    Ok(())
}

fn give(entry: &TreeEntry<'_>, group: u32) -> io::Result<()> {
    let found = entry.metadata;
    if found.gid() != group {
        entry.set_group(group)?;
    }
    let wanted = found.mode() | if found.is_dir() { DIRECTORY } else { FILE };
    if wanted != found.mode() || found.gid() != group {
        entry.set_mode(wanted)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_group_can_write_everything() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("sub/file");
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("link")).unwrap();
        ensure(dir.path(), 1234, Policy::Always).unwrap();
        let of = |path: &Path| {
            fs::symlink_metadata(path)
                .map(|found| (found.gid(), found.mode() & 0o7070))
                .unwrap()
        };
        assert_eq!((of(&file), of(dir.path())), ((1234, 0o060), (1234, 0o2070)));
        assert_eq!(fs::metadata("/etc/passwd").unwrap().gid(), 0);
        fs::write(dir.path().join("new"), "").unwrap();
        fs::set_permissions(dir.path().join("new"), fs::Permissions::from_mode(0o600)).unwrap();
        ensure(dir.path(), 1234, Policy::OnRootMismatch).unwrap();
        assert_eq!(of(&dir.path().join("new")).1, 0, "the root is right");
    }
}
