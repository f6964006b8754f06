//! Process metrics, with the names that Prometheus' own clients use.

use crate::text::{Sample, labels, write_metric};

/// `USER_HZ`: Linux reports 100 ticks per second to user space, whatever its own tick rate.
const TICKS_PER_S: f64 = 100.0;

/// Writes the kernel's stats of this process.
pub(crate) fn write(text: &mut String) {
    let mut metric = |name: &str, kind: &str, help: &str, value: Option<f64>| {
        write_metric(
            text,
            name,
            kind,
            help,
            value.map(|value| Sample::new("", value)),
        );
    };
    let [cpu, files_max] = resources();
    metric("process_cpu_seconds_total", "counter", "CPU time", cpu);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let memory = |name: &str| {
        let kibibytes = status
            .lines()
            .find_map(|line| line.strip_prefix(name))?
            .trim()
            .strip_suffix(" kB")?;
        Some(kibibytes.parse::<f64>().ok()? * 1024.0)
    };
    metric(
        "process_virtual_memory_bytes",
        "gauge",
        "Virtual memory",
        memory("VmSize:"),
    );
    metric(
        "process_resident_memory_bytes",
        "gauge",
        "Resident memory",
        memory("VmRSS:"),
    );
    let files = std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|files| files.count() as f64);
    metric("process_open_fds", "gauge", "Open files", files);
    metric(
        "process_max_fds",
        "gauge",
        "Maximum number of open files",
        files_max,
    );
    write_start_time(text);
    let version = labels([("version", env!("CARGO_PKG_VERSION"))]);
    write_metric(
        text,
        "skep_build_info",
        "gauge",
        "The version, as a label",
        [Sample::new(version, 1.0)],
    );
}

/// The CPU time in seconds, and the limit of open files.
#[cfg(unix)]
fn resources() -> [Option<f64>; 2] {
    use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};

    let cpu = getrusage(UsageWho::RUSAGE_SELF).ok().map(|usage| {
        [usage.user_time(), usage.system_time()]
            .iter()
            .map(|time| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6)
            .sum()
    });
    let files_max = getrlimit(Resource::RLIMIT_NOFILE).ok();
    [cpu, files_max.map(|(soft, _)| soft as f64)]
}

/// Only the kubectl plugin runs there, and it has no metrics.
#[cfg(not(unix))]
fn resources() -> [Option<f64>; 2] {
    [None; 2]
}

/// Writes the only metric of the process that `/metrics/slis` has too.
pub(crate) fn write_start_time(text: &mut String) {
    let started = started_s().map(|value| Sample::new("", value));
    write_metric(
        text,
        "process_start_time_seconds",
        "gauge",
        "Process start time since the Unix epoch",
        started,
    );
}

fn started_s() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the command name, which can contain anything.
    let ticks: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    let system = std::fs::read_to_string("/proc/stat").ok()?;
    let booted: f64 = system
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .parse()
        .ok()?;
    Some(booted + ticks / TICKS_PER_S)
}
