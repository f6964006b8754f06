//! Checks that memory, file descriptors and data directories stay flat.
//!
//! A process that is killed every few seconds cannot show a leak. So two things are measured: the
//! processes of the spared host, which live for two thirds of the run, and all other processes at
//! the same age, which shows state that accumulates across restarts.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use serde::Serialize;

use crate::daemon::Role;
use crate::run::{HOSTS, Run};

/// The two parts of the run that are compared, as shares of its kills. Caches and the store's
/// history fill before the first.
const EARLY: Range<f64> = 1.0 / 2.0..2.0 / 3.0;
const LATE: Range<f64> = 5.0 / 6.0..1.0;
/// A late median may exceed the early one by this factor, plus the unit's slack.
const GROWTH_MAX: f64 = 1.1;
const SAMPLES_MIN: usize = 3;
const MIB: f64 = 1024.0 * 1024.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Unit {
    /// Anonymous resident memory in MiB. Pages of the binary come and go with the page cache.
    Memory,
    Descriptors,
    /// MiB.
    Disk,
}

/// Samples by name and unit, each with the progress of the run at that time.
#[derive(Default)]
pub(crate) struct Samples(BTreeMap<(Unit, String), Vec<(f64, f64)>>);

/// The medians of one series.
#[derive(Serialize)]
pub(crate) struct Trend {
    pub(crate) name: String,
    pub(crate) early: f64,
    pub(crate) late: f64,
    pub(crate) limit: f64,
}

impl Unit {
    fn label(self) -> &'static str {
        match self {
            Unit::Memory => "memory (MiB)",
            Unit::Descriptors => "file descriptors",
            Unit::Disk => "data directory (MiB)",
        }
    }

    /// Allowance for normal fluctuation: memtables, connections, write-ahead logs.
    fn slack(self) -> f64 {
        match self {
            Unit::Memory => 8.0,
            Unit::Descriptors => 10.0,
            Unit::Disk => 24.0,
        }
    }
}

impl Samples {
    /// The series that have enough samples in both parts of the run.
    pub(crate) fn trends(&self) -> Vec<Trend> {
        let trend = |((unit, name), samples): (&(Unit, String), &Vec<(f64, f64)>)| {
            let early = median(samples, &EARLY)?;
            let late = median(samples, &LATE)?;
            Some(Trend {
                name: format!("{}: {name}", unit.label()),
                early,
                late,
                limit: early * GROWTH_MAX + unit.slack(),
            })
        };
        self.0.iter().filter_map(trend).collect()
    }

    fn add(&mut self, unit: Unit, name: &str, progress: f64, value: Option<f64>) {
        self.0
            .entry((unit, name.to_owned()))
            .or_default()
            .extend(value.map(|value| (progress, value)));
    }
}

impl Trend {
    pub(crate) fn is_flat(&self) -> bool {
        self.late <= self.limit
    }
}

/// Samples all data directories, and the processes of the spared host.
pub(crate) fn sample(run: &Run) {
    let progress = run.progress();
    for host in 0..HOSTS {
        for name in [&run.servers[host], &run.nodes[host]] {
            let used = run
                .fleet()
                .disk(name)
                .ok()
                .and_then(|disk| disk.used_bytes());
            run.tally().samples.add(
                Unit::Disk,
                name,
                progress,
                used.map(|bytes| bytes as f64 / MIB),
            );
            let pid = run.fleet().node_pid(name);
            if let (true, Ok(pid)) = (run.is_spared(host), pid) {
                sample_process(run, &format!("{name}, not killed"), pid);
            }
        }
    }
}

/// Samples a process that has just finished its startup.
pub(crate) fn sample_started(run: &Run, role: Role, pid: i32) {
    sample_process(
        run,
        if role == Role::Server {
            "servers after startup"
        } else {
            "nodes after startup"
        },
        pid,
    );
}

/// The anonymous resident memory of a process.
fn memory_mib(pid: i32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next())?;
    Some(kib.parse::<f64>().ok()? / 1024.0)
}

fn sample_process(run: &Run, name: &str, pid: i32) {
    let Some(memory) = memory_mib(pid) else {
        return;
    };
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .ok()
        .map(|entries| entries.count() as f64);
    let progress = run.progress();
    let samples = &mut run.tally().samples;
    samples.add(Unit::Memory, name, progress, Some(memory));
    samples.add(Unit::Descriptors, name, progress, descriptors);
}

fn median(samples: &[(f64, f64)], part: &Range<f64>) -> Option<f64> {
    let mut values: Vec<f64> = samples
        .iter()
        .filter(|(at, _)| part.contains(at))
        .map(|(_, value)| *value)
        .collect();
    values.sort_by(f64::total_cmp);
    (values.len() >= SAMPLES_MIN).then(|| values[values.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_flat(memory_mib: impl Fn(u32) -> u32) -> bool {
        let mut samples = Samples::default();
        for kill in 0..1000 {
            samples.add(
                Unit::Memory,
                "server",
                f64::from(kill) / 1000.0,
                Some(memory_mib(kill).into()),
            );
        }
        samples.trends()[0].is_flat()
    }

    #[test]
    fn steady_growth_fails_but_warm_up_and_spikes_pass() {
        assert!(!is_flat(|kill| 50 + kill / 10));
        assert!(is_flat(|kill| 50 + kill.min(400) / 10));
        assert!(is_flat(|kill| if kill > 800 && kill % 10 == 0 {
            500
        } else {
            50
        }));
    }
}
