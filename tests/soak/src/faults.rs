//! Chooses and injects faults. Four lanes run concurrently: one for the control plane and the
//! network, and one for each node. A lane waits for its daemons to recover before its next fault.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::daemon::{Daemon, Role};
use crate::run::{HOSTS, RECOVERY_TIMEOUT, Run};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a killed daemon stays down.
const DOWN_MS: Range<u64> = 0..1000;
/// When a daemon is killed again after its start.
const STARTUP_MS: Range<u64> = 0..1500;
/// How long the servers, or a node, work between two faults.
const SERVERS_UP_MS: Range<u64> = 0..2000;
const NODE_UP_MS: Range<u64> = 0..10_000;
const PARTITION_MS: Range<u64> = 2000..12_000;
const FULL_DISK_MS: Range<u64> = 2000..12_000;

pub(crate) struct Lane<'a> {
    run: &'a Run,
    /// All servers, or one node.
    daemons: Vec<Daemon<'a>>,
    rng: StdRng,
}

impl<'a> Lane<'a> {
    pub(crate) fn all(run: &'a Run) -> Result<Vec<Self>> {
        let servers = (0..HOSTS)
            .map(|host| Daemon::adopt(run, Role::Server, host))
            .collect::<Result<_>>()?;
        let mut lanes = vec![Lane {
            run,
            daemons: servers,
            rng: run.rng("servers"),
        }];
        for host in 0..HOSTS {
            let daemons = vec![Daemon::adopt(run, Role::Node, host)?];
            lanes.push(Lane {
                run,
                daemons,
                rng: run.rng(&format!("node {host}")),
            });
        }
        lanes.iter_mut().try_for_each(Lane::poll)?;
        Ok(lanes)
    }

    /// Injects faults until the run has had all its kills. An error stops the other lanes too.
    pub(crate) fn inject(&mut self) -> Result<()> {
        let _stops_others = self.run.aborted.guard();
        while self.run.progress() < 1.0 && !self.run.aborted.is_set() {
            match self.daemons[0].role {
                Role::Server => self.server_fault()?,
                Role::Node => self.node_fault()?,
            }
            self.recover()?;
        }
        Ok(())
    }

    pub(crate) fn poll(&mut self) -> Result<()> {
        self.run.check_interrupt()?;
        self.daemons.iter_mut().try_for_each(Daemon::poll)
    }

    fn server_fault(&mut self) -> Result<()> {
        self.pause(SERVERS_UP_MS)?;
        let exposed: Vec<usize> = (0..HOSTS)
            .filter(|host| !self.run.is_spared(*host))
            .collect();
        let victim = exposed[self.rng.random_range(0..exposed.len())];
        match self.rng.random_range(0..100) {
            0..6 => self.partition(),
            6..12 => self.full_disk(victim),
            // The quorum is lost, and only what was on disk survives.
            12..27 => {
                self.run.tally().quorum_losses += 1;
                self.restart(&exposed)
            }
            _ => self.restart(&[victim]),
        }
    }

    fn node_fault(&mut self) -> Result<()> {
        self.pause(NODE_UP_MS)?;
        match self.rng.random_range(0..100) {
            0..8 => self.full_disk(0),
            _ => self.restart(&[0]),
        }
    }

    /// Kills daemons at the same moment and starts them again. Some are killed again while they
    /// start. Spared daemons are skipped.
    fn restart(&mut self, victims: &[usize]) -> Result<()> {
        loop {
            let mut killed = Vec::new();
            for &victim in victims {
                let daemon = &mut self.daemons[victim];
                if !self.run.is_spared(daemon.host) && daemon.kill()? {
                    killed.push(victim);
                }
            }
            killed
                .iter()
                .try_for_each(|&victim| self.daemons[victim].reap())?;
            self.pause(DOWN_MS)?;
            killed
                .iter()
                .try_for_each(|&victim| self.daemons[victim].start())?;
            if !self.rng.random_bool(0.2) {
                return Ok(());
            }
            self.pause(STARTUP_MS)?;
        }
    }

    /// Cuts a host off from one or both of the others. Its server may restart meanwhile.
    fn partition(&mut self) -> Result<()> {
        let host = self.rng.random_range(0..HOSTS);
        let peers = self.rng.random_range(1..HOSTS);
        self.run.tally().partitions += 1;
        for peer in (1..=peers).map(|offset| (host + offset) % HOSTS) {
            let a = &self.run.nodes[host];
            let b = &self.run.nodes[peer];
            self.run.note(&format!("cut {a} from {b}"));
            self.run.fleet().cut(a, b)?;
        }
        self.endure(host, PARTITION_MS)?;
        self.run.note("heal");
        self.run.fleet().heal()
    }

    /// Fills a daemon's disk. The daemon may restart meanwhile.
    fn full_disk(&mut self, victim: usize) -> Result<()> {
        self.daemons[victim].fill_disk()?;
        self.endure(victim, FULL_DISK_MS)?;
        self.daemons[victim].free_disk()
    }

    /// Lets a fault last, and in half of the cases restarts a daemon in the middle of it.
    fn endure(&mut self, victim: usize, duration_ms: Range<u64>) -> Result<()> {
        let half = duration_ms.start / 2..duration_ms.end / 2;
        self.pause(half.clone())?;
        if self.rng.random_bool(0.5) {
            self.restart(&[victim])?;
        }
        self.pause(half)
    }

    /// Waits until each daemon is up, and each server has acknowledged a further write.
    fn recover(&mut self) -> Result<()> {
        let began = Instant::now();
        let before = self.run.tally().acknowledged_by_server;
        loop {
            self.poll()?;
            let now = self.run.tally().acknowledged_by_server;
            let serves = |daemon: &Daemon<'_>| {
                daemon.role == Role::Node || now[daemon.host] > before[daemon.host]
            };
            let Some(late) = self
                .daemons
                .iter()
                .find(|daemon| !daemon.is_up() || !serves(daemon))
            else {
                break;
            };
            ensure!(
                began.elapsed() < RECOVERY_TIMEOUT,
                "{} did not recover in {RECOVERY_TIMEOUT:?}",
                late.name
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        let mut tally = self.run.tally();
        tally.longest_recovery_s = tally.longest_recovery_s.max(began.elapsed().as_secs_f64());
        Ok(())
    }

    fn pause(&mut self, duration_ms: Range<u64>) -> Result<()> {
        let began = Instant::now();
        let duration = Duration::from_millis(self.rng.random_range(duration_ms));
        while began.elapsed() < duration {
            std::thread::sleep(POLL_INTERVAL.min(duration.saturating_sub(began.elapsed())));
            self.poll()?;
        }
        Ok(())
    }
}
