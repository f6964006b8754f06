//! Endpoint changes at a fixed rate, in Services that no client uses.
//!
//! A site's clock runs only during its turns. All subjects thus get the same changes per second of
//! load, and none pays for the changes of another.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::catalog::Service;

/// kube-proxy's default `--min-sync-period`.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// The changes of one site. The default makes none.
#[derive(Default)]
pub(crate) struct Churn {
    services: Vec<Service>,
    /// Indexes of the Services that change, the next one first.
    queue: Vec<usize>,
    /// Changes in one write.
    batch: usize,
    interval: Duration,
    /// Duration of load until the next write.
    due: Duration,
}

impl Churn {
    /// Makes `rate` changes per second: one at a time, or batched as kube-proxy does.
    pub(crate) fn new(services: &[Service], rate: u32, is_batched: bool) -> Self {
        let queue: Vec<usize> = (0..services.len())
            .filter(|index| !services[*index].is_target())
            .collect();
        let Some(gap) = Duration::from_secs(1).checked_div(rate) else {
            return Self::default();
        };
        let (batch, interval) = if is_batched {
            (rate as usize, SYNC_PERIOD)
        } else {
            (1, gap)
        };
        Self {
            services: services.to_vec(),
            batch: batch.min(queue.len()),
            queue,
            interval,
            due: Duration::ZERO,
        }
    }

    /// Runs `load` while another thread writes the changes that fall due, and waits for both.
    /// `write` gets all Services, and the numbers of the changed ones.
    pub(crate) fn during<T>(
        &mut self,
        mut write: impl FnMut(&[Service], &[u32]) -> Result<()> + Send,
        load: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if self.batch == 0 {
            return load();
        }
        let began = Instant::now();
        let (result, took) = thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let churn = &mut *self;
            let writer = scope.spawn(move || {
                while ended.recv_timeout(churn.due.saturating_sub(began.elapsed()))
                    == Err(RecvTimeoutError::Timeout)
                {
                    let changed = churn.advance();
                    write(&churn.services, &changed)?;
                }
                anyhow::Ok(())
            });
            let result = load();
            let took = began.elapsed();
            drop(running);
            let written = writer
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (written.and(result), took)
        });
        self.due = self.due.saturating_sub(took);
        result
    }

    /// Changes the next Services, and returns their numbers.
    fn advance(&mut self) -> Vec<u32> {
        let change = |index: &usize| {
            self.services[*index].move_endpoint();
            self.services[*index].number()
        };
        let changed = self.queue[..self.batch].iter().map(change).collect();
        self.queue.rotate_left(self.batch);
        self.due += self.interval;
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{Catalog, Position, Size};
    use crate::family::Family;

    #[test]
    fn batching_keeps_the_changes_and_their_rate() {
        let catalog = Catalog::new(
            Size {
                services: 30,
                endpoints: 2,
                family: Family::Ipv6,
            },
            &[Position::First],
        );
        let [mut single, mut batched] =
            [false, true].map(|is_batched| Churn::new(&catalog.services, 10, is_batched));
        assert_eq!(
            (0..10).flat_map(|_| single.advance()).collect::<Vec<_>>(),
            batched.advance()
        );
        assert_eq!([single.due, batched.due], [SYNC_PERIOD; 2]);
    }
}
