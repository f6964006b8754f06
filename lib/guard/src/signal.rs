//! Handles termination signals, so that guards can remove what they created.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

static STOP: AtomicBool = AtomicBool::new(false);

/// From now on, SIGINT, SIGTERM and SIGHUP do not end the process. They only make [`stopping`]
/// true. Under `nohup`, SIGHUP stays ignored.
///
/// # Errors
/// A signal handler cannot be installed.
pub fn stop_on_signals() -> Result<()> {
    extern "C" fn stop(_: i32) {
        STOP.store(true, Ordering::Relaxed);
    }
    let action = SigAction::new(
        SigHandler::Handler(stop),
        SaFlags::SA_RESTART,
        SigSet::empty(),
    );
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        // SAFETY: the handler only stores to an atomic.
        let former = unsafe { sigaction(signal, &action) }.context("handle signals")?;
        if signal == Signal::SIGHUP && matches!(former.handler(), SigHandler::SigIgn) {
            // SAFETY: no handler runs.
            unsafe { sigaction(signal, &former) }.context("ignore SIGHUP")?;
        }
    }
    Ok(())
}

/// Whether a termination signal has arrived.
#[must_use]
pub fn stopping() -> bool {
    STOP.load(Ordering::Relaxed)
}
