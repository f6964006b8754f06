//! Enlarges maps in the background for a large write, so that other namespaces do not wait for the
//! verifier (ADR 331).

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use skep_bpf::{Datapath, Room};

/// After a failure, large writes enlarge maps themselves for this long.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The thread that enlarges maps, if there is one. Dropping this waits for it.
pub(super) struct Growth {
    datapath: Arc<Datapath>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
    failed_at: Option<Instant>,
}

impl Growth {
    pub(super) fn new(datapath: Arc<Datapath>) -> Self {
        Self {
            datapath,
            thread: None,
            failed_at: None,
        }
    }

    /// Whether a step may be written now. If not, room is being made for `rest`, which includes it.
    pub(super) fn ensure_room(&mut self, step: Room, rest: Room) -> bool {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            let panicked = |_| Err(anyhow::anyhow!("the thread has panicked"));
            if let Err(error) = thread.join().unwrap_or_else(panicked) {
                self.fail(&error);
            }
        }
        let has_failed = self.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER);
        if has_failed || self.datapath.has_room(step) {
            return true;
        }

        if self.thread.is_none() {
            let datapath = Arc::clone(&self.datapath);
            let builder = std::thread::Builder::new().name("map-growth".to_owned());
            match builder.spawn(move || Ok(datapath.reserve(rest)?)) {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => self.fail(&error.into()),
            }
        }
        false
    }

    fn fail(&mut self, error: &anyhow::Error) {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to resize maps in the background; other Services may wait for a resize"
        );
        self.failed_at = Some(Instant::now());
    }
}

impl Drop for Growth {
    fn drop(&mut self) {
        // The thread attaches programs, which must not happen after the node has stopped.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}
