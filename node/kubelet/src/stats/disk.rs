//! The node's file systems and block devices.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use nix::sys::stat::{major, minor, stat};

use crate::volume::{Usage, file_system_usage};

/// The types that cAdvisor reports, without those of file servers, which may hang.
const TYPES: [&str; 8] = [
    "ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "tmpfs",
];

pub(super) struct FileSystem {
    /// `MAJOR:MINOR`
    pub(super) number: String,
    /// The source, or for a tmpfs the mount point.
    pub(super) device: String,
    pub(super) usage: Usage,
    pub(super) io: DiskIo,
}

/// A line of `/proc/diskstats`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct DiskIo {
    pub(super) reads: Transfers,
    pub(super) writes: Transfers,
    pub(super) in_progress: u64,
    pub(super) busy_ms: u64,
    pub(super) weighted_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Transfers {
    pub(super) completed: u64,
    pub(super) merged: u64,
    pub(super) sectors: u64,
    pub(super) duration_ms: u64,
}

pub(super) struct Disks {
    pub(super) file_systems: Vec<FileSystem>,
    /// Paths such as `/dev/sda`, by `MAJOR:MINOR`.
    pub(super) devices: BTreeMap<String, String>,
}

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, PartialEq)]
struct Mount<'a> {
    number: &'a str,
    point: &'a str,
    device: &'a str,
}

impl Disks {
    pub(super) fn read() -> Self {
        let diskstats = fs::read_to_string("/proc/diskstats").unwrap_or_default();
        let disks: Vec<_> = diskstats.lines().filter_map(decode_disk).collect();
        let mountinfo = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let mountinfo = String::from_utf8_lossy(&mountinfo);

        let mut seen = BTreeSet::new();
        let mounts = mountinfo.lines().filter_map(decode_mount);
        let mounts = mounts.filter(|mount| seen.insert(mount.device));
        let file_systems = mounts.filter_map(|mount| {
            // btrfs has device numbers of its own.
            let disk = disks
                .iter()
                .find(|(number, path, _)| number == mount.number || path == mount.device);
            Some(FileSystem {
                number: mount.number.to_owned(),
                device: mount.device.to_owned(),
                usage: file_system_usage(Path::new(mount.point))?,
                io: disk.map(|(_, _, io)| *io).unwrap_or_default(),
            })
        });
        Self {
            file_systems: file_systems.collect(),
            devices: BTreeMap::from_iter(disks.into_iter().map(|(number, path, _)| (number, path))),
        }
    }

    /// The device of the file system that has this path.
    pub(super) fn device_of(&self, path: &Path) -> Option<&str> {
        let device = stat(path).ok()?.st_dev;
        let number = format!("{}:{}", major(device), minor(device));
        let found = self.file_systems.iter().find(|it| it.number == number);
        found.map(|it| it.device.as_str())
    }
}

/// `None` for the file systems of single pods and containers, and for other types.
fn decode_mount(line: &str) -> Option<Mount<'_>> {
    let dash = memchr::memmem::find(line.as_bytes(), b" - ")?;
    let mut after = line[dash + 3..].split(' ');
    let kind = after.next().filter(|kind| TYPES.contains(kind))?;
    let mut before = line.split(' ');
    let number = before.nth(2)?;
    let point = before.nth(1)?;
    let device = match kind {
        "tmpfs" if point.contains("/pods/") => return None,
        "tmpfs" if point.ends_with("/shm") && point != "/dev/shm" => return None,
        "tmpfs" => point,
        _ => after.next()?,
    };
    Some(Mount {
        number,
        point,
        device,
    })
}

/// The device's number, its path and its counters. See the kernel's `admin-guide/iostats`.
fn decode_disk(line: &str) -> Option<(String, String, DiskIo)> {
    let mut words = line.split_ascii_whitespace();
    let number = format!("{}:{}", words.next()?, words.next()?);
    let path = format!("/dev/{}", words.next()?);
    let mut next = || words.next()?.parse::<u64>().ok();
    let mut transfers = || {
        Some(Transfers {
            completed: next()?,
            merged: next()?,
            sectors: next()?,
            duration_ms: next()?,
        })
    };
    let io = DiskIo {
        reads: transfers()?,
        writes: transfers()?,
        in_progress: next()?,
        busy_ms: next()?,
        weighted_ms: next()?,
    };
    Some((number, path, io))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_own_file_systems_are_listed() {
        let device = |point: &str, rest: &str| {
            let line = format!("24 1 8:1 / {point} rw shared:1 - {rest} rw");
            decode_mount(&line).map(|mount| mount.device.to_owned())
        };
        assert_eq!(device("/", "ext4 /dev/sda1").unwrap(), "/dev/sda1");
        assert_eq!(device("/dev/shm", "tmpfs tmpfs").unwrap(), "/dev/shm");
        assert_eq!(device("/k/pods/uid/volumes/a", "tmpfs tmpfs"), None);
        assert_eq!(device("/run/sandboxes/id/shm", "tmpfs shm"), None);
        assert_eq!(device("/mnt", "nfs4 server:/"), None);
    }

    #[test]
    fn disks_have_their_counters() {
        let (number, path, io) = decode_disk("  8  1 sda1 1 2 3 4 5 6 7 8 9 10 11 12").unwrap();
        assert_eq!([number, path], ["8:1", "/dev/sda1"]);
        assert_eq!(
            [io.reads.sectors, io.writes.completed, io.weighted_ms],
            [3, 5, 11]
        );
    }
}
