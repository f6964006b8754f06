//! Starts and stops the daemons as systemd units or, without systemd, as background processes.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{BINARY, output, remove, write};

/// Log directory for daemons that run without systemd.
pub(super) const LOG_DIR: &str = "/var/log/skep";
pub(super) const RUN_DIR: &str = "/run/skep";

/// The same as systemd's stop timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const STOP_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Daemon {
    Server,
    Node,
}

/// A process, identified by PID and start time because PIDs are reused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    start_ticks: u64,
}

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether a systemd unit is running.
pub(super) fn is_active(unit: &str) -> bool {
    has_systemd() && systemctl(&["is-active", unit]).is_ok()
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Daemon::Server {
            "skep-server"
        } else {
            "skep-node"
        })
    }
}

impl Daemon {
    /// A machine's daemons, in start order.
    pub(super) fn installed(has_server: bool, has_node: bool) -> impl Iterator<Item = Self> {
        has_server
            .then_some(Daemon::Server)
            .into_iter()
            .chain(has_node.then_some(Daemon::Node))
    }

    /// Enables the systemd unit. Writes the unit file, unless the package provides it.
    pub(super) fn enable(self) -> Result<()> {
        let packaged = fs::read_to_string(format!("/lib/systemd/system/{self}.service"));
        if packaged.is_ok_and(|text| text == self.unit()) {
            remove(self.unit_path())?;
        } else {
            write(self.unit_path(), self.unit().as_bytes(), 0o644)?;
        }
        systemctl(&["daemon-reload"])?;
        systemctl(&["reenable", &self.to_string()]).map(drop)
    }

    /// Stops the daemon, and removes its unit and drop-ins.
    pub(super) fn disable(self) -> Result<()> {
        self.stop()?;
        remove(format!(
            "/etc/systemd/system/multi-user.target.wants/{self}.service"
        ))?;
        remove(self.unit_path().with_added_extension("d"))?;
        remove(self.unit_path())?;
        if has_systemd() {
            systemctl(&["daemon-reload"]).map(drop)
        } else {
            Ok(())
        }
    }

    /// Restarts or starts the daemon. Returns `None` if it exited immediately.
    pub(super) fn restart(self) -> Result<Option<Process>> {
        if has_systemd() {
            return self.restart_unit();
        }
        self.stop()?;
        fs::create_dir_all(LOG_DIR).with_context(|| format!("create {LOG_DIR}"))?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(self.log_path());
        let log = log.with_context(|| format!("open {}", self.log_path()))?;
        let mut command = Command::new(BINARY);
        command
            .args(self.arguments())
            .current_dir("/")
            .env_remove("SKEP_TOKEN");
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // SAFETY: setsid is async-signal-safe, and the closure owns nothing.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        let child = command.spawn().with_context(|| format!("start {BINARY}"))?;
        let process = Process::of(child.id().try_into()?);
        if let Some(Process { pid, start_ticks }) = process {
            write(
                self.pid_path(),
                format!("{pid}\n{start_ticks}\n").as_bytes(),
                0o644,
            )?;
        }
        Ok(process)
    }

    /// `systemctl restart` would wait for readiness without a timeout.
    fn restart_unit(self) -> Result<Option<Process>> {
        self.stop()?;
        systemctl(&["start", "--no-block", &self.to_string()])?;
        let began = Instant::now();
        loop {
            let state = systemctl(&["show", "--property=SubState", "--value", &self.to_string()])?;
            // A start job may be waiting for the network.
            if !matches!(state.trim(), "dead" | "failed") || began.elapsed() > STOP_TIMEOUT {
                return self.process();
            }
            std::thread::sleep(STOP_INTERVAL);
        }
    }

    pub(super) fn process(self) -> Result<Option<Process>> {
        if has_systemd() {
            let pid = systemctl(&["show", "--property=MainPID", "--value", &self.to_string()])?;
            return Ok(pid.trim().parse().ok().and_then(Process::of));
        }
        let recorded = || {
            let text = fs::read_to_string(self.pid_path()).ok()?;
            let (pid, start_ticks) = text.trim().split_once('\n')?;
            Some(Process {
                pid: pid.parse().ok()?,
                start_ticks: start_ticks.parse().ok()?,
            })
        };
        Ok(recorded().filter(|process| process.is_running()))
    }

    /// The command that shows the daemon's log. The node leaves its unit's cgroup, so the journal
    /// can only match its lines by identifier.
    pub(super) fn log_command(self) -> String {
        if has_systemd() {
            format!("journalctl -t {self}")
        } else {
            format!("tail {}", self.log_path())
        }
    }

    /// The last line of the daemon's log.
    pub(super) fn last_log_line(self) -> String {
        let text = if has_systemd() {
            let _ = output(Command::new("journalctl").arg("--sync"));
            output(Command::new("journalctl").args([
                "--lines=1",
                "--output=cat",
                "-t",
                &self.to_string(),
            ]))
        } else {
            output(Command::new("tail").args(["-n", "1", &self.log_path()]))
        };
        text.unwrap_or_default().trim().to_owned()
    }

    fn stop(self) -> Result<()> {
        if has_systemd() {
            // Stop the unit even without a process: systemd may be about to restart it.
            let state = systemctl(&[
                "show",
                "--property=ActiveState",
                "--value",
                &self.to_string(),
            ])?;
            return if state.trim() == "inactive" {
                Ok(())
            } else {
                systemctl(&["stop", &self.to_string()]).map(drop)
            };
        }
        let Some(process) = self.process()? else {
            return Ok(());
        };
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            if process.is_running() {
                // An error means that the process has just exited.
                let _ = kill(Pid::from_raw(process.pid), signal);
            }
            let began = Instant::now();
            while process.is_running() && began.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(STOP_INTERVAL);
            }
        }
        ensure!(
            !process.is_running(),
            "{self} (pid {}) did not exit",
            process.pid
        );
        remove(self.pid_path())
    }

    fn unit(self) -> &'static str {
        match self {
            Daemon::Server => include_str!("../../../deploy/systemd/skep-server.service"),
            Daemon::Node => include_str!("../../../deploy/systemd/skep-node.service"),
        }
    }

    /// The arguments from the unit file, so that the daemon runs the same way without systemd.
    fn arguments(self) -> impl Iterator<Item = &'static str> {
        let line = self
            .unit()
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart=")?.strip_prefix(BINARY));
        line.expect("each unit starts the binary")
            .split_whitespace()
    }

    fn unit_path(self) -> PathBuf {
        format!("/etc/systemd/system/{self}.service").into()
    }

    fn log_path(self) -> String {
        format!("{LOG_DIR}/{self}.log")
    }

    fn pid_path(self) -> String {
        format!("{RUN_DIR}/{self}.pid")
    }
}

impl Process {
    /// Returns `None` if the process has exited. `fields` starts at field 3 of `proc_pid_stat(5)`.
    fn of(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let state = *fields.first()?;
        let threads = *fields.get(17)?;
        let start_ticks = fields.get(19)?.parse().ok()?;
        // A zombie's last thread may still hold files and ports.
        (state != "Z" || threads != "1").then_some(Process { pid, start_ticks })
    }

    pub(super) fn is_running(self) -> bool {
        Process::of(self.pid) == Some(self)
    }

    /// Whether the process runs the currently installed binary.
    pub(super) fn runs_installed_binary(self) -> bool {
        let file = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        file(&format!("/proc/{}/exe", self.pid)) == file(BINARY)
    }
}

pub(super) fn systemctl(words: &[&str]) -> Result<String> {
    output(Command::new("systemctl").args(words))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn units_start_the_daemons_with_the_installed_settings() {
        for daemon in [Daemon::Server, Daemon::Node] {
            let mut words: Vec<&str> = ["skep"].into_iter().chain(daemon.arguments()).collect();
            assert!(
                words.contains(&crate::config::PATH)
                    && daemon.unit().contains(crate::host::ENVIRONMENT)
            );
            assert_eq!(words.contains(&"--keep"), daemon == Daemon::Node);
            words.push("--join=https://192.0.2.1:6443");
            assert!(crate::Args::try_parse_from(words).is_ok(), "{daemon}");
        }
    }

    /// Skep 0.2 turns off the watchdog of a binary whose help lacks this word.
    #[test]
    fn the_help_says_that_readiness_is_reported() {
        let help = crate::Args::try_parse_from(["skep", "node", "--help"])
            .err()
            .unwrap()
            .to_string();
        assert!(help.contains(crate::systemd::NOTIFY_SOCKET), "{help}");
    }

    #[test]
    fn a_reused_pid_is_detected() {
        let own = Process::of(std::process::id().try_into().unwrap()).unwrap();
        assert!(own.is_running());
        assert!(
            !Process {
                start_ticks: own.start_ticks + 1,
                ..own
            }
            .is_running()
        );
    }
}
