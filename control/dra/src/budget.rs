//! The work that one scheduling attempt can do on all nodes together.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::allocator::Error;

/// The CEL cost of a pod's device selectors in one scheduling attempt, in addition to that for each
/// device. Beyond it, the pod is not scheduled.
#[doc(alias = "limit")]
const BASE_COST_MAX: u64 = 2_000_000;
/// The CEL cost that a pod's device selectors can add for each device of each node that is tried.
#[doc(alias = "limit")]
const DEVICE_COST_MAX: u64 = 2_000;
/// The CEL cost and the steps of the device search in one scheduling attempt, in a cluster of any
/// size. Beyond it, the pod is not scheduled.
#[doc(alias = "limit")]
pub(crate) const ATTEMPT_COST_MAX: u64 = 100_000_000;

/// Grows with the devices that are tried. Once exceeded, it stays so.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    added: AtomicU64,
    spent: AtomicU64,
}

impl Budget {
    pub(crate) fn add_devices(&self, devices: usize) {
        self.added
            .fetch_add(devices as u64 * DEVICE_COST_MAX, Relaxed);
    }

    /// Steps count only against the total, since ordinary claims need many on a nearly full node.
    pub(crate) fn spend_steps(&self, steps: u64) -> Result<(), Error> {
        self.added.fetch_add(steps, Relaxed);
        self.spend(steps)
    }

    pub(crate) fn spend(&self, cost: u64) -> Result<(), Error> {
        let spent = self.spent.fetch_add(cost, Relaxed) + cost;
        if spent > ATTEMPT_COST_MAX.min(BASE_COST_MAX + self.added.load(Relaxed)) {
            self.spent.store(ATTEMPT_COST_MAX + 1, Relaxed);
            return Err(Error::TooExpensive);
        }
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn spent(&self) -> u64 {
        self.spent.load(Relaxed)
    }
}
