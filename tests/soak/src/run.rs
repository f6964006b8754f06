//! The state that all threads of a run share.

use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kube::Client;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use skep_testkit::cluster::state_dir;
use skep_testkit::fleet::Fleet;
use tokio::runtime::Handle;

use crate::report::{Check, Tally, Violation};

/// The number of hosts. Each runs one server and one node.
pub(crate) const HOSTS: usize = 3;
/// How long the cluster may take to recover from a fault. Generous, because the test checks
/// safety, and the machine may be busy.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Further violations of a check are not recorded.
const VIOLATIONS_MAX: usize = 20;

pub(crate) struct Run {
    pub(crate) seed: u64,
    pub(crate) kills_wanted: u32,
    pub(crate) servers: Vec<String>,
    pub(crate) nodes: Vec<String>,
    pub(crate) runtime: Handle,
    pub(crate) started: Instant,
    /// A fault injector has failed; the others stop.
    pub(crate) aborted: Flag,
    /// Writers and churn stop.
    pub(crate) load_ended: Flag,
    /// Connections close.
    pub(crate) done: Flag,
    /// Each fault holds this for reading. One that must be alone holds it for writing.
    pub(crate) faults: RwLock<()>,
    fleet: Mutex<Fleet>,
    /// A client for each server that is up.
    clients: Mutex<[Option<Client>; HOSTS]>,
    tally: Mutex<Tally>,
    journal: File,
}

/// A flag that is set once.
#[derive(Default)]
pub(crate) struct Flag(AtomicBool);

/// Sets a flag when it is dropped.
pub(crate) struct FlagGuard<'a>(&'a Flag);

impl Run {
    pub(crate) fn new(
        fleet: Fleet,
        name: &str,
        seed: u64,
        kills_wanted: u32,
        runtime: Handle,
    ) -> Result<Self> {
        Ok(Self {
            seed,
            kills_wanted,
            servers: fleet.servers(),
            nodes: fleet.nodes(),
            runtime,
            started: Instant::now(),
            aborted: Flag::default(),
            load_ended: Flag::default(),
            done: Flag::default(),
            faults: RwLock::default(),
            fleet: Mutex::new(fleet),
            clients: Mutex::default(),
            tally: Mutex::default(),
            journal: File::options()
                .create(true)
                .append(true)
                .open(state_dir(name).join("faults.log"))?,
        })
    }

    pub(crate) fn fleet(&self) -> MutexGuard<'_, Fleet> {
        self.fleet.lock()
    }

    pub(crate) fn clients(&self) -> MutexGuard<'_, [Option<Client>; HOSTS]> {
        self.clients.lock()
    }

    pub(crate) fn client(&self, host: usize) -> Option<Client> {
        self.clients()[host].clone()
    }

    pub(crate) fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    /// The random numbers of one thread, which do not depend on the timing of the others.
    pub(crate) fn rng(&self, stream: &str) -> StdRng {
        StdRng::seed_from_u64(stream.bytes().fold(self.seed, |seed, byte| {
            seed.wrapping_mul(257) ^ u64::from(byte)
        }))
    }

    /// The share of the kills that is done, from 0 to 1.
    pub(crate) fn progress(&self) -> f64 {
        (f64::from(self.tally().kills()) / f64::from(self.kills_wanted)).min(1.0)
    }

    /// Whether a host's daemons are no longer killed. One host is spared after a third of the
    /// kills, so that two processes live long enough to show a leak.
    pub(crate) fn is_spared(&self, host: usize) -> bool {
        self.seed % HOSTS as u64 == host as u64 && self.progress() >= 1.0 / 3.0
    }

    /// Appends a line to `faults.log`, with a timestamp as in the daemons' logs.
    pub(crate) fn note(&self, text: &str) {
        let _best_effort =
            (&self.journal).write_all(format!("{:.6} {text}\n", jiff::Timestamp::now()).as_bytes());
    }

    pub(crate) fn violation(&self, check: Check, message: String) {
        let mut tally = self.tally();
        if tally
            .violations
            .iter()
            .filter(|violation| violation.check == check)
            .count()
            < VIOLATIONS_MAX
        {
            eprintln!("soak: VIOLATION ({check:?}): {message}");
            self.note(&format!("VIOLATION ({check:?}): {message}"));
            tally.violations.push(Violation { check, message });
        }
    }

    /// Fails after Ctrl-C.
    pub(crate) fn check_interrupt(&self) -> Result<()> {
        ensure!(!skep_testkit::stopping(), "interrupted");
        Ok(())
    }

    /// Calls `attempt` until it succeeds. Returns its last error after [`RECOVERY_TIMEOUT`].
    pub(crate) fn eventually<T>(
        &self,
        what: &str,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            self.check_interrupt()?;
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) if began.elapsed() > RECOVERY_TIMEOUT => {
                    bail!("timed out after {RECOVERY_TIMEOUT:?} waiting for {what}: {error:#}")
                }
                Err(error) => {
                    self.note(&format!("waiting for {what}: {error:#}"));
                    std::thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }
}

impl Flag {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn guard(&self) -> FlagGuard<'_> {
        FlagGuard(self)
    }
}

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.set();
    }
}
