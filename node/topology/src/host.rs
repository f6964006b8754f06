//! The names, pins, cgroup membership and sysctls of hosts.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use skep_bpf::{Datapath, Options, detach_all};
use skep_guard::{Cgroup, Netns, cgroup2_root};

/// Serializes the topologies that move the process, which can be in only one cgroup at a time.
pub static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Starts a datapath in a namespace. If `SKEP_PROGRAM_POOL` names a directory, a new one takes its
/// programs [from there](Datapath::open_pooled).
///
/// # Errors
/// The namespace cannot be entered, or the datapath returns an error.
pub fn open_datapath(netns: &Netns, options: &Options) -> Result<Datapath> {
    Ok(netns.enter(|| match std::env::var_os("SKEP_PROGRAM_POOL") {
        Some(pool) => Datapath::open_pooled(options, pool.as_ref()),
        None => Datapath::open(options),
    })??)
}

/// Pins that are removed on drop.
pub struct Pins(pub PathBuf);

impl Drop for Pins {
    fn drop(&mut self) {
        if let Err(error) = detach_all(&self.0) {
            eprintln!("left behind {}: {error}", self.0.display());
        }
    }
}

/// The process's original cgroup, which it returns to on drop.
pub struct Home(pub PathBuf);

impl Home {
    /// Moves the process into a cgroup.
    ///
    /// # Errors
    /// There is no cgroup2, or the caller is not root.
    pub fn leave_for(cgroup: &Cgroup) -> Result<Self> {
        let text = fs::read_to_string("/proc/self/cgroup").context("read /proc/self/cgroup")?;
        let path = text
            .lines()
            .find_map(|line| line.strip_prefix("0::/"))
            .context("no cgroup2 membership")?;
        let home = Self(cgroup2_root()?.join(path));
        fs::write(cgroup.procs(), "0").context("move into the node's cgroup")?;
        Ok(home)
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if let Err(error) = fs::write(self.0.join("cgroup.procs"), "0") {
            eprintln!("cannot go back to {}: {error}", self.0.display());
        }
    }
}

/// A new prefix for the names of a topology's hosts. [`crate::remove_stale`] finds them by it.
pub fn unique_tag() -> String {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    format!(
        "skr{}-{}",
        std::process::id(),
        NUMBER.fetch_add(1, Ordering::Relaxed)
    )
}

/// Sets a sysctl in a namespace. `path` is relative to `/proc/sys`.
///
/// # Errors
/// There is no such sysctl, or it rejects the value.
pub fn write_sysctl(netns: &Netns, path: &str, value: &str) -> Result<()> {
    let path = Path::new("/proc/sys").join(path);
    netns
        .enter(|| fs::write(&path, value))?
        .with_context(|| format!("write {}", path.display()))
}
