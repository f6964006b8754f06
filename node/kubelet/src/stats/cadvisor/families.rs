//! cAdvisor's metric families of cgroups, and where each gets its values.

use super::Device;
use crate::stats::cgroup::{Memory, Reclaim};
use crate::stats::process::Interface;
use crate::stats::snapshot::Cgroup;

pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) help: &'static str,
    pub(super) values: Values,
}

/// The series that a family has for each cgroup. `None` leaves a series out.
pub(super) enum Values {
    /// The time of the scrape.
    Now,
    Cgroup(fn(&Cgroup) -> Option<f64>),
    Memory(fn(&Memory) -> u64),
    Reclaim(fn(&Reclaim) -> u64),
    /// A series for each of these texts, which follow the cgroup's labels.
    Labeled(&'static [(&'static str, fn(&Cgroup) -> Option<f64>)]),
    Interface(fn(&Interface) -> u64),
    Device(fn(&Device<'_>) -> Option<f64>),
    /// The bytes of each operation on each block device.
    Operations,
}

pub(super) const FAMILIES: &[Family] = &[
    // Lifetime
    gauge(
        "container_creation_time_seconds",
        "Creation time in Unix seconds",
        Values::Cgroup(|it| Some(it.created.as_second() as f64)),
    ),
    gauge(
        "container_start_time_seconds",
        "Start time in Unix seconds",
        Values::Cgroup(|it| Some(it.started.as_second() as f64)),
    ),
    gauge(
        "container_last_seen",
        "Time of the scrape in Unix seconds",
        Values::Now,
    ),
    // CPU
    counter(
        "container_cpu_usage_seconds_total",
        "CPU time",
        Values::Labeled(&[(r#",cpu="total""#, |it| seconds(it.stats.cpu?.total_ns))]),
    ),
    counter(
        "container_cpu_user_seconds_total",
        "CPU time in user mode",
        Values::Cgroup(|it| seconds(it.stats.cpu?.user_ns)),
    ),
    counter(
        "container_cpu_system_seconds_total",
        "CPU time in kernel mode",
        Values::Cgroup(|it| seconds(it.stats.cpu?.system_ns)),
    ),
    counter(
        "container_cpu_cfs_periods_total",
        "Elapsed periods of the CPU limit",
        Values::Cgroup(|it| Some(it.stats.throttling?.periods as f64)),
    ),
    counter(
        "container_cpu_cfs_throttled_periods_total",
        "Throttled periods",
        Values::Cgroup(|it| Some(it.stats.throttling?.throttled_periods as f64)),
    ),
    counter(
        "container_cpu_cfs_throttled_seconds_total",
        "Throttled time",
        Values::Cgroup(|it| seconds(it.stats.throttling?.throttled_ns)),
    ),
    counter(
        "container_cpu_cfs_burst_periods_total",
        "Periods with a burst",
        Values::Cgroup(|it| Some(it.stats.throttling?.burst_periods as f64)),
    ),
    counter(
        "container_cpu_cfs_burst_seconds_total",
        "CPU time in bursts",
        Values::Cgroup(|it| seconds(it.stats.throttling?.burst_ns)),
    ),
    gauge(
        "container_cpu_load_average_10s",
        "Always 0, as in the kubelet",
        Values::Cgroup(zero),
    ),
    gauge(
        "container_cpu_load_d_average_10s",
        "Always 0, as in the kubelet",
        Values::Cgroup(zero),
    ),
    gauge(
        "container_spec_cpu_period",
        "Period of the CPU limit in microseconds",
        Values::Cgroup(|it| Some(it.stats.cpu_limits?.period_us as f64)),
    ),
    gauge(
        "container_spec_cpu_quota",
        "CPU time per period in microseconds",
        Values::Cgroup(|it| Some(it.stats.cpu_limits?.quota_us? as f64)),
    ),
    gauge(
        "container_spec_cpu_shares",
        "CPU shares, of which 1024 are one CPU",
        Values::Cgroup(|it| Some(it.stats.cpu_limits?.shares as f64)),
    ),
    // Memory
    gauge(
        "container_memory_usage_bytes",
        "Memory usage, including cache",
        Values::Memory(|it| it.usage),
    ),
    gauge(
        "container_memory_max_usage_bytes",
        "Highest memory usage",
        Values::Memory(|it| it.usage_max),
    ),
    gauge(
        "container_memory_working_set_bytes",
        "Memory usage without inactive cache",
        Values::Memory(Memory::working_set),
    ),
    gauge(
        "container_memory_rss",
        "Anonymous memory in bytes",
        Values::Memory(|it| it.rss),
    ),
    gauge(
        "container_memory_cache",
        "Page cache in bytes",
        Values::Memory(|it| it.cache),
    ),
    gauge(
        "container_memory_mapped_file",
        "Mapped files in bytes",
        Values::Memory(|it| it.mapped_file),
    ),
    gauge(
        "container_memory_total_active_file_bytes",
        "Active page cache",
        Values::Memory(|it| it.active_file),
    ),
    gauge(
        "container_memory_total_inactive_file_bytes",
        "Inactive page cache",
        Values::Memory(|it| it.inactive_file),
    ),
    gauge(
        "container_memory_kernel_usage",
        "Kernel memory in bytes",
        Values::Memory(|it| it.kernel),
    ),
    gauge(
        "container_memory_swap",
        "Swap usage in bytes",
        Values::Memory(|it| it.swap),
    ),
    counter(
        "container_memory_failcnt",
        "Times that the usage reached the limit",
        Values::Memory(|it| it.limit_hits),
    ),
    counter(
        "container_oom_events_total",
        "Processes that the OOM killer ended",
        Values::Memory(|it| it.oom_kills),
    ),
    gauge(
        "container_spec_memory_limit_bytes",
        "Memory limit, or 0",
        Values::Memory(|it| it.limit.unwrap_or(0)),
    ),
    gauge(
        "container_spec_memory_swap_limit_bytes",
        "Swap limit, or 0. With cgroup v1, it includes memory",
        Values::Memory(|it| it.swap_limit.unwrap_or(0)),
    ),
    gauge(
        "container_spec_memory_reservation_limit_bytes",
        "Memory that is protected from reclaim",
        Values::Memory(|it| it.reservation.unwrap_or(0)),
    ),
    counter(
        "container_memory_failures_total",
        "Page faults",
        Values::Labeled(&[
            (r#",failure_type="pgfault",scope="container""#, page_faults),
            (r#",failure_type="pgfault",scope="hierarchy""#, page_faults),
            (
                r#",failure_type="pgmajfault",scope="container""#,
                major_page_faults,
            ),
            (
                r#",failure_type="pgmajfault",scope="hierarchy""#,
                major_page_faults,
            ),
        ]),
    ),
    counter(
        "container_memory_events_max_total",
        "Times that the usage reached the limit (cgroup v2)",
        Values::Cgroup(|it| {
            let memory = it.stats.memory?;
            memory.reclaim.map(|_| memory.limit_hits as f64)
        }),
    ),
    counter(
        "container_memory_events_high_total",
        "Times that the usage was throttled (cgroup v2)",
        Values::Reclaim(|it| it.high_events),
    ),
    gauge(
        "container_memory_file_dirty_bytes",
        "Page cache that waits to be written (cgroup v2)",
        Values::Reclaim(|it| it.dirty_bytes),
    ),
    gauge(
        "container_memory_file_writeback_bytes",
        "Page cache that is being written (cgroup v2)",
        Values::Reclaim(|it| it.writeback_bytes),
    ),
    counter(
        "container_memory_pgscan_total",
        "Pages scanned for reclaim (cgroup v2)",
        Values::Reclaim(|it| it.scanned_pages),
    ),
    counter(
        "container_memory_pgsteal_total",
        "Reclaimed pages (cgroup v2)",
        Values::Reclaim(|it| it.reclaimed_pages),
    ),
    counter(
        "container_memory_workingset_refault_file_total",
        "Refaults of reclaimed file pages (cgroup v2)",
        Values::Reclaim(|it| it.file_refaults),
    ),
    counter(
        "container_memory_workingset_refault_anon_total",
        "Refaults of reclaimed anonymous pages (cgroup v2)",
        Values::Reclaim(|it| it.anon_refaults),
    ),
    // Pressure
    counter(
        "container_pressure_cpu_waiting_seconds_total",
        "Time in which some tasks waited for a CPU",
        Values::Cgroup(|it| Some(it.stats.cpu_pressure?.some.total_us as f64 / 1e6)),
    ),
    counter(
        "container_pressure_cpu_stalled_seconds_total",
        "Time in which all tasks waited for a CPU",
        Values::Cgroup(|it| Some(it.stats.cpu_pressure?.full.total_us as f64 / 1e6)),
    ),
    counter(
        "container_pressure_memory_waiting_seconds_total",
        "Time in which some tasks waited for memory",
        Values::Cgroup(|it| Some(it.stats.memory_pressure?.some.total_us as f64 / 1e6)),
    ),
    counter(
        "container_pressure_memory_stalled_seconds_total",
        "Time in which all tasks waited for memory",
        Values::Cgroup(|it| Some(it.stats.memory_pressure?.full.total_us as f64 / 1e6)),
    ),
    counter(
        "container_pressure_io_waiting_seconds_total",
        "Time in which some tasks waited for I/O",
        Values::Cgroup(|it| Some(it.stats.io_pressure?.some.total_us as f64 / 1e6)),
    ),
    counter(
        "container_pressure_io_stalled_seconds_total",
        "Time in which all tasks waited for I/O",
        Values::Cgroup(|it| Some(it.stats.io_pressure?.full.total_us as f64 / 1e6)),
    ),
    // Processes
    gauge(
        "container_processes",
        "Processes, without those of child cgroups",
        Values::Cgroup(|it| Some(it.stats.pids.len() as f64)),
    ),
    gauge(
        "container_threads",
        "Threads",
        Values::Cgroup(|it| Some(it.stats.threads as f64)),
    ),
    gauge(
        "container_threads_max",
        "Limit of threads, or 0",
        Values::Cgroup(|it| Some(it.stats.threads_max.unwrap_or(0) as f64)),
    ),
    gauge(
        "container_file_descriptors",
        "Open file descriptors",
        Values::Cgroup(|it| Some(it.descriptors.all as f64)),
    ),
    gauge(
        "container_sockets",
        "Open sockets",
        Values::Cgroup(|it| Some(it.descriptors.sockets as f64)),
    ),
    gauge(
        "container_ulimits_soft",
        "The first process's limit of open files",
        Values::Labeled(&[(r#",ulimit="max_open_files""#, |it| {
            Some(it.open_files_max? as f64)
        })]),
    ),
    gauge(
        "container_tasks_state",
        "Always 0, as in the kubelet",
        Values::Labeled(&[
            (r#",state="iowaiting""#, zero),
            (r#",state="running""#, zero),
            (r#",state="sleeping""#, zero),
            (r#",state="stopped""#, zero),
            (r#",state="uninterruptible""#, zero),
        ]),
    ),
    // Network
    counter(
        "container_network_receive_bytes_total",
        "Received bytes",
        Values::Interface(|it| it.received.bytes),
    ),
    counter(
        "container_network_receive_packets_total",
        "Received packets",
        Values::Interface(|it| it.received.packets),
    ),
    counter(
        "container_network_receive_errors_total",
        "Receive errors",
        Values::Interface(|it| it.received.errors),
    ),
    counter(
        "container_network_receive_packets_dropped_total",
        "Packets dropped on receipt",
        Values::Interface(|it| it.received.drops),
    ),
    counter(
        "container_network_transmit_bytes_total",
        "Transmitted bytes",
        Values::Interface(|it| it.transmitted.bytes),
    ),
    counter(
        "container_network_transmit_packets_total",
        "Transmitted packets",
        Values::Interface(|it| it.transmitted.packets),
    ),
    counter(
        "container_network_transmit_errors_total",
        "Transmit errors",
        Values::Interface(|it| it.transmitted.errors),
    ),
    counter(
        "container_network_transmit_packets_dropped_total",
        "Packets dropped when sent",
        Values::Interface(|it| it.transmitted.drops),
    ),
    // File systems and block devices
    gauge(
        "container_fs_usage_bytes",
        "Used space, or the size of a container's writable layer",
        Values::Device(|it| Some(it.usage?.bytes.used? as f64)),
    ),
    gauge(
        "container_fs_limit_bytes",
        "Size of the file system",
        Values::Device(|it| Some(it.usage?.bytes.total as f64)),
    ),
    gauge(
        "container_fs_inodes_total",
        "Inodes",
        Values::Device(|it| Some(it.usage?.inodes?.total as f64)),
    ),
    gauge(
        "container_fs_inodes_free",
        "Free inodes",
        Values::Device(|it| Some(it.usage?.inodes?.available? as f64)),
    ),
    counter(
        "container_fs_reads_total",
        "Completed reads",
        Values::Device(|it| {
            let of_disk = it.disk.map(|disk| disk.reads.completed);
            Some(it.io.map(|io| io.reads).or(of_disk)? as f64)
        }),
    ),
    counter(
        "container_fs_reads_bytes_total",
        "Bytes read",
        Values::Device(|it| Some(it.io?.bytes_of("Read") as f64)),
    ),
    counter(
        "container_fs_reads_merged_total",
        "Merged reads",
        Values::Device(|it| Some(it.disk?.reads.merged as f64)),
    ),
    counter(
        "container_fs_sector_reads_total",
        "Sectors read",
        Values::Device(|it| Some(it.disk?.reads.sectors as f64)),
    ),
    counter(
        "container_fs_read_seconds_total",
        "Total duration of reads",
        Values::Device(|it| Some(it.disk?.reads.duration_ms as f64 / 1e3)),
    ),
    counter(
        "container_fs_writes_total",
        "Completed writes",
        Values::Device(|it| {
            let of_disk = it.disk.map(|disk| disk.writes.completed);
            Some(it.io.map(|io| io.writes).or(of_disk)? as f64)
        }),
    ),
    counter(
        "container_fs_writes_bytes_total",
        "Bytes written",
        Values::Device(|it| Some(it.io?.bytes_of("Write") as f64)),
    ),
    counter(
        "container_fs_writes_merged_total",
        "Merged writes",
        Values::Device(|it| Some(it.disk?.writes.merged as f64)),
    ),
    counter(
        "container_fs_sector_writes_total",
        "Sectors written",
        Values::Device(|it| Some(it.disk?.writes.sectors as f64)),
    ),
    counter(
        "container_fs_write_seconds_total",
        "Total duration of writes",
        Values::Device(|it| Some(it.disk?.writes.duration_ms as f64 / 1e3)),
    ),
    gauge(
        "container_fs_io_current",
        "Requests in progress",
        Values::Device(|it| Some(it.disk?.in_progress as f64)),
    ),
    counter(
        "container_fs_io_time_seconds_total",
        "Time with requests in progress",
        Values::Device(|it| Some(it.disk?.busy_ms as f64 / 1e3)),
    ),
    counter(
        "container_fs_io_time_weighted_seconds_total",
        "Total duration of all requests",
        Values::Device(|it| Some(it.disk?.weighted_ms as f64 / 1e3)),
    ),
    counter(
        "container_blkio_device_usage_total",
        "Transferred bytes, by operation",
        Values::Operations,
    ),
];

const fn counter(name: &'static str, help: &'static str, values: Values) -> Family {
    Family {
        name,
        kind: "counter",
        help,
        values,
    }
}

const fn gauge(name: &'static str, help: &'static str, values: Values) -> Family {
    Family {
        name,
        kind: "gauge",
        help,
        values,
    }
}

fn seconds(nanoseconds: u64) -> Option<f64> {
    Some(nanoseconds as f64 / 1e9)
}

/// The kubelet serves cAdvisor's load metrics, but does not run the reader that fills them.
fn zero(_: &Cgroup) -> Option<f64> {
    Some(0.0)
}

fn page_faults(cgroup: &Cgroup) -> Option<f64> {
    Some(cgroup.stats.memory?.page_faults as f64)
}

fn major_page_faults(cgroup: &Cgroup) -> Option<f64> {
    Some(cgroup.stats.memory?.major_page_faults as f64)
}
