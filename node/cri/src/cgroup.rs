//! The host's cgroup hierarchies: one of version 2, and possibly several of version 1.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a cgroup could not be created or removed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// No cgroup2 is mounted.
    #[error("no cgroup2 filesystem is mounted: mount -t cgroup2 none /sys/fs/cgroup")]
    NoUnified,
    /// A file of a cgroup could not be used.
    #[error("cgroup {path:?}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// systemd did not start, change or stop a slice.
    #[error("systemd's {unit}: {reason}")]
    Systemd {
        /// The slice's name.
        unit: String,
        /// systemd's error message.
        reason: String,
    },
    /// Processes survived SIGKILL.
    #[error("processes in cgroup {cgroup} survived SIGKILL: {pids:?}")]
    Survivors {
        /// The cgroup's path, from the root of its hierarchy.
        cgroup: String,
        /// The surviving processes.
        pids: Vec<i32>,
    },
}

/// One mounted hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    /// The mount point.
    pub mount: PathBuf,
    /// Version 1: the controllers and the name (`name=systemd`) in its mount options. Empty for
    /// version 2.
    pub controllers: Vec<String>,
    /// Whether this is cgroup2.
    pub unified: bool,
}

impl Hierarchy {
    /// The directory of `cgroup`, a path from the hierarchy's root that may start with a slash.
    #[must_use]
    pub fn dir(&self, cgroup: &str) -> PathBuf {
        self.mount.join(cgroup.trim_start_matches('/'))
    }
}

/// All cgroup hierarchies that are mounted on the host.
#[derive(Debug, Clone)]
pub struct Cgroups {
    hierarchies: Vec<Hierarchy>,
}

impl Cgroups {
    /// Reads the mounts of this process.
    ///
    /// # Errors
    /// `/proc` is not readable, or no cgroup2 is mounted.
    pub fn detect() -> Result<Self, CgroupError> {
        let path = Path::new("/proc/self/mountinfo");
        let mounts = fs::read_to_string(path).map_err(|source| file(path, source))?;
        let hierarchies = decode_mounts(&mounts);
        if !hierarchies.iter().any(|hierarchy| hierarchy.unified) {
            return Err(CgroupError::NoUnified);
        }
        Ok(Cgroups { hierarchies })
    }

    /// All hierarchies, in the order in which they were mounted.
    #[must_use]
    pub fn hierarchies(&self) -> &[Hierarchy] {
        &self.hierarchies
    }

    /// The cgroup2 hierarchy.
    #[must_use]
    pub fn unified(&self) -> &Hierarchy {
        self.hierarchies
            .iter()
            .find(|hierarchy| hierarchy.unified)
            .expect("detect refuses a host without one")
    }

    /// Creates `cgroup` and its parents in every hierarchy, as a parent of other cgroups. In
    /// cgroup2 it enables the controllers for its children, so `cgroup` itself cannot hold
    /// processes.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub fn ensure(&self, cgroup: &str) -> Result<(), CgroupError> {
        self.hierarchies
            .iter()
            .try_for_each(|hierarchy| ensure_in(hierarchy, cgroup))?;
        enable_controllers(&self.unified().dir(cgroup));
        Ok(())
    }

    /// Creates `cgroup` in cgroup2 only, as a cgroup that holds processes.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn ensure_unified(&self, cgroup: &str) -> Result<(), CgroupError> {
        ensure_in(self.unified(), cgroup)
    }

    /// Creates `cgroup` in cgroup2 only, and moves a process into it. The pid 0 means the caller.
    ///
    /// # Errors
    /// The directory cannot be created, or the process cannot be moved.
    pub fn join_unified(&self, cgroup: &str, pid: i32) -> Result<(), CgroupError> {
        self.ensure_unified(cgroup)?;
        let path = self.unified().dir(cgroup).join("cgroup.procs");
        fs::write(&path, pid.to_string()).map_err(|source| file(&path, source))
    }

    /// Kills every process in `cgroup` and below it, in all hierarchies, except the caller.
    ///
    /// # Errors
    /// Some processes are still there after ten seconds.
    pub fn kill(&self, cgroup: &str) -> Result<(), CgroupError> {
        let began = Instant::now();
        loop {
            let pids = self.processes(cgroup);
            if pids.is_empty() {
                return Ok(());
            }
            if began.elapsed() > KILL_TIMEOUT {
                return Err(CgroupError::Survivors {
                    cgroup: cgroup.to_owned(),
                    pids,
                });
            }
            for pid in pids {
                // An error means that the process has exited in the meantime.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The processes in `cgroup` and below, in all hierarchies, except the caller.
    #[must_use]
    pub fn processes(&self, cgroup: &str) -> Vec<i32> {
        let own = i32::try_from(std::process::id()).unwrap_or(0);
        let mut pids = Vec::new();
        for hierarchy in &self.hierarchies {
            collect_processes(&hierarchy.dir(cgroup), &mut pids);
        }
        pids.sort_unstable();
        pids.dedup();
        // The kernel writes 0 for a process outside this pid namespace.
        pids.retain(|pid| *pid != own && *pid != 0);
        pids
    }

    /// Removes the directory of `cgroup` and all directories below it. A missing directory is not
    /// an error. A slice is stopped.
    ///
    /// # Errors
    /// A directory still holds processes.
    pub fn remove(&self, cgroup: &str) -> Result<(), CgroupError> {
        crate::slice::stop(cgroup)?;
        self.hierarchies
            .iter()
            .try_for_each(|hierarchy| remove_tree(&hierarchy.dir(cgroup)))
    }

    /// Whether any hierarchy has `cgroup`.
    #[must_use]
    pub fn exists(&self, cgroup: &str) -> bool {
        let mut hierarchies = self.hierarchies.iter();
        hierarchies.any(|hierarchy| hierarchy.dir(cgroup).exists())
    }

    /// Removes `cgroup` if it exists and has no children.
    ///
    /// # Errors
    /// It holds processes.
    pub fn remove_if_empty(&self, cgroup: &str) -> Result<(), CgroupError> {
        let is_empty = |hierarchy: &Hierarchy| children(&hierarchy.dir(cgroup)).is_empty();
        if self.exists(cgroup) && self.hierarchies.iter().all(is_empty) {
            self.remove(cgroup)?;
        }
        Ok(())
    }
}

fn file(path: &Path, source: io::Error) -> CgroupError {
    CgroupError::File {
        path: path.to_owned(),
        source,
    }
}

/// Parses `/proc/PID/mountinfo`, see proc(5). If a hierarchy is mounted twice, the first mount is
/// used.
fn decode_mounts(mountinfo: &str) -> Vec<Hierarchy> {
    let mut found: Vec<Hierarchy> = Vec::new();
    for line in mountinfo.lines() {
        let Some((before, after)) = line.split_once(" - ") else {
            continue;
        };
        let Some(mount) = before.split(' ').nth(4) else {
            continue;
        };
        let mut after = after.split(' ');
        let kind = after.next().unwrap_or("");
        let options = after.nth(1).unwrap_or("");
        let (unified, controllers) = match kind {
            "cgroup2" => (true, Vec::new()),
            "cgroup" => (
                false,
                options
                    .split(',')
                    .filter(|option| is_controller(option))
                    .map(str::to_owned)
                    .collect(),
            ),
            _ => continue,
        };
        let hierarchy = Hierarchy {
            mount: PathBuf::from(mount),
            controllers,
            unified,
        };
        let known = |other: &Hierarchy| {
            other.unified == unified && other.controllers == hierarchy.controllers
        };
        if !found.iter().any(known) {
            found.push(hierarchy);
        }
    }
    found
}

fn is_controller(option: &str) -> bool {
    !matches!(
        option,
        "rw" | "ro" | "none" | "noprefix" | "clone_children" | "xattr" | "all" | "favordynmods"
    ) && (!option.contains('=') || option.starts_with("name="))
}

fn ensure_in(hierarchy: &Hierarchy, cgroup: &str) -> Result<(), CgroupError> {
    let mut dir = hierarchy.mount.clone();
    for name in cgroup.split('/').filter(|name| !name.is_empty()) {
        if hierarchy.unified {
            enable_controllers(&dir);
        }
        dir.push(name);
        match fs::create_dir(&dir) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(source) => return Err(file(&dir, source)),
        }
        if hierarchy
            .controllers
            .iter()
            .any(|controller| controller == "cpuset")
        {
            inherit_cpuset(&dir)?;
        }
    }
    Ok(())
}

/// Enables the controllers one by one. A host may withhold some of them; their limits are then not
/// enforced.
fn enable_controllers(dir: &Path) {
    let Ok(controllers) = fs::read_to_string(dir.join("cgroup.controllers")) else {
        return;
    };
    // Each write takes the kernel's global cgroup lock, even if it changes nothing.
    let enabled = fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap_or_default();
    let is_missing =
        |controller: &&str| enabled.split_ascii_whitespace().all(|it| it != *controller);
    for controller in controllers.split_ascii_whitespace().filter(is_missing) {
        if let Err(error) = fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"))
        {
            tracing::debug!(controller, ?dir, %error, "failed to enable cgroup controller");
        }
    }
}

/// A new cpuset cgroup of version 1 accepts no process until `cpuset.cpus` and `cpuset.mems` are
/// set.
fn inherit_cpuset(dir: &Path) -> Result<(), CgroupError> {
    let Some(parent) = dir.parent() else {
        return Ok(());
    };
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let path = dir.join(name);
        let current = fs::read_to_string(&path).map_err(|source| file(&path, source))?;
        if current.trim().is_empty() {
            let inherited = fs::read_to_string(parent.join(name))
                .map_err(|source| file(&parent.join(name), source))?;
            fs::write(&path, inherited.trim()).map_err(|source| file(&path, source))?;
        }
    }
    Ok(())
}

fn collect_processes(dir: &Path, pids: &mut Vec<i32>) {
    if let Ok(text) = fs::read_to_string(dir.join("cgroup.procs")) {
        pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
    }
    for child in children(dir) {
        collect_processes(&child, pids);
    }
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn remove_tree(dir: &Path) -> Result<(), CgroupError> {
    for child in children(dir) {
        remove_tree(&child)?;
    }
    let began = Instant::now();
    loop {
        match fs::remove_dir(dir) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // A killed process leaves the list slightly before it leaves the cgroup.
            Err(error)
                if error.raw_os_error() == Some(libc::EBUSY) && began.elapsed() < KILL_TIMEOUT =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(source) => return Err(file(dir, source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchies_of_a_hybrid_host() {
        let text = "24 1 0:2 / /proc rw - proc proc rw\n\
            30 29 0:26 / /sys/fs/cgroup/cpu rw,nosuid - cgroup cgroup rw,cpu,cpuacct\n\
            31 29 0:27 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,release_agent=/x,name=systemd\n\
            32 29 0:28 / /sys/fs/cgroup/unified rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n\
            33 29 0:28 / /mnt/again rw - cgroup2 cgroup2 rw\n";
        let found = decode_mounts(text);
        let mounts: Vec<_> = found
            .iter()
            .map(|hierarchy| hierarchy.mount.to_str().unwrap())
            .collect();
        assert_eq!(
            mounts,
            [
                "/sys/fs/cgroup/cpu",
                "/sys/fs/cgroup/systemd",
                "/sys/fs/cgroup/unified"
            ]
        );
        assert_eq!(found[0].controllers, ["cpu", "cpuacct"]);
        assert_eq!(found[1].controllers, ["name=systemd"]);
        assert!(found[2].unified);
        assert_eq!(
            found[2].dir("/skep-a/pods"),
            Path::new("/sys/fs/cgroup/unified/skep-a/pods")
        );
    }
}
