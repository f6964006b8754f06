//! Stats that cAdvisor reads from the kernel, and that the runtime does not report.

use std::collections::BTreeMap;
use std::fs;

use skep_cri::Cgroups;

/// The stats of a cgroup of either version. What its controllers do not count is missing.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CgroupStats {
    pub(super) throttling: Option<Throttling>,
    pub(super) cache_bytes: Option<u64>,
    pub(super) swap_bytes: Option<u64>,
    /// By block device, e.g. `/dev/sda`.
    pub(super) io: BTreeMap<String, Io>,
}

/// CPU throttling stats.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Throttling {
    pub(super) periods: u64,
    pub(super) throttled_periods: u64,
    pub(super) throttled_s: f64,
}

/// The I/O of a cgroup on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Io {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
}

/// The packet counters of a network interface.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Packets {
    pub(super) received: u64,
    pub(super) receive_drops: u64,
    pub(super) transmitted: u64,
    pub(super) transmit_drops: u64,
}

impl CgroupStats {
    pub(super) fn read(cgroups: &Cgroups, cgroup: &str) -> Self {
        // The hierarchy of version 2 has a `cpu.stat` even if the controller is in another one.
        let mut hierarchies: Vec<_> = cgroups.hierarchies().iter().collect();
        hierarchies.sort_by_key(|hierarchy| hierarchy.unified);
        let mut stats = Self::decode(|name| {
            let mut paths = hierarchies
                .iter()
                .map(|hierarchy| hierarchy.dir(cgroup).join(name));
            paths
                .find_map(|path| fs::read_to_string(path).ok())
                .unwrap_or_default()
        });
        stats.io = stats
            .io
            .into_iter()
            .filter_map(|(number, io)| Some((device_path(&number)?, io)))
            .collect();
        stats
    }

    /// `file` returns an empty text for a missing file. Devices are named `MAJOR:MINOR`.
    fn decode(file: impl Fn(&str) -> String) -> Self {
        let memory = file("memory.stat");
        let mut io = decode_io_v2(&file("io.stat"));
        if io.is_empty() {
            let operations = file("blkio.throttle.io_serviced_recursive");
            io = decode_io_v1(
                &operations,
                &file("blkio.throttle.io_service_bytes_recursive"),
            );
        }
        Self {
            throttling: decode_throttling(&file("cpu.stat")),
            cache_bytes: value(&memory, "total_cache").or_else(|| value(&memory, "file")),
            swap_bytes: value(&memory, "total_swap")
                .or_else(|| file("memory.swap.current").trim().parse().ok()),
            io,
        }
    }
}

impl Packets {
    /// The counters of an interface in the network namespace of a cgroup's first process.
    pub(super) fn read(cgroups: &Cgroups, cgroup: &str, interface: &str) -> Option<Self> {
        let pid = *cgroups.processes(cgroup).first()?;
        Self::decode(
            &fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?,
            interface,
        )
    }

    /// See proc_pid_net(5).
    fn decode(text: &str, interface: &str) -> Option<Self> {
        let row = text
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
        let column = |index: usize| row.split_ascii_whitespace().nth(index)?.parse::<u64>().ok();
        Some(Self {
            received: column(1)?,
            receive_drops: column(3)?,
            transmitted: column(9)?,
            transmit_drops: column(11)?,
        })
    }
}

/// The value in the line `NAME VALUE`.
fn value(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// `None` without a CPU limit.
fn decode_throttling(text: &str) -> Option<Throttling> {
    let periods = value(text, "nr_periods").filter(|periods| *periods > 0)?;
    let throttled_ns =
        value(text, "throttled_time").or_else(|| Some(value(text, "throttled_usec")? * 1_000));
    let throttled_s = throttled_ns.unwrap_or(0) as f64 / 1e9;
    Some(Throttling {
        periods,
        throttled_periods: value(text, "nr_throttled").unwrap_or(0),
        throttled_s,
    })
}

fn decode_io_v1(operations: &str, bytes: &str) -> BTreeMap<String, Io> {
    let devices = operations
        .lines()
        .filter_map(|line| Some(line.split_once(" Read ")?.0));
    let io = devices.filter_map(|device| {
        let read = format!("{device} Read");
        let write = format!("{device} Write");
        let reads = value(operations, &read)?;
        let writes = value(operations, &write)?;
        let read_bytes = value(bytes, &read)?;
        let written_bytes = value(bytes, &write)?;
        Some((
            device.to_owned(),
            Io {
                reads,
                writes,
                read_bytes,
                written_bytes,
            },
        ))
    });
    io.collect()
}

fn decode_io_v2(text: &str) -> BTreeMap<String, Io> {
    let io = text.lines().filter_map(|line| {
        let (device, fields) = line.split_once(' ')?;
        let field = |name: &str| {
            fields
                .split(' ')
                .find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok())
        };
        let reads = field("rios=")?;
        let writes = field("wios=")?;
        let read_bytes = field("rbytes=")?;
        let written_bytes = field("wbytes=")?;
        Some((
            device.to_owned(),
            Io {
                reads,
                writes,
                read_bytes,
                written_bytes,
            },
        ))
    });
    io.collect()
}

/// The path of the block device `MAJOR:MINOR`.
fn device_path(number: &str) -> Option<String> {
    let target = fs::read_link(format!("/sys/dev/block/{number}")).ok()?;
    Some(format!("/dev/{}", target.file_name()?.to_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(files: &[(&str, &str)]) -> CgroupStats {
        let files: BTreeMap<&str, &str> = files.iter().copied().collect();
        CgroupStats::decode(|name| files.get(name).copied().unwrap_or_default().to_owned())
    }

    #[test]
    fn both_versions_of_cgroups_give_the_same_stats() {
        let expected = CgroupStats {
            throttling: Some(Throttling {
                periods: 10,
                throttled_periods: 4,
                throttled_s: 1.5,
            }),
            cache_bytes: Some(8192),
            swap_bytes: Some(4096),
            io: [(
                "8:0".to_owned(),
                Io {
                    reads: 1,
                    writes: 2,
                    read_bytes: 512,
                    written_bytes: 2048,
                },
            )]
            .into(),
        };
        let first = decode(&[
            (
                "cpu.stat",
                "nr_periods 10\nnr_throttled 4\nthrottled_time 1500000000\n",
            ),
            (
                "memory.stat",
                "cache 1\nswap 1\ntotal_cache 8192\ntotal_swapcached 3\ntotal_swap 4096\n",
            ),
            (
                "blkio.throttle.io_serviced_recursive",
                "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n",
            ),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 512\n8:0 Write 2048\nTotal 2560\n",
            ),
        ]);
        assert_eq!(first, expected);
        let second = decode(&[
            (
                "cpu.stat",
                "usage_usec 7\nnr_periods 10\nnr_throttled 4\nthrottled_usec 1500000\n",
            ),
            ("memory.stat", "anon 1\nfile_mapped 2\nfile 8192\n"),
            ("memory.swap.current", "4096\n"),
            (
                "io.stat",
                "7:0 \n8:0 rbytes=512 wbytes=2048 rios=1 wios=2 dbytes=0 dios=0\n",
            ),
        ]);
        assert_eq!(second, expected);
        assert_eq!(
            decode(&[("cpu.stat", "nr_periods 0\nnr_throttled 0\n")]),
            CgroupStats::default()
        );
    }

    #[test]
    fn packets_are_those_of_the_named_interface() {
        let text = "Inter-| Receive | Transmit\n eth01: 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n  \
                    eth0:100 1 2 3 4 5 6 7 200 9 10 11 12 13 14 15\n";
        let expected = Packets {
            received: 1,
            receive_drops: 3,
            transmitted: 9,
            transmit_drops: 11,
        };
        assert_eq!(
            [Packets::decode(text, "eth0"), Packets::decode(text, "lo")],
            [Some(expected), None]
        );
    }
}
