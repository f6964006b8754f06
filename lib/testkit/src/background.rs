//! Daemons that outlive the process that started them.

use std::fs::{self, OpenOptions};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::wait_until;

/// A background process. Its start time distinguishes it from a later process with the same pid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BackgroundProcess {
    pid: i32,
    started_ticks: u64,
}

impl BackgroundProcess {
    /// Starts it in its own session, so that it keeps running when the terminal closes.
    pub(crate) fn spawn(mut command: Command, log: &Path) -> Result<Self> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .context("open the log")?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let own_session = || {
            nix::unistd::setsid()
                .map(|_| ())
                .map_err(std::io::Error::from)
        };
        // SAFETY: between fork and exec the closure makes one system call.
        unsafe { command.pre_exec(own_session) };
        let child = command
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?;
        Self::of(child.id())
    }

    pub(crate) fn of(pid: u32) -> Result<Self> {
        let pid = i32::try_from(pid).context("process id")?;
        let (_, started_ticks) = stat(pid).context("the process ended immediately")?;
        Ok(Self { pid, started_ticks })
    }

    pub(crate) fn pid(&self) -> i32 {
        self.pid
    }

    pub(crate) fn is_alive(&self) -> bool {
        // Reaps it if it is a child of this process.
        let _ = waitpid(Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
        // The main thread can be a zombie while other threads still hold the sockets.
        let has_threads = || {
            fs::read_dir(format!("/proc/{}/task", self.pid)).is_ok_and(|tasks| tasks.count() > 1)
        };
        stat(self.pid).is_some_and(|(state, started)| {
            started == self.started_ticks && (state != 'Z' || has_threads())
        })
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        if self.is_alive() {
            kill(Pid::from_raw(self.pid), signal)
                .with_context(|| format!("signal process {}", self.pid))?;
        }
        Ok(())
    }
}

/// Sends SIGTERM, then SIGKILL to the processes that have not exited after `grace`.
pub(crate) fn stop(processes: &[&BackgroundProcess], grace: Duration) -> Result<()> {
    let signal_all = |signal| {
        processes
            .iter()
            .for_each(|process| drop(process.signal(signal)));
        wait_until("the processes to exit", grace, || {
            Ok(processes.iter().all(|process| !process.is_alive()))
        })
    };
    signal_all(Signal::SIGTERM).or_else(|_| signal_all(Signal::SIGKILL))
}

/// The state and the start time of a process, fields 3 and 22 of its `stat`. The command's name
/// before them may contain any character.
fn stat(pid: i32) -> Option<(char, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    Some((
        fields.next()?.chars().next()?,
        fields.nth(18)?.parse().ok()?,
    ))
}
