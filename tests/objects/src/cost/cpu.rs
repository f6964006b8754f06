//! Reads the CPU time of the daemon and its child processes from `/proc`.

use std::collections::HashMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::api::TIMEOUT;
use crate::daemon::MEMORY_LIMIT_MIB;

const POLL_INTERVAL: Duration = Duration::from_millis(12);
/// Processes that use less than this share of a CPU are idle.
const IDLE_SHARE: f64 = 0.15;
/// How often to look for new child processes, such as a restarted proxy.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Meter {
    daemon: u32,
    children: Vec<u32>,
    scanned: Option<Instant>,
    /// The last reading of each thread. The sums of processes have a resolution of only 10 ms.
    threads_ns: HashMap<u32, u64>,
    total: Usage,
}

/// CPU time since the start of the processes.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) all_ms: f64,
    pub(super) children_ms: f64,
}

impl Meter {
    pub(super) fn new(daemon: u32) -> Self {
        Self {
            daemon,
            children: Vec::new(),
            scanned: None,
            threads_ns: HashMap::new(),
            total: Usage::default(),
        }
    }

    pub(super) fn usage(&mut self) -> Result<Usage> {
        self.poll().map(|_| self.total)
    }

    /// Waits until the processes are idle for a moment. Returns false after the timeout.
    pub(super) fn settle(&mut self, timeout: Duration) -> Result<bool> {
        self.wait_idle(3, timeout)
    }

    /// Waits until the processes are idle for longer, so that no work is left for the next phase.
    pub(super) fn settle_fully(&mut self) -> Result<()> {
        ensure!(
            self.wait_idle(15, TIMEOUT)?,
            "the cluster is still busy {TIMEOUT:?} after the tenant's last request"
        );
        Ok(())
    }

    fn wait_idle(&mut self, polls: usize, timeout: Duration) -> Result<bool> {
        let began = Instant::now();
        let mut idle_polls = 0;
        while idle_polls < polls && began.elapsed() < timeout {
            let before_ms = self.total.all_ms;
            std::thread::sleep(POLL_INTERVAL);
            let is_busy = self.poll()?
                || self.total.all_ms - before_ms > POLL_INTERVAL.as_secs_f64() * 1e3 * IDLE_SHARE;
            idle_polls = if is_busy { 0 } else { idle_polls + 1 };
        }
        Ok(idle_polls == polls)
    }

    /// Updates the total. Returns whether a thread runs, or waits for a CPU or the disk.
    fn poll(&mut self) -> Result<bool> {
        ensure!(!skep_testkit::stopping(), "interrupted");
        if self
            .scanned
            .is_none_or(|time| time.elapsed() > SCAN_INTERVAL)
        {
            self.scan()?;
        }
        let mut is_busy = false;
        for &process in self.children.iter().chain([&self.daemon]) {
            for thread in ids(&format!("/proc/{process}/task")) {
                let directory = format!("/proc/{process}/task/{thread}");
                let times =
                    fs::read_to_string(format!("{directory}/schedstat")).unwrap_or_default();
                let Some(Ok(now_ns)) = times.split(' ').next().map(str::parse::<u64>) else {
                    continue;
                };
                let used_ms = now_ns
                    .saturating_sub(self.threads_ns.insert(thread, now_ns).unwrap_or(0))
                    as f64
                    / 1e6;
                self.total.all_ms += used_ms;
                self.total.children_ms += if process == self.daemon { 0.0 } else { used_ms };
                is_busy = is_busy || matches!(stat(&directory, 3), Some('R' | 'D'));
            }
        }
        ensure!(
            self.total.all_ms > 0.0,
            "/proc/PID/schedstat has no CPU time; the kernel needs CONFIG_SCHED_INFO"
        );
        Ok(is_busy)
    }

    fn scan(&mut self) -> Result<()> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.daemon))?;
        let resident = status
            .split_whitespace()
            .skip_while(|word| *word != "VmRSS:")
            .nth(1);
        let resident_mib = resident.map_or(Ok(0), str::parse::<u64>)? >> 10;
        ensure!(resident_mib > 0, "the daemon has exited");
        ensure!(
            resident_mib <= MEMORY_LIMIT_MIB,
            "the daemon uses {resident_mib} MiB"
        );
        self.children = ids("/proc");
        self.children
            .retain(|process| stat(&format!("/proc/{process}"), 4) == Some(self.daemon));
        self.scanned = Some(Instant::now());
        Ok(())
    }
}

/// The processes or threads in a directory of `/proc`.
pub(super) fn ids(directory: &str) -> Vec<u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// A field after the name, numbered as in proc_pid_stat(5): 3 is the state, and 4 the parent.
fn stat<T: std::str::FromStr>(directory: &str, field: usize) -> Option<T> {
    fs::read_to_string(format!("{directory}/stat"))
        .ok()?
        .rsplit_once(") ")?
        .1
        .split(' ')
        .nth(field - 3)?
        .parse()
        .ok()
}
