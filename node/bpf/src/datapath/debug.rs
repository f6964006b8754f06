//! Debug lines of the programs.

use std::collections::VecDeque;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aya_log::EbpfLogger;
use parking_lot::Mutex;
use skep_abi::ConfigFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::kernel::sys;

/// Lines that are kept for a slow reader. The oldest are dropped first.
const LINES_MAX: usize = 4096;

/// A stream of debug lines. Programs write them while [`crate::Datapath::debug`] is on; one reader
/// at a time.
pub struct DebugLines {
    logger: AsyncFd<EbpfLogger<Sink>>,
    sink: Sink,
    _exclusive: Exclusive,
}

impl std::fmt::Debug for DebugLines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DebugLines").finish_non_exhaustive()
    }
}

impl DebugLines {
    /// Follows the log of a program, which all programs share.
    pub(crate) fn follow(program_id: u32, busy: &Arc<AtomicBool>) -> Result<Self, Error> {
        if busy.swap(true, Ordering::AcqRel) {
            return Err(Error::DebugBusy);
        }

        let exclusive = Exclusive(Arc::clone(busy));
        let sink = Sink::default();
        let logger = EbpfLogger::init_from_id_with_logger(program_id, sink.clone())
            .map_err(|source| Error::DebugLog(Box::new(source)))?;
        // SAFETY: the logger owns its descriptor and keeps it until the registration is dropped.
        let logger = unsafe { AsyncFd::register_with_interest(logger, Interest::READABLE) }
            .map_err(|error| error.into_parts().1)
            .context(|| "watch the eBPF debug log".to_owned())?;
        Ok(Self {
            logger,
            sink,
            _exclusive: exclusive,
        })
    }

    /// The next line.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn next(&mut self) -> Result<String, Error> {
        loop {
            if let Some(line) = self.sink.pop() {
                return Ok(line);
            }
            let mut ready = self
                .logger
                .readable_mut()
                .await
                .context(|| "wait for the eBPF debug log".to_owned())?;
            ready.get_inner_mut().flush();
            ready.clear_ready();
        }
    }
}

impl Datapath {
    /// Switches the programs' debug lines on or off.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn debug(&self, on: bool) -> Result<(), Error> {
        self.set_flag(ConfigFlags::DEBUG, on)
    }

    /// Follows the programs' debug lines, for one reader at a time. Needs a Tokio runtime with I/O.
    ///
    /// # Errors
    /// There is another reader, or the log cannot be opened.
    pub fn debug_lines(&self) -> Result<DebugLines, Error> {
        let programs = Arc::clone(&self.state().programs);
        let info: sys::ProgInfo = sys::info(programs.get("connect4").as_fd())
            .context(|| "inspect program connect4".to_owned())?;
        DebugLines::follow(info.id, &self.has_debug_reader)
    }
}

struct Exclusive(Arc<AtomicBool>);

impl Drop for Exclusive {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

#[derive(Clone, Default)]
struct Sink(Arc<Mutex<VecDeque<String>>>);

impl Sink {
    fn pop(&self) -> Option<String> {
        self.0.lock().pop_front()
    }
}

impl log::Log for Sink {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let mut lines = self.0.lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(format!("{}: {}", record.target(), record.args()));
    }

    fn flush(&self) {}
}
