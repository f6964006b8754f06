//! Eviction signals and thresholds. Pure, except [`readings`].

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use skep_cri::Cgroups;

use crate::node::meminfo;
use crate::quantity;

/// An eviction signal, named as upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`, in bytes.
    MemoryAvailable,
    /// Available memory in the pods' cgroup, in bytes. Uses the thresholds of `memory.available`.
    AllocatableMemoryAvailable,
    /// `nodefs.available`, in bytes.
    DiskAvailable,
    /// `nodefs.inodesFree`
    InodesFree,
    /// `pid.available`
    PidAvailable,
}

/// A resource that pods compete for. Each has a node condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Memory,
    Disk,
    Pids,
}

impl Signal {
    pub(crate) fn resource(self) -> Resource {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => Resource::Memory,
            Self::DiskAvailable | Self::InodesFree => Resource::Disk,
            Self::PidAvailable => Resource::Pids,
        }
    }

    /// The resource's name in eviction messages.
    pub(super) fn resource_name(self) -> &'static str {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => "memory",
            Self::DiskAvailable => "ephemeral-storage",
            Self::InodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MemoryAvailable => "memory.available",
            Self::AllocatableMemoryAvailable => "allocatableMemory.available",
            Self::DiskAvailable => "nodefs.available",
            Self::InodesFree => "nodefs.inodesFree",
            Self::PidAvailable => "pid.available",
        })
    }
}

impl FromStr for Signal {
    type Err = ThresholdError;

    fn from_str(name: &str) -> Result<Self, ThresholdError> {
        match name {
            "memory.available" => Ok(Self::MemoryAvailable),
            "nodefs.available" | "imagefs.available" | "containerfs.available" => {
                Ok(Self::DiskAvailable)
            }
            "nodefs.inodesFree" | "imagefs.inodesFree" | "containerfs.inodesFree" => {
                Ok(Self::InodesFree)
            }
            "pid.available" => Ok(Self::PidAvailable),
            _ => Err(ThresholdError::Signal(name.to_owned())),
        }
    }
}

/// An absolute amount, or a percentage of the capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process ids.
    Units(u64),
    /// Percent of the total.
    Percent(f64),
}

impl Amount {
    pub(super) fn of(self, total: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Percent(percent) => (total as f64 * percent / 100.0) as u64,
        }
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Units(units) => f.write_str(&quantity::binary(*units)),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// A threshold is met when a signal stays below an amount for the grace period.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The eviction signal.
    pub signal: Signal,
    /// The minimum available amount.
    pub below: Amount,
    /// Zero for a hard threshold, which gives pods at most a second to terminate.
    pub grace: Duration,
}

/// Why a threshold cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ThresholdError {
    /// There is no such signal.
    #[error(
        "unknown signal {0:?}: expected one of memory.available, nodefs.available, nodefs.inodesFree and pid.available"
    )]
    Signal(String),
    /// The text is malformed.
    #[error(
        "invalid threshold {0:?}: expected SIGNAL<AMOUNT, e.g. memory.available<100Mi or nodefs.available<10% (below 100%)"
    )]
    Form(String),
}

/// Parses `SIGNAL<AMOUNT`, as in upstream's `--eviction-hard`.
impl FromStr for Threshold {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, ThresholdError> {
        let form = || ThresholdError::Form(text.to_owned());
        let (signal, amount) = text.split_once('<').ok_or_else(form)?;
        let below = match amount.strip_suffix('%') {
            Some(percent) => percent
                .parse()
                .ok()
                .filter(|share| (0.0..100.0).contains(share))
                .map(Amount::Percent),
            None => {
                let units = quantity::whole(&Quantity(amount.to_owned()));
                units
                    .and_then(|units| u64::try_from(units).ok())
                    .map(Amount::Units)
            }
        };
        Ok(Self {
            signal: signal.parse()?,
            below: below.ok_or_else(form)?,
            grace: Duration::ZERO,
        })
    }
}

/// The capacity and the available amount of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) available: u64,
    pub(super) total: u64,
}

pub(super) type Readings = BTreeMap<Signal, Reading>;

impl Threshold {
    /// The available amount, if it is below the threshold. An unreadable signal never is.
    pub(super) fn is_met(&self, readings: &Readings) -> Option<u64> {
        let reading = readings.get(&self.signal)?;
        (reading.available < self.below.of(reading.total)).then_some(reading.available)
    }
}

/// The memory of a cgroup with a limit. Inactive file pages count as available.
pub(super) fn cgroup_memory(cgroups: &Cgroups, cgroup: &str) -> Option<Reading> {
    cgroups.hierarchies().iter().find_map(|hierarchy| {
        let [limit, usage, inactive] = if hierarchy.unified {
            ["memory.max", "memory.current", "inactive_file "]
        } else {
            [
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
                "total_inactive_file ",
            ]
        };
        let number = |file: &str, key: &str| -> Option<u64> {
            let text = fs::read_to_string(hierarchy.dir(cgroup).join(file)).ok()?;
            text.lines()
                .find_map(|line| line.strip_prefix(key))?
                .parse()
                .ok()
        };
        let total = number(limit, "")?;
        let working_set = number(usage, "")?.saturating_sub(number("memory.stat", inactive)?);
        Some(Reading {
            available: total.saturating_sub(working_set),
            total,
        })
    })
}

/// Reads the signals of the machine. The disk is that of `root_dir`.
pub(super) fn readings(root_dir: &Path) -> Readings {
    let mut readings = Readings::new();
    let unsigned = |key| meminfo(key).and_then(|bytes| u64::try_from(bytes).ok());
    if let (Some(available), Some(total)) = (unsigned("MemAvailable:"), unsigned("MemTotal:")) {
        readings.insert(Signal::MemoryAvailable, Reading { available, total });
    }
    if let Ok(stat) = statvfs(root_dir) {
        let unit = stat.fragment_size();
        let disk = Reading {
            available: stat.blocks_available() * unit,
            total: stat.blocks() * unit,
        };
        readings.insert(Signal::DiskAvailable, disk);
        // File systems without a fixed number of inodes report none.
        if stat.files() > 0 {
            readings.insert(
                Signal::InodesFree,
                Reading {
                    available: stat.files_available(),
                    total: stat.files(),
                },
            );
        }
    }
    let number = |path: &str, at: usize| -> Option<u64> {
        fs::read_to_string(path)
            .ok()?
            .split(['/', ' ', '\n'])
            .nth(at)?
            .parse()
            .ok()
    };
    if let (Some(total), Some(tasks)) = (
        number("/proc/sys/kernel/pid_max", 0),
        number("/proc/loadavg", 4),
    ) {
        readings.insert(
            Signal::PidAvailable,
            Reading {
                available: total.saturating_sub(tasks),
                total,
            },
        );
    }
    readings
}

/// The resources under pressure, now or recently. Node conditions and pod admission depend on them.
#[derive(Debug, Default)]
pub(crate) struct Pressures(Mutex<BTreeMap<Resource, Instant>>);

impl Pressures {
    /// Records the thresholds met now, and forgets those last met before `transition`.
    pub(super) fn update(
        &self,
        met: impl Iterator<Item = Resource>,
        now: Instant,
        transition: Duration,
    ) {
        let mut guard = self.0.lock();
        guard.extend(met.map(|resource| (resource, now)));
        guard.retain(|_, at| now.duration_since(*at) < transition || *at == now);
    }

    /// Whether a resource is under pressure.
    pub(crate) fn has(&self, resource: Resource) -> bool {
        self.0.lock().contains_key(&resource)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_parse_as_upstream() {
        let hard = |signal, below| {
            Ok(Threshold {
                signal,
                below,
                grace: Duration::ZERO,
            })
        };
        assert_eq!(
            "memory.available<100Mi".parse(),
            hard(Signal::MemoryAvailable, Amount::Units(100 << 20))
        );
        assert_eq!(
            "imagefs.available<12.5%".parse(),
            hard(Signal::DiskAvailable, Amount::Percent(12.5))
        );
        for wrong in [
            "memory.available",
            "memory.available>1Gi",
            "nodefs.available<x",
            "pid.available<100%",
            "",
        ] {
            let error = wrong.parse::<Threshold>().unwrap_err();
            assert!(
                error.to_string().contains("expected SIGNAL<AMOUNT"),
                "{error}"
            );
        }
        assert!(
            "cpu<1"
                .parse::<Threshold>()
                .unwrap_err()
                .to_string()
                .starts_with("unknown signal \"cpu\": expected")
        );
    }

    #[test]
    fn a_threshold_is_met_below_its_amount() {
        let readings = Readings::from([(
            Signal::DiskAvailable,
            Reading {
                available: 99,
                total: 1000,
            },
        )]);
        let is_met = |text: &str| text.parse::<Threshold>().unwrap().is_met(&readings);
        assert_eq!(is_met("nodefs.available<10%"), Some(99));
        assert_eq!(is_met("nodefs.available<99"), None);
        assert_eq!(is_met("memory.available<1Gi"), None, "not known");
        let here = super::readings(Path::new("/"));
        assert!(
            here.values()
                .all(|reading| reading.available <= reading.total),
            "{here:?}"
        );
        assert!(here.len() >= 3, "{here:?}");
    }

    #[test]
    fn pressure_lasts_a_while() {
        let pressures = Pressures::default();
        let transition = Duration::from_secs(300);
        let start = Instant::now();
        pressures.update([Resource::Disk].into_iter(), start, transition);
        pressures.update([].into_iter(), start + Duration::from_secs(299), transition);
        assert!(pressures.has(Resource::Disk) && !pressures.has(Resource::Memory));
        pressures.update([].into_iter(), start + Duration::from_secs(300), transition);
        assert!(!pressures.has(Resource::Disk));
    }
}
