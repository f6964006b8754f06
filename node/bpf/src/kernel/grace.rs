//! Waits for RCU grace periods in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};

use crate::kernel::sys;

/// Tells which numbered writes all running programs have seen. Its thread starts with the first
/// write, and ends when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct GracePeriods {
    written: Arc<AtomicU64>,
    settled: Arc<AtomicU64>,
    wake: Option<SyncSender<()>>,
}

impl GracePeriods {
    /// The number of the last write that a grace period has followed.
    pub(crate) fn settled(&self) -> u64 {
        self.settled.load(SeqCst)
    }

    /// Records that the writes up to `number` are in the kernel.
    pub(crate) fn written(&mut self, number: u64) {
        if self.written.swap(number, SeqCst) != number {
            self.wake = self.wake.take().or_else(|| self.spawn());
            // If the channel is full, the thread will wake anyway and read the new number.
            let _is_pending = self.wake.as_ref().map(|wake| wake.try_send(()));
        }
    }

    /// After a failure, writes do not settle until the next one. Their rows are then not reused.
    fn spawn(&self) -> Option<SyncSender<()>> {
        let written = Arc::clone(&self.written);
        let settled = Arc::clone(&self.settled);
        let (wake, woken) = sync_channel(1);
        let run = move || {
            for () in woken {
                let number = written.load(SeqCst);
                if sys::grace_period().is_ok() {
                    settled.store(number, SeqCst);
                }
            }
        };

        std::thread::Builder::new()
            .name("grace-periods".to_owned())
            .spawn(run)
            .ok()
            .map(|_| wake)
    }
}
