//! Child processes that end with their guard, and waiting with a timeout.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A child process. Dropping it sends SIGTERM, then SIGKILL if it does not end in time.
pub struct Process {
    child: Child,
    grace: Duration,
}

impl Process {
    /// Starts `command`.
    ///
    /// # Errors
    /// The command cannot be started.
    pub fn spawn(command: &mut Command, grace: Duration) -> Result<Process> {
        let child = command
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?;
        Ok(Process { child, grace })
    }

    /// Its process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The child.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process has already ended.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(self.pid()?, signal).with_context(|| format!("signal process {}", self.child.id()))
    }

    /// Its exit status, if it has ended.
    ///
    /// # Errors
    /// Waiting for the child fails.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("wait for child")
    }

    /// Sends SIGTERM, then SIGKILL if it does not end in time.
    ///
    /// # Errors
    /// The child cannot be killed or reaped.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        if let Some(status) = self.try_wait()? {
            return Ok(status);
        }
        self.signal(Signal::SIGTERM)?;
        if wait_until("the child to exit", self.grace, || {
            Ok(self.child.try_wait()?.is_some())
        })
        .is_err()
        {
            self.child.kill().context("kill child")?;
        }
        self.child.wait().context("wait for child")
    }

    fn pid(&self) -> Result<Pid> {
        Ok(Pid::from_raw(
            i32::try_from(self.child.id()).context("process id")?,
        ))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::warn!(pid = self.child.id(), %error, "failed to stop process");
        }
    }
}

/// Distinct loopback TCP ports for servers that cannot choose their own.
///
/// Each has a connection in `TIME_WAIT`. For 60 seconds, Linux thus assigns it to no other socket,
/// but a server can bind it with `SO_REUSEADDR`, which Rust and Go set on listeners.
///
/// # Errors
/// Binding a socket fails.
pub fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let mut ports = [0; N];
    for port in &mut ports {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("find a free port")?;
        let address = listener.local_addr()?;
        let _client = TcpStream::connect(address).context("reserve a free port")?;
        // The side that closes first enters `TIME_WAIT`.
        drop(listener.accept().context("reserve a free port")?);
        *port = address.port();
    }
    Ok(ports)
}

/// Checks `condition` every 20 ms until it is true. In a long wait, a slow check such as kubectl is
/// followed by a pause of up to a second, so that it does not keep a CPU busy.
///
/// # Errors
/// An error of the condition, or a timeout after `bound`, which names `what`.
pub fn wait_until(
    what: &str,
    bound: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let start = Instant::now();
    loop {
        let check = Instant::now();
        if condition()? {
            return Ok(());
        }
        if start.elapsed() > bound {
            bail!("timed out after {} s waiting for {what}", bound.as_secs());
        }
        let pause = check
            .elapsed()
            .saturating_mul(3)
            .min(start.elapsed().checked_div(4).unwrap_or_default());
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_secs(1)));
    }
}
