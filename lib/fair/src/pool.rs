//! A semaphore whose waiters stand in a [`FairQueue`].

use std::sync::Arc;

use parking_lot::Mutex;
use skep_shares::Pool;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::queue::{FairQueue, Turn};

/// The nice value of expensive work: a tenth of a contended CPU.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;

/// A semaphore that gives the next permit to the tenant that has held permits for the least time.
/// Clones share the permits.
#[derive(Debug, Clone)]
pub struct FairPool(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    waiters: FairQueue<oneshot::Sender<Permit>>,
    free: usize,
    tenant_waiters: usize,
}

/// A share of a [`FairPool`], until it is dropped.
#[derive(Debug)]
pub struct Permit {
    pool: FairPool,
    turn: Option<Turn>,
    since: Instant,
}

/// A tenant has reached [`Pool::owner_waiters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many requests of this tenant are waiting")]
pub struct PoolFull;

impl FairPool {
    /// A pool for a row of the table of shares, with all permits free.
    #[must_use]
    pub fn new(limits: Pool) -> Self {
        let waiters = FairQueue::new(limits.owner_permits);
        let tenant_waiters = limits.owner_waiters.max(1);
        Self(Arc::new(Mutex::new(State {
            waiters,
            free: limits.permits,
            tenant_waiters,
        })))
    }

    /// Waits for a permit. Cancel safe.
    ///
    /// # Errors
    /// At once, if too many callers of this tenant wait. Other tenants never cause it.
    pub async fn acquire(&self, tenant: &str) -> Result<Permit, PoolFull> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.waiters.len_of(tenant) >= state.tenant_waiters {
                return Err(PoolFull);
            }
            state.waiters.push(tenant, sender);
        }
        self.grant();
        receiver.await.map_err(|_| PoolFull)
    }

    /// Hands out the free permits. Sending may drop a permit, so it happens outside the lock.
    fn grant(&self) {
        while let Some((turn, waiter)) = self.next_waiter() {
            if let Err(mut unwanted) = waiter.send(Permit {
                pool: self.clone(),
                turn: Some(turn),
                since: Instant::now(),
            }) {
                unwanted.release();
            }
        }
    }

    fn next_waiter(&self) -> Option<(Turn, oneshot::Sender<Permit>)> {
        let mut state = self.0.lock();
        let left = state.free.checked_sub(1)?;
        let next = state.waiters.pop()?;
        state.free = left;
        Some(next)
    }
}

impl Permit {
    /// Runs CPU-bound work on a new thread of low priority, which keeps the permit even if the
    /// caller gives up. `None` if the work panics, or no thread can be started.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let run = move || {
            // SAFETY: the call takes no pointer. On Linux, it affects only this thread.
            #[cfg(target_os = "linux")]
            let _best_effort = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
            let result = work();
            drop(self);
            let _caller_gave_up = sender.send(result);
        };
        std::thread::Builder::new().spawn(run).ok()?;
        receiver.await.ok()
    }

    /// Returns whether the permit was still held.
    fn release(&mut self) -> bool {
        let Some(turn) = self.turn.take() else {
            return false;
        };
        let mut state = self.pool.0.lock();
        state.waiters.finish(turn, self.since.elapsed());
        state.free += 1;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.release() {
            self.pool.grant();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, poll};

    use super::*;

    /// A pool in which a tenant may hold one permit.
    fn pool(permits: usize, waiters: usize) -> FairPool {
        let mut limits = skep_shares::RSA_KEYS;
        limits.permits = permits;
        limits.owner_waiters = waiters;
        FairPool::new(limits)
    }

    #[tokio::test]
    async fn a_flooding_tenant_is_refused_alone() {
        let pool = pool(2, 1);
        let first = pool.acquire("a").await.unwrap();
        let mut second = pin!(pool.acquire("a"));
        assert!(poll!(&mut second).is_pending());
        assert_eq!(pool.acquire("a").await.unwrap_err(), PoolFull);
        let _other = pool.acquire("b").now_or_never().unwrap().unwrap();
        let mut third = pin!(pool.acquire("c"));
        assert!(poll!(&mut third).is_pending());
        drop(first);
        assert!(poll!(&mut second).is_pending());
        drop(third.now_or_never().unwrap().unwrap());
        second.now_or_never().unwrap().unwrap();
    }

    #[tokio::test]
    async fn callers_that_give_up_lose_no_permit() {
        let pool = pool(1, usize::MAX);
        let first = pool.acquire("a").await.unwrap();
        for _ in 0..20_000 {
            assert!(pool.acquire("a").now_or_never().is_none());
        }
        let mut granted = Box::pin(pool.acquire("a"));
        assert!(poll!(&mut granted).is_pending());
        drop((first, granted));
        tokio::task::unconstrained(pool.acquire("a"))
            .now_or_never()
            .unwrap()
            .unwrap();
    }
}
