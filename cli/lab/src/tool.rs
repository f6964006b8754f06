//! External tools that the lab runs. None of them outlives it.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use skep_guard::{Netns, stopping};

/// Interval for checking whether a tool must be stopped.
const TICK: Duration = Duration::from_millis(100);

/// A command line, and its standard input.
pub(crate) struct Batch {
    words: Vec<String>,
    input: String,
}

impl Batch {
    pub(crate) fn new(words: &[&str], input: String) -> Self {
        Self {
            words: words.iter().map(|word| (*word).to_owned()).collect(),
            input,
        }
    }

    /// Runs them in a node, one after the other. Returns how long they took.
    ///
    /// # Errors
    /// A tool is missing, fails or times out, or the lab is interrupted.
    pub(crate) fn run_all(batches: &[Batch], node: &Netns, timeout: Duration) -> Result<Duration> {
        batches.iter().map(|batch| batch.run(node, timeout)).sum()
    }

    fn run(&self, node: &Netns, timeout: Duration) -> Result<Duration> {
        let program = &self.words[0];
        let mut command = node.command(program)?;
        command
            .args(&self.words[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = tie_to_lab(&mut command)
            .spawn()
            .with_context(|| format!("is {program} installed?"))?;
        // From here, because the time to fork depends on the size of this process.
        let began = Instant::now();
        let mut stdin = child.stdin.take().context("no standard input")?;
        let id = child.id();
        let (running, ended) = mpsc::channel::<()>();
        let (output, took) = thread::scope(|scope| {
            // A tool that exits early reports why.
            scope.spawn(move || stdin.write_all(self.input.as_bytes()));
            scope.spawn(move || {
                while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                    if stopping() || began.elapsed() > timeout {
                        signal_group(id, Signal::SIGKILL);
                    }
                }
            });
            let _running = running;
            (child.wait_with_output(), began.elapsed())
        });
        let output = output?;
        ensure!(
            output.status.success() || took < timeout,
            "{program} did not end in {} s (--timeout)",
            timeout.as_secs()
        );
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{program}: {}",
            text.lines().next().unwrap_or("no message")
        );
        Ok(took)
    }
}

/// Gives a command a process group of its own, and lets it die with the thread that starts it, even
/// if the lab is killed.
pub(crate) fn tie_to_lab(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec the closure makes one system call.
    unsafe {
        command
            .process_group(0)
            .pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?))
    }
}

/// Signals a process that was tied to the lab, and its children.
pub(crate) fn signal_group(id: u32, signal: Signal) {
    // They may have ended.
    let _sent = killpg(Pid::from_raw(id as i32), signal);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_says_why() {
        let node = Netns::create(&format!("skr{}-tool", std::process::id())).unwrap();
        let error = |words: &[&str], seconds| {
            let batch = Batch::new(words, "echo wrong rule >&2; exit 1".to_owned());
            Batch::run_all(&[batch], &node, Duration::from_secs(seconds))
                .unwrap_err()
                .to_string()
        };
        assert_eq!(error(&["no-such-tool"], 60), "is no-such-tool installed?");
        assert_eq!(error(&["sh"], 60), "sh: wrong rule");
        assert_eq!(
            error(&["sleep", "600"], 0),
            "sleep did not end in 0 s (--timeout)"
        );
    }
}
