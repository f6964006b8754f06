//! Chooses and injects faults. Four lanes run concurrently: one for the control plane and the
//! network, and one for each node. A lane waits for its daemons to recover before its next fault.
//!
//! A read-only store and a jump of the servers' clocks overlap with no other fault, so that the
//! announced address must answer throughout.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::daemon::{Daemon, Role};
use crate::guarantees;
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
/// Longer than a takeover of an address and its announcement together.
const ALONE_MS: Range<u64> = 8000..25_000;
const CLOCK_JUMP_MS: Range<u64> = 2000..25_000;
const PROBE_INTERVAL_MS: Range<u64> = 400..600;

const YEARS_S: i64 = 3 * 365 * 24 * 3600;
const CLOCK_OFFSETS_S: [i64; 4] = [YEARS_S, -YEARS_S, 86_400, -86_400];
/// With this much free space, a store takes only Leases, revocations and deletions.
const RESERVE_BYTES: u64 = 40 << 20;
/// Every run begins with these.
const ALONE: [Alone; 4] = [
    Alone::ReadOnlyStore(RESERVE_BYTES),
    Alone::ClockJump(YEARS_S),
    Alone::ReadOnlyStore(0),
    Alone::ClockJump(-YEARS_S),
];

/// A fault of all servers.
#[derive(Clone, Copy, Debug)]
enum Alone {
    /// With the free bytes of their disks.
    ReadOnlyStore(u64),
    /// With the offset in seconds.
    ClockJump(i64),
}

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
        let run = self.run;
        let is_server = self.daemons[0].role == Role::Server;
        let mut first = ALONE.into_iter().filter(|_| is_server);
        while run.progress() < 1.0 && !run.aborted.is_set() {
            self.pause(if is_server { SERVERS_UP_MS } else { NODE_UP_MS })?;
            let by_chance = ALONE
                .get(self.rng.random_range(0..100))
                .filter(|_| is_server);
            if let Some(fault) = first.next().or(by_chance.copied()) {
                let _alone = run.faults.write();
                self.alone(fault)?;
                continue;
            }

            let _overlapping = run.faults.read();
            if is_server {
                self.server_fault()?;
            } else {
                self.node_fault()?;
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
            27..32 => self.clock_jump(victim),
            _ => self.restart(&[victim]),
        }
    }

    fn node_fault(&mut self) -> Result<()> {
        match self.rng.random_range(0..100) {
            0..8 => self.full_disk(0),
            8..20 => self.clock_jump(0),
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
        self.run.tally().full_disks += 1;
        self.daemons[victim].fill_disk(0)?;
        self.endure(victim, FULL_DISK_MS)?;
        self.daemons[victim].free_disk()
    }

    /// Sets a daemon's clock wrong for a while. The daemon may restart meanwhile.
    fn clock_jump(&mut self, victim: usize) -> Result<()> {
        self.run.tally().clock_jumps += 1;
        let offset_s = CLOCK_OFFSETS_S[self.rng.random_range(0..CLOCK_OFFSETS_S.len())];
        self.daemons[victim].set_clock(offset_s)?;
        self.endure(victim, CLOCK_JUMP_MS)?;
        self.daemons[victim].set_clock(0)
    }

    /// Injects a fault into all servers, and checks what it must not destroy.
    fn alone(&mut self, fault: Alone) -> Result<()> {
        let name = format!("{fault:?}");
        guarantees::wait_for_address(self.run)?;
        match fault {
            Alone::ReadOnlyStore(free_bytes) => {
                self.run.tally().read_only_stores += 1;
                let fill = |daemon: &mut Daemon<'_>| daemon.fill_disk(free_bytes);
                self.daemons.iter_mut().try_for_each(fill)?;
                self.probe_address(&name)?;
                self.daemons.iter_mut().try_for_each(Daemon::free_disk)?;
            }
            Alone::ClockJump(offset_s) => {
                self.run.tally().clock_jumps += 1;
                self.daemons
                    .iter()
                    .try_for_each(|it| it.set_clock(offset_s))?;
                // A server that starts looks at every object again.
                let victim = self.rng.random_range(0..HOSTS);
                self.restart(&[victim])?;
                self.probe_address(&name)?;
                self.daemons.iter().try_for_each(|it| it.set_clock(0))?;
            }
        }
        self.recover()?;
        guarantees::check_revocation(self.run, &name)
    }

    fn probe_address(&mut self, fault: &str) -> Result<()> {
        let began = Instant::now();
        let duration = Duration::from_millis(self.rng.random_range(ALONE_MS));
        while began.elapsed() < duration {
            guarantees::check_address(self.run, fault);
            self.pause(PROBE_INTERVAL_MS)?;
        }
        Ok(())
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
