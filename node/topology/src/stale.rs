//! Cleanup after killed processes.

use std::fs;
use std::path::Path;

use anyhow::Result;
use skep_guard::{Netns, cgroup2_root, remove_cgroup_tree};

/// Removes the hosts of processes that were killed: namespaces, pinned objects and cgroups.
///
/// # Errors
/// Something cannot be removed.
pub fn remove_stale() -> Result<()> {
    for name in stale(Path::new("/run/netns")) {
        Netns::remove_stale(&name)?;
    }
    // All pin directories have the same parent.
    if let Some(pins) = skep_bpf::pin_dir("any").parent() {
        stale(pins)
            .into_iter()
            .try_for_each(|name| skep_bpf::detach_all(&pins.join(name)))?;
    }
    let cgroups = cgroup2_root()?;
    stale(&cgroups)
        .into_iter()
        .try_for_each(|name| remove_cgroup_tree(&cgroups.join(name)))
}

/// Names in a directory that contain the id of a process that has ended.
fn stale(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|name| {
            owner(name).is_some_and(|pid| !Path::new("/proc").join(pid.to_string()).exists())
        })
        .collect()
}

/// The process that created a host with this name.
fn owner(name: &str) -> Option<u32> {
    let rest = name.strip_prefix("skr")?;
    rest.split_once('-')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::owner;

    #[test]
    fn hosts_have_the_id_of_their_process() {
        assert_eq!(
            [owner("skr17-0-node1"), owner("skr4-1-pod0")],
            [Some(17), Some(4)]
        );
        assert_eq!(
            [owner("skep-up"), owner("skr17"), owner("skrx-1")],
            [None; 3]
        );
    }
}
