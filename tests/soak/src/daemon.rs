//! One server or node daemon: kills and restarts it, fills its disk, sets its clock, and follows
//! its log.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kube::config::{KubeConfigOptions, Kubeconfig};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use skep_testkit::Disk;

use crate::report::Check;
use crate::run::Run;
use crate::trend;

/// The delay before a daemon that exited by itself is restarted, as a service manager would.
const RESTART_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Server,
    Node,
}

#[derive(Clone, Copy)]
enum State {
    Killed,
    Exited(Instant),
    Starting(Pid),
    Up(Pid),
}

pub(crate) struct Daemon<'a> {
    run: &'a Run,
    pub(crate) role: Role,
    pub(crate) host: usize,
    pub(crate) name: &'a str,
    state: State,
    disk: Disk,
    /// The bytes that stay free while the disk is kept full.
    full_at: Option<u64>,
    /// Whether the disk was full at any time since this process started.
    was_full: bool,
    log: BufReader<File>,
    /// The start of a line that the daemon has not finished writing.
    partial_line: Vec<u8>,
    last_line: String,
}

impl<'a> Daemon<'a> {
    /// Adopts a daemon that the fleet has started.
    pub(crate) fn adopt(run: &'a Run, role: Role, host: usize) -> Result<Self> {
        let name = if role == Role::Server {
            &run.servers[host]
        } else {
            &run.nodes[host]
        };
        let fleet = run.fleet();
        Ok(Self {
            run,
            role,
            host,
            name,
            state: State::Starting(Pid::from_raw(fleet.node_pid(name)?)),
            disk: fleet.disk(name)?,
            full_at: None,
            was_full: false,
            log: BufReader::new(File::open(fleet.log_path(name))?),
            partial_line: Vec::new(),
            last_line: String::new(),
        })
    }

    /// Whether the process has logged that its startup is complete.
    pub(crate) fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    /// Sends SIGKILL, unless the run has had all its kills. [`Daemon::reap`] must follow.
    pub(crate) fn kill(&mut self) -> Result<bool> {
        let (State::Starting(pid) | State::Up(pid)) = self.state else {
            return Ok(false);
        };
        let mut tally = self.run.tally();
        if tally.kills() >= self.run.kills_wanted {
            return Ok(false);
        }
        kill(pid, Signal::SIGKILL).with_context(|| format!("kill {}", self.name))?;
        *(if self.role == Role::Server {
            &mut tally.server_kills
        } else {
            &mut tally.node_kills
        }) += 1;
        tally.kills_during_startup += u32::from(!self.is_up());
        self.run.note(&format!("kill {}", self.name));
        Ok(true)
    }

    /// Waits for the end of a killed process.
    pub(crate) fn reap(&mut self) -> Result<()> {
        let (State::Starting(pid) | State::Up(pid)) = self.state else {
            return Ok(());
        };
        let status = waitpid(pid, None)?;
        self.ended(
            status,
            matches!(status, WaitStatus::Signaled(_, Signal::SIGKILL, _)),
        )?;
        self.state = State::Killed;
        Ok(())
    }

    /// Starts the daemon, unless it is running.
    pub(crate) fn start(&mut self) -> Result<()> {
        if matches!(self.state, State::Starting(_) | State::Up(_)) {
            return Ok(());
        }
        self.run.note(&format!("start {}", self.name));
        let mut fleet = self.run.fleet();
        match self.role {
            Role::Server => fleet.spawn_server(self.name, &[])?,
            Role::Node => fleet.start_node(self.name, &[])?,
        }
        self.state = State::Starting(Pid::from_raw(fleet.node_pid(self.name)?));
        self.was_full = self.full_at.is_some();
        Ok(())
    }

    pub(crate) fn fill_disk(&mut self, free_bytes: u64) -> Result<()> {
        let name = self.name;
        self.run.note(&format!(
            "fill the disk of {name}, except for {free_bytes} bytes"
        ));
        self.full_at = Some(free_bytes);
        self.was_full = true;
        self.disk.fill_leaving(free_bytes)
    }

    pub(crate) fn set_clock(&self, offset_s: i64) -> Result<()> {
        self.run
            .note(&format!("set the clock of {} to {offset_s:+} s", self.name));
        self.run.fleet().clock(self.name)?.set(offset_s)
    }

    pub(crate) fn free_disk(&mut self) -> Result<()> {
        self.run.note(&format!("free the disk of {}", self.name));
        self.full_at = None;
        self.disk.free()
    }

    /// Reads the log, notices an exit, restarts the daemon after one, and keeps a full disk full.
    pub(crate) fn poll(&mut self) -> Result<()> {
        if let Some(free_bytes) = self.full_at {
            self.disk.fill_leaving(free_bytes)?;
        }
        match self.state {
            State::Exited(at) if at.elapsed() >= RESTART_DELAY => self.start(),
            State::Killed | State::Exited(_) => Ok(()),
            State::Starting(pid) | State::Up(pid) => {
                match waitpid(pid, Some(WaitPidFlag::WNOHANG))? {
                    WaitStatus::StillAlive if self.read_log()? => self.came_up(pid),
                    WaitStatus::StillAlive => Ok(()),
                    status => self.ended(status, false),
                }
            }
        }
    }

    fn ended(&mut self, status: WaitStatus, was_killed: bool) -> Result<()> {
        self.state = State::Exited(Instant::now());
        if self.role == Role::Server {
            self.run.clients()[self.host] = None;
        }
        self.read_log()?;
        if was_killed {
            return Ok(());
        }
        let message = format!(
            "{} exited by itself ({status:?}): {}",
            self.name, self.last_line
        );
        // The store cannot continue without its log. Nothing else may stop a daemon.
        if self.role == Role::Server
            && self.was_full
            && self.last_line.to_lowercase().contains("no space")
        {
            self.run.note(&message);
            self.run.tally().stops_on_full_disk += 1;
        } else {
            self.run.violation(Check::Daemons, message);
        }
        Ok(())
    }

    /// Reads new lines, and returns whether one of them reports the end of the startup.
    fn read_log(&mut self) -> Result<bool> {
        let marker = if self.role == Role::Server {
            "control plane is up"
        } else {
            "node is up"
        };
        let mut is_up = false;
        while self.log.read_until(b'\n', &mut self.partial_line)? > 0
            && self.partial_line.ends_with(b"\n")
        {
            self.last_line = String::from_utf8_lossy(&std::mem::take(&mut self.partial_line))
                .trim()
                .to_owned();
            is_up |= self.last_line.contains(marker);
            if self.last_line.contains("panicked") {
                self.run
                    .violation(Check::Daemons, format!("{}: {}", self.name, self.last_line));
            }
        }
        Ok(is_up)
    }

    fn came_up(&mut self, pid: Pid) -> Result<()> {
        self.state = State::Up(pid);
        self.run.note(&format!("{} is up", self.name));
        trend::sample_started(self.run, self.role, pid.as_raw());
        if self.role == Role::Server {
            // Each process listens on another port.
            let kubeconfig = Kubeconfig::read_from(self.run.fleet().kubeconfig(self.name))?;
            let client = self.run.runtime.block_on(async {
                let mut config =
                    kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
                        .await?;
                // A retry would hide that the outcome of the first attempt is unknown.
                config.default_retry = false;
                anyhow::Ok(kube::Client::try_from(config)?)
            })?;
            self.run.clients()[self.host] = Some(client);
        }
        Ok(())
    }
}
