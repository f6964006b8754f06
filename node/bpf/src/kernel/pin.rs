//! Pins of maps and links, in a bpffs.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use skep_abi::MapSpec;

use crate::error::{Context as _, Error};
use crate::kernel::clsact::Clsact;
use crate::kernel::probe::is_bpffs;
use crate::kernel::sys;

const BPFFS: &str = "/sys/fs/bpf";
/// Parent directory of all nodes' pins.
const COMMON: &str = "skep";

/// The pin directory of a node. Names in bpffs cannot contain dots.
pub fn pin_dir(node: &str) -> PathBuf {
    Path::new(BPFFS).join(COMMON).join(node.replace('.', "_"))
}

/// Subdirectories: current maps, and maps of another layout that programs still use.
pub(crate) const MAPS: &str = "maps";
const FORMER: &str = "former";
/// Subdirectory for former maps while they are being removed.
const DISCARDED: &str = "discarded";
/// Subdirectory for the maps of test runs, while their programs are being loaded.
pub(crate) const TRIALS: &str = "trials";

/// A node's pins.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    dir: PathBuf,
    /// Set for the daemon, if it attaches tc programs as filters.
    pub(crate) clsact: Option<Arc<Clsact>>,
    /// The maps whose pins are those of their successors.
    staged: Vec<&'static str>,
}

impl Pins {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            clsact: None,
            staged: Vec::new(),
        }
    }

    /// Runs `load` with pins in which `maps` stand in for the maps that they will replace.
    pub(crate) fn with_staged<T>(
        &self,
        maps: &[(MapSpec, BorrowedFd<'_>)],
        load: impl FnOnce(&Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let staged = Self {
            staged: maps.iter().map(|(spec, _)| spec.name).collect(),
            ..self.clone()
        };
        let unpin = || {
            for (spec, _) in maps {
                let _absent = fs::remove_file(staged.map(spec));
            }
        };
        let pin = |(spec, map): &(MapSpec, BorrowedFd<'_>)| {
            sys::pin(*map, &staged.map(spec)).context(|| format!("pin map {}", spec.name))
        };

        // A daemon that was killed may have left pins.
        unpin();
        let loaded = maps.iter().try_for_each(pin).and_then(|()| load(&staged));
        unpin();
        loaded
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Replaces a pinned map atomically.
    pub(crate) fn replace_map(&self, spec: &MapSpec, map: BorrowedFd<'_>) -> Result<(), Error> {
        let path = self.map(spec);
        let beside = self.dir.join(MAPS).join(format!("{}_NEW", spec.name));
        let what = || format!("pin map {}", spec.name);
        match fs::remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).context(what);
            }
            _ => {}
        }
        // A pin cannot be overwritten, but it can be renamed over another.
        sys::pin(map, &beside).context(what)?;
        fs::rename(&beside, &path).context(what)
    }

    pub(crate) fn map(&self, spec: &MapSpec) -> PathBuf {
        if self.staged.contains(&spec.name) {
            return self.dir.join(MAPS).join(format!("{}_NEXT", spec.name));
        }
        self.dir.join(MAPS).join(spec.name)
    }

    /// Pin of an old map.
    pub(crate) fn former(&self, spec: &MapSpec) -> PathBuf {
        self.dir.join(FORMER).join(spec.name)
    }

    /// Moves all maps to `former/`, so that new ones can be pinned.
    pub(crate) fn set_aside(&self) -> Result<(), Error> {
        let maps = self.dir.join(MAPS);
        let former = self.dir.join(FORMER);
        fs::rename(&maps, &former)
            .and_then(|()| fs::create_dir(&maps))
            .context(|| format!("move {}", maps.display()))
    }

    /// Moves the maps of `former/` back, if there are any.
    pub(crate) fn restore_former(&self) -> Result<(), Error> {
        let maps = self.dir.join(MAPS);
        let former = self.dir.join(FORMER);
        if !former.exists() {
            // A daemon may have been killed while it removed them.
            return self.forget_former();
        }
        remove_dir(&maps)?;
        fs::rename(&former, &maps).context(|| format!("move {}", former.display()))
    }

    /// Whether programs of an earlier version still use their own maps.
    pub(crate) fn has_former(&self) -> bool {
        self.dir.join(FORMER).exists()
    }

    /// Removes the maps of `former/`.
    pub(crate) fn forget_former(&self) -> Result<(), Error> {
        let former = self.dir.join(FORMER);
        let discarded = self.dir.join(DISCARDED);
        remove_dir(&discarded)?;
        // If this daemon is killed, the next one must find all of the maps or none.
        if former.exists() {
            fs::rename(&former, &discarded).context(|| format!("move {}", former.display()))?;
        }
        remove_dir(&discarded)
    }

    pub(crate) fn link(&self, name: &str) -> PathBuf {
        self.dir.join("links").join(name)
    }

    /// Creates the directories and locks them for this process. Mounts a bpffs if there is none.
    pub(crate) fn ensure(&self) -> Result<Flock<File>, Error> {
        if self.dir.starts_with(BPFFS) {
            ensure_bpffs(Path::new(BPFFS))
                .context(|| format!("mount a bpf file system at {BPFFS}"))?;
        }

        for sub in [MAPS, "links"] {
            let dir = self.dir.join(sub);
            // When another node ends, it may remove the common directory at the same time, so this
            // tries twice.
            fs::create_dir_all(&dir)
                .or_else(|_| fs::create_dir_all(&dir))
                .context(|| format!("create {}", dir.display()))?;
        }

        if !is_bpffs(&self.dir) {
            return Err(Error::NoBpffs {
                path: self.dir.clone(),
            });
        }
        self.lock()
    }

    /// Opens a pinned map after a check of its layout; `None` if it is not pinned.
    pub(crate) fn open_map(&self, spec: &MapSpec) -> Result<Option<OwnedFd>, Error> {
        let path = self.map(spec);
        let Some(fd) = sys::open_pin(&path).context(|| format!("open {}", path.display()))? else {
            return Ok(None);
        };
        check(&fd, spec, &path)?;
        Ok(Some(fd))
    }

    /// As [`Pins::open_map`], for a map that must exist.
    pub(crate) fn require_map(&self, spec: &MapSpec) -> Result<OwnedFd, Error> {
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        self.open_map(spec)?
            .ok_or_else(missing)
            .context(|| format!("open {}", self.map(spec).display()))
    }

    /// Names of the pinned links.
    pub(crate) fn links(&self) -> Result<Vec<String>, Error> {
        let dir = self.dir.join("links");
        let entries = fs::read_dir(&dir).context(|| format!("list {}", dir.display()))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Removes all pins and their directory.
    pub(crate) fn remove_all(&self) -> Result<(), Error> {
        for sub in ["links", MAPS, FORMER, DISCARDED, TRIALS] {
            remove_dir(&self.dir.join(sub))?;
        }
        fs::remove_dir(&self.dir).context(|| format!("remove {}", self.dir.display()))?;

        // The last node removes the common directory. It is not empty while there are others.
        // A caller in a pod reaches it by another path.
        if let Some(common) = self
            .dir
            .parent()
            .filter(|it| it.ends_with(Path::new("bpf").join(COMMON)))
        {
            let _ = fs::remove_dir(common);
        }
        Ok(())
    }

    /// Locks the directory for this process.
    pub(crate) fn lock(&self) -> Result<Flock<File>, Error> {
        let file = File::open(&self.dir).context(|| format!("open {}", self.dir.display()))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
            nix::errno::Errno::EWOULDBLOCK => Error::Busy {
                path: self.dir.clone(),
            },
            other => Error::Sys {
                what: format!("lock {}", self.dir.display()),
                source: other.into(),
            },
        })
    }
}

fn check(fd: &OwnedFd, spec: &MapSpec, path: &Path) -> Result<(), Error> {
    let info: sys::MapInfo =
        sys::info(fd.as_fd()).context(|| format!("inspect {}", path.display()))?;
    match difference(&info, spec) {
        None => Ok(()),
        Some((what, found, expected)) => Err(Error::Incompatible {
            path: path.to_owned(),
            what,
            found,
            expected,
        }),
    }
}

/// Whether a map's size is part of its layout. Programs index such small maps with constants.
pub(crate) fn is_fixed(spec: &MapSpec) -> bool {
    spec.entries <= skep_abi::Metric::ROWS
}

/// The first property of a map that differs from its specification, with the current and the
/// expected value.
pub(crate) fn difference(info: &sys::MapInfo, spec: &MapSpec) -> Option<(&'static str, u32, u32)> {
    let facts = [
        ("type", info.kind, spec.kind as u32),
        ("key size", info.key_size, spec.key_size),
        ("value size", info.value_size, spec.value_size),
        ("flags", info.flags, spec.flags),
        (
            "size",
            if is_fixed(spec) {
                info.max_entries
            } else {
                spec.entries
            },
            spec.entries,
        ),
    ];
    facts
        .into_iter()
        .find(|(_, found, expected)| found != expected)
}

/// Removes a directory if it exists.
fn remove_dir(path: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Mounts a bpffs unless there is one. Nodes that start together take turns, because a second mount
/// would hide the pins in the first.
fn ensure_bpffs(path: &Path) -> io::Result<()> {
    if is_bpffs(path) {
        return Ok(());
    }

    let parent = File::open(path.parent().unwrap_or(path))?;
    let _turn = Flock::lock(parent, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
    // Another node may have mounted it while this one waited.
    if !is_bpffs(path) {
        mount(
            Some("bpf"),
            path,
            Some("bpf"),
            MsFlags::empty(),
            Some("mode=0700"),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn nodes_that_start_together_mount_one_bpffs() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("bpf");
        let start = Barrier::new(8);
        fs::create_dir(&path).unwrap();
        for _ in 0..50 {
            std::thread::scope(|scope| {
                for _ in 0..8 {
                    scope.spawn(|| {
                        start.wait();
                        ensure_bpffs(&path).unwrap();
                    });
                }
            });
            let unmount = || nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH).ok();
            assert_eq!(std::iter::from_fn(unmount).count(), 1);
        }
    }
}
