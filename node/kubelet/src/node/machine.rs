//! Properties of the machine.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use jiff::Timestamp;
use nix::sys::statvfs::statvfs;

use crate::config::{Host, MemoryPolicy};

/// Properties that do not change while the machine runs.
#[derive(Debug, Clone)]
pub(crate) struct MachineInfo {
    pub(crate) cpus: usize,
    pub(crate) memory_bytes: i64,
    pub(crate) swap_bytes: i64,
    pub(crate) storage_bytes: u64,
    /// Bytes reserved as huge pages, by page size.
    pub(crate) huge_pages: BTreeMap<u64, u64>,
    pub(crate) machine_id: String,
    pub(crate) system_uuid: String,
    pub(crate) boot_id: String,
    pub(crate) booted: Timestamp,
    pub(crate) kernel: String,
    pub(crate) os_image: String,
    pub(crate) arch: &'static str,
}

fn line(path: &str) -> String {
    fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

impl MachineInfo {
    /// Reads the machine's properties. The disk that counts is that of `root_dir`.
    pub(crate) fn read(root_dir: &Path) -> Self {
        let machine_id = line("/etc/machine-id");
        let system_uuid = line("/sys/class/dmi/id/product_uuid");
        let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
        let pretty = release
            .lines()
            .find_map(|line| line.strip_prefix("PRETTY_NAME="));
        Self {
            cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            memory_bytes: meminfo("MemTotal:").unwrap_or(0),
            swap_bytes: meminfo("SwapTotal:").unwrap_or(0),
            storage_bytes: statvfs(root_dir).map_or(0, |stat| stat.blocks() * stat.fragment_size()),
            huge_pages: huge_pages(),
            system_uuid: if system_uuid.is_empty() {
                machine_id.clone()
            } else {
                system_uuid
            },
            machine_id,
            boot_id: line("/proc/sys/kernel/random/boot_id"),
            booted: boot_time().unwrap_or_default(),
            kernel: line("/proc/sys/kernel/osrelease"),
            os_image: pretty.map_or_else(
                || "Linux".to_owned(),
                |name| name.trim_matches('"').to_owned(),
            ),
            arch: match std::env::consts::ARCH {
                "x86_64" => "amd64",
                "aarch64" => "arm64",
                other => other,
            },
        }
    }

    /// The properties that resource settings depend on.
    pub(crate) fn host(&self, memory: MemoryPolicy) -> Host {
        let huge_page_sizes = self.huge_pages.keys().sum();
        Host {
            memory_bytes: self.memory_bytes,
            oom_score_adj_min: oom_score_adj_min(),
            huge_page_sizes,
            memory,
        }
    }
}

fn huge_pages() -> BTreeMap<u64, u64> {
    let sizes = fs::read_dir("/sys/kernel/mm/hugepages")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let kib: u64 = entry
                .file_name()
                .to_str()?
                .strip_prefix("hugepages-")?
                .strip_suffix("kB")?
                .parse()
                .ok()?;
            let pages: u64 = line(entry.path().join("nr_hugepages").to_str()?)
                .parse()
                .ok()?;
            Some((kib << 10, pages * (kib << 10)))
        });
    sizes.collect()
}

fn boot_time() -> Option<Timestamp> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    Timestamp::from_second(seconds.parse().ok()?).ok()
}

/// The lowest `oom_score_adj` that this process may set. Without `CAP_SYS_RESOURCE`, it is the
/// inherited one.
fn oom_score_adj_min() -> i64 {
    if skep_cri::has_sys_resource() {
        return -1000;
    }
    line("/proc/self/oom_score_adj")
        .parse::<i64>()
        .unwrap_or(0)
        .max(0)
}

/// A line of `/proc/meminfo`, in bytes.
pub(crate) fn meminfo(key: &str) -> Option<i64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace()
        .next()?
        .parse::<i64>()
        .ok()
        .map(|kib| kib * 1024)
}
