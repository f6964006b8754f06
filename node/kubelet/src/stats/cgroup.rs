//! The stats of a cgroup of either version, with the meanings that cAdvisor gives them.

use std::ffi::CStr;
use std::path::PathBuf;

use serde::Serialize;
use skep_cri::Hierarchy;

use super::Detail;
use super::files::{Dir, Files};

/// Version 1 writes about 2^63 for a memory limit that is not set.
const MEMORY_BYTES_MAX: u64 = 1 << 62;
/// The kernel's `USER_HZ` is 100 everywhere.
const TICK_NS: u64 = 10_000_000;

/// The mount points of the controllers. `None` means that version 1 does not have the controller.
pub(super) struct Controllers {
    cpu: Option<PathBuf>,
    cpuacct: Option<PathBuf>,
    memory: Option<PathBuf>,
    pids: Option<PathBuf>,
    blkio: Option<PathBuf>,
    unified: Option<PathBuf>,
}

/// What a cgroup's controllers do not count, or the request does not need, is missing.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CgroupStats {
    pub(super) cpu: Option<Cpu>,
    pub(super) cpu_limits: Option<CpuLimits>,
    /// Only with a CPU limit.
    pub(super) throttling: Option<Throttling>,
    pub(super) memory: Option<Memory>,
    pub(super) threads: u64,
    pub(super) threads_max: Option<u64>,
    /// The processes in the cgroup itself, without those in its children.
    pub(super) pids: Vec<u32>,
    pub(super) io: Vec<Io>,
    pub(super) cpu_pressure: Option<Pressure>,
    pub(super) memory_pressure: Option<Pressure>,
    pub(super) io_pressure: Option<Pressure>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cpu {
    pub(super) total_ns: u64,
    pub(super) user_ns: u64,
    pub(super) system_ns: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct CpuLimits {
    pub(super) shares: u64,
    pub(super) period_us: u64,
    pub(super) quota_us: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Throttling {
    pub(super) periods: u64,
    pub(super) throttled_periods: u64,
    pub(super) throttled_ns: u64,
    pub(super) burst_periods: u64,
    pub(super) burst_ns: u64,
}

/// Amounts are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Memory {
    pub(super) usage: u64,
    pub(super) usage_max: u64,
    pub(super) rss: u64,
    pub(super) cache: u64,
    pub(super) mapped_file: u64,
    pub(super) active_file: u64,
    pub(super) inactive_file: u64,
    pub(super) kernel: u64,
    pub(super) swap: u64,
    pub(super) limit: Option<u64>,
    /// In version 1, this limits the sum of memory and swap.
    pub(super) swap_limit: Option<u64>,
    pub(super) reservation: Option<u64>,
    pub(super) page_faults: u64,
    pub(super) major_page_faults: u64,
    pub(super) limit_hits: u64,
    pub(super) oom_kills: u64,
    pub(super) reclaim: Option<Reclaim>,
}

/// Memory stats that cAdvisor has only for version 2.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Reclaim {
    pub(super) dirty_bytes: u64,
    pub(super) writeback_bytes: u64,
    pub(super) scanned_pages: u64,
    pub(super) reclaimed_pages: u64,
    pub(super) file_refaults: u64,
    pub(super) anon_refaults: u64,
    pub(super) high_events: u64,
}

/// The I/O of a cgroup on one block device.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Io {
    /// `MAJOR:MINOR`
    pub(super) device: String,
    pub(super) reads: u64,
    pub(super) writes: u64,
    /// By the operation's name in version 1, such as `Read`.
    pub(super) bytes: Vec<(&'static str, u64)>,
}

/// Pressure stall information, in the form of the Summary API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Pressure {
    pub(super) full: Stalls,
    pub(super) some: Stalls,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Stalls {
    #[serde(rename = "total")]
    pub(super) total_us: u64,
    avg10: f64,
    avg60: f64,
    avg300: f64,
}

impl Memory {
    pub(super) fn working_set(&self) -> u64 {
        self.usage.saturating_sub(self.inactive_file)
    }
}

impl Io {
    pub(super) fn bytes_of(&self, operation: &str) -> u64 {
        let found = self.bytes.iter().find(|(name, _)| *name == operation);
        found.map_or(0, |(_, bytes)| *bytes)
    }
}

impl Controllers {
    pub(super) fn new(hierarchies: &[Hierarchy]) -> Self {
        let mount = |name: &str| {
            let has = |it: &&Hierarchy| it.controllers.iter().any(|own| own == name);
            hierarchies.iter().find(has).map(|it| it.mount.clone())
        };
        let unified = hierarchies.iter().find(|it| it.unified);
        Self {
            cpu: mount("cpu"),
            cpuacct: mount("cpuacct"),
            memory: mount("memory"),
            pids: mount("pids"),
            blkio: mount("blkio"),
            unified: unified.map(|it| it.mount.clone()),
        }
    }

    /// The version of the hierarchy that has the memory controller.
    pub(super) fn version(&self) -> u8 {
        if self.memory.is_some() { 1 } else { 2 }
    }

    /// Reads a cgroup, given its absolute path in the hierarchies. Where version 1 does not have
    /// it, version 2 is read: that counts CPU time and pressure even without controllers.
    pub(super) fn read(&self, files: &mut Files, cgroup: &str, detail: Detail) -> CgroupStats {
        let open = |mount| open(mount, cgroup);
        let unified = open(&self.unified);
        let unified = unified.as_ref();
        let mut stats = CgroupStats {
            cpu: match open(&self.cpuacct) {
                Some(dir) => cpu_v1(files, &dir, detail),
                None => unified.and_then(|dir| cpu_v2(files, dir)),
            },
            ..CgroupStats::default()
        };
        if detail == Detail::Cpu || stats.cpu.is_none() {
            return stats;
        }

        stats.memory = match open(&self.memory) {
            Some(dir) => memory_v1(files, &dir, detail),
            None => unified.and_then(|dir| memory_v2(files, dir, detail)),
        };
        if detail == Detail::Memory {
            return stats;
        }

        let cpu = open(&self.cpu);
        stats.pids = pids(files, cpu.as_ref().or(unified));
        let mut pressure = |name: &CStr| decode_pressure(files.text(unified?, name)?);
        stats.cpu_pressure = pressure(c"cpu.pressure");
        stats.memory_pressure = pressure(c"memory.pressure");
        stats.io_pressure = pressure(c"io.pressure");
        if detail == Detail::Summary {
            return stats;
        }

        stats.cpu_limits = match &cpu {
            Some(dir) => cpu_limits_v1(files, dir),
            None => unified.and_then(|dir| cpu_limits_v2(files, dir)),
        };
        if stats.cpu_limits.is_some_and(|it| it.quota_us.is_some()) {
            let dir = cpu.as_ref().or(unified);
            stats.throttling = dir.and_then(|dir| throttling(files, dir));
        }
        if let Some(dir) = open(&self.pids).as_ref().or(unified) {
            stats.threads = files.number(dir, c"pids.current").unwrap_or(0);
            stats.threads_max = files.number(dir, c"pids.max");
        }
        let io = match open(&self.blkio) {
            Some(dir) => io_v1(files, &dir),
            None => unified.and_then(|dir| io_v2(files, dir)),
        };
        stats.io = io.unwrap_or_default();
        stats
    }

    /// Reads only the processes of a cgroup.
    pub(super) fn pids(&self, files: &mut Files, cgroup: &str) -> Vec<u32> {
        let dir = open(&self.cpu, cgroup).or_else(|| open(&self.unified, cgroup));
        pids(files, dir.as_ref())
    }
}

fn open(mount: &Option<PathBuf>, cgroup: &str) -> Option<Dir> {
    let mut path = mount.as_ref()?.as_os_str().to_owned();
    path.push(cgroup);
    Dir::open(path)
}

fn pids(files: &mut Files, dir: Option<&Dir>) -> Vec<u32> {
    let lines = dir.and_then(|dir| files.lines(dir, c"cgroup.procs"));
    let lines = lines.unwrap_or_default();
    lines.iter().filter_map(|pid| pid.parse().ok()).collect()
}

fn cpu_v1(files: &mut Files, dir: &Dir, detail: Detail) -> Option<Cpu> {
    let mut cpu = Cpu {
        total_ns: files.number(dir, c"cpuacct.usage")?,
        ..Cpu::default()
    };
    if detail == Detail::All {
        let stat = files.stat(dir, c"cpuacct.stat")?;
        cpu.user_ns = stat.get("user") * TICK_NS;
        cpu.system_ns = stat.get("system") * TICK_NS;
    }
    Some(cpu)
}

fn cpu_v2(files: &mut Files, dir: &Dir) -> Option<Cpu> {
    let stat = files.stat(dir, c"cpu.stat")?;
    Some(Cpu {
        total_ns: stat.get("usage_usec") * 1000,
        user_ns: stat.get("user_usec") * 1000,
        system_ns: stat.get("system_usec") * 1000,
    })
}

fn cpu_limits_v1(files: &mut Files, dir: &Dir) -> Option<CpuLimits> {
    Some(CpuLimits {
        shares: files.number(dir, c"cpu.shares")?,
        period_us: files.number(dir, c"cpu.cfs_period_us").unwrap_or(0),
        quota_us: files.number(dir, c"cpu.cfs_quota_us"),
    })
}

fn cpu_limits_v2(files: &mut Files, dir: &Dir) -> Option<CpuLimits> {
    let weight = files.number(dir, c"cpu.weight")?;
    let max = files.text(dir, c"cpu.max").unwrap_or_default();
    let (quota, period) = max.trim_ascii_end().split_once(' ').unwrap_or_default();
    Some(CpuLimits {
        // Weights of 1 to 10000 stand for shares of 2 to 262144.
        shares: 2 + weight.saturating_sub(1) * 262_142 / 9999,
        period_us: period.parse().unwrap_or(0),
        quota_us: quota.parse().ok(),
    })
}

fn throttling(files: &mut Files, dir: &Dir) -> Option<Throttling> {
    let stat = files.stat(dir, c"cpu.stat")?;
    // Each version has one of the two keys for a duration.
    Some(Throttling {
        periods: stat.get("nr_periods"),
        throttled_periods: stat.get("nr_throttled"),
        throttled_ns: stat.get("throttled_time") + stat.get("throttled_usec") * 1000,
        burst_periods: stat.get("nr_bursts"),
        burst_ns: stat.get("burst_time") + stat.get("burst_usec") * 1000,
    })
}

fn memory_limit(files: &mut Files, dir: &Dir, name: &CStr) -> Option<u64> {
    files
        .number(dir, name)
        .filter(|bytes| *bytes <= MEMORY_BYTES_MAX)
}

fn memory_v1(files: &mut Files, dir: &Dir, detail: Detail) -> Option<Memory> {
    // cAdvisor does not add the page faults of child cgroups in this version.
    let stat = files.stat(dir, c"memory.stat")?;
    let mut memory = Memory {
        rss: stat.get("total_rss"),
        swap: stat.get("total_swap"),
        inactive_file: stat.get("total_inactive_file"),
        page_faults: stat.get("pgfault"),
        major_page_faults: stat.get("pgmajfault"),
        ..Memory::default()
    };
    if detail == Detail::All {
        memory.cache = stat.get("total_cache");
        memory.mapped_file = stat.get("total_mapped_file");
        memory.active_file = stat.get("total_active_file");

        let mut number = |name| files.number(dir, name).unwrap_or(0);
        memory.usage_max = number(c"memory.max_usage_in_bytes");
        memory.kernel = number(c"memory.kmem.usage_in_bytes");
        memory.limit_hits = number(c"memory.failcnt");
        memory.reservation = memory_limit(files, dir, c"memory.soft_limit_in_bytes");
        let oom = files.stat(dir, c"memory.oom_control");
        memory.oom_kills = oom.map_or(0, |oom| oom.get("oom_kill"));
    }
    memory.usage = files.number(dir, c"memory.usage_in_bytes")?;
    memory.limit = memory_limit(files, dir, c"memory.limit_in_bytes");
    // The limit of memory and swap is at least that of memory.
    if memory.limit.is_some() {
        memory.swap_limit = memory_limit(files, dir, c"memory.memsw.limit_in_bytes");
    }
    Some(memory)
}

fn memory_v2(files: &mut Files, dir: &Dir, detail: Detail) -> Option<Memory> {
    let stat = files.stat(dir, c"memory.stat")?;
    let mut memory = Memory {
        rss: stat.get("anon"),
        cache: stat.get("file"),
        inactive_file: stat.get("inactive_file"),
        page_faults: stat.get("pgfault"),
        major_page_faults: stat.get("pgmajfault"),
        ..Memory::default()
    };
    if detail == Detail::All {
        memory.mapped_file = stat.get("file_mapped");
        memory.active_file = stat.get("active_file");
        memory.kernel = stat.get("kernel");
        let mut reclaim = Reclaim {
            dirty_bytes: stat.get("file_dirty"),
            writeback_bytes: stat.get("file_writeback"),
            scanned_pages: stat.get("pgscan"),
            reclaimed_pages: stat.get("pgsteal"),
            file_refaults: stat.get("workingset_refault_file"),
            anon_refaults: stat.get("workingset_refault_anon"),
            high_events: 0,
        };
        if let Some(events) = files.stat(dir, c"memory.events") {
            reclaim.high_events = events.get("high");
            memory.limit_hits = events.get("max");
            memory.oom_kills = events.get("oom_kill");
        }
        memory.reclaim = Some(reclaim);
        memory.usage_max = files.number(dir, c"memory.peak").unwrap_or(0);
        memory.reservation = memory_limit(files, dir, c"memory.min");
    }
    // The root has no `memory.current`.
    let usage = files.number(dir, c"memory.current");
    memory.usage = usage.unwrap_or(memory.rss + memory.cache);
    memory.swap = files.number(dir, c"memory.swap.current").unwrap_or(0);
    memory.limit = memory_limit(files, dir, c"memory.max");
    memory.swap_limit = memory_limit(files, dir, c"memory.swap.max");
    Some(memory)
}

/// The lines are `MAJOR:MINOR OPERATION NUMBER`.
fn io_v1(files: &mut Files, dir: &Dir) -> Option<Vec<Io>> {
    const OPERATIONS: [&str; 6] = ["Read", "Write", "Sync", "Async", "Discard", "Total"];
    fn decode(line: &str) -> Option<(&str, &'static str, u64)> {
        let (device, rest) = line.split_once(' ')?;
        let (operation, number) = rest.split_once(' ')?;
        let operation = OPERATIONS.into_iter().find(|known| *known == operation)?;
        Some((device, operation, number.parse().ok()?))
    }

    let mut all: Vec<Io> = Vec::new();
    let text = files.text(dir, c"blkio.throttle.io_service_bytes_recursive")?;
    for (device, operation, bytes) in text.lines().filter_map(decode) {
        match all.last_mut().filter(|io| io.device == device) {
            Some(io) => io.bytes.push((operation, bytes)),
            None => all.push(Io {
                device: device.to_owned(),
                bytes: vec![(operation, bytes)],
                ..Io::default()
            }),
        }
    }
    if all.is_empty() {
        return None;
    }

    let text = files.text(dir, c"blkio.throttle.io_serviced_recursive")?;
    for (device, operation, count) in text.lines().filter_map(decode) {
        match (all.iter_mut().find(|io| io.device == device), operation) {
            (Some(io), "Read") => io.reads = count,
            (Some(io), "Write") => io.writes = count,
            _ => {}
        }
    }
    Some(all)
}

/// The lines are `MAJOR:MINOR KEY=NUMBER ...`.
fn io_v2(files: &mut Files, dir: &Dir) -> Option<Vec<Io>> {
    let all = files.text(dir, c"io.stat")?.lines().filter_map(|line| {
        // Some kernels end no line after a device without I/O, so the last device counts.
        let (devices, _) = line.split_once(" rbytes=")?;
        let number = |key: &str| field(line, key)?.parse::<u64>().ok();
        Some(Io {
            device: devices.trim_end().rsplit(' ').next()?.to_owned(),
            reads: number(" rios=")?,
            writes: number(" wios=")?,
            bytes: vec![
                ("Read", number(" rbytes=")?),
                ("Write", number(" wbytes=")?),
            ],
        })
    });
    Some(all.collect())
}

/// The word after `key`.
fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let start = memchr::memmem::find(line.as_bytes(), key.as_bytes())? + key.len();
    line[start..].split(' ').next()
}

/// Two lines such as `some avg10=0.00 avg60=0.00 avg300=0.00 total=0`, the second for `full`.
fn decode_pressure(text: &str) -> Option<Pressure> {
    let mut start = 0;
    let ends = memchr::memchr3_iter(b' ', b'=', b'\n', text.as_bytes());
    let mut words = ends.map(|end| &text[std::mem::replace(&mut start, end + 1)..end]);
    let mut stalls = || {
        Some(Stalls {
            avg10: words.nth(2)?.parse().ok()?,
            avg60: words.nth(1)?.parse().ok()?,
            avg300: words.nth(1)?.parse().ok()?,
            total_us: words.nth(1)?.parse().ok()?,
        })
    };
    Some(Pressure {
        some: stalls()?,
        full: stalls().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests;
