//! Scheduling priority for measurements on a busy machine.

use std::io;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

/// Binds the calling thread to the first CPU with real-time priority. Several such threads take
/// turns.
///
/// # Errors
/// The kernel does not allow it.
pub fn take_cpu() -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(0)?;
    sched_setaffinity(Pid::from_raw(0), &cpus).context("pin a thread")?;
    let priority = libc::sched_param { sched_priority: 1 };
    // SAFETY: the parameter lives until the call returns.
    let ret = unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const priority) };
    ensure!(ret == 0, "set real-time priority: {}", io::Error::last_os_error());
    Ok(())
}
