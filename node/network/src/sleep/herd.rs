//! Decides how many of a Service's waiting TCP connections go on (ADR 412).
//!
//! A connection keeps its backend. So if all went on as soon as they could, the first pod to be
//! ready would get them all.

use std::time::{Duration, Instant};

/// The connections that go on at once for each ready pod.
const BURST: usize = 8;
/// How long waiting connections are kept back for further pods of a waking Service, once the first
/// is ready.
#[doc(alias = "limit")]
const HERD_PATIENCE: Duration = Duration::from_secs(5);

/// The TCP connections that wait on this node for one port of a Service.
#[derive(Debug, Default)]
pub(super) struct Herd {
    /// The pods that the wake starts.
    pub(super) replicas: usize,
    /// When a pod could first take a connection.
    first_ready: Option<Instant>,
    released: usize,
}

/// The backends of a Service that no longer makes connections wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backends {
    pub(super) ready: usize,
    /// Those of them that are not known to accept connections.
    pub(super) unconfirmed: usize,
}

impl Herd {
    /// Whether any of the waiting connections may have to wait for more than a ready pod.
    pub(super) const fn is_paced(&self, waiting: usize) -> bool {
        self.replicas > 1 && waiting + self.released > BURST
    }

    /// How many of the waiting connections go on now.
    pub(super) fn release(&mut self, waiting: usize, backends: Backends, now: Instant) -> usize {
        let Backends { ready, unconfirmed } = backends;
        if unconfirmed > 0 && unconfirmed >= ready {
            return 0;
        }
        let waited = now.saturating_duration_since(*self.first_ready.get_or_insert(now));

        let count = if waited >= HERD_PATIENCE {
            waiting
        } else if unconfirmed > 0 {
            // The datapath could choose a backend that refuses.
            0
        } else if ready >= self.replicas || ready == 0 {
            waiting
        } else {
            // The ready pods get their fair part while the others may still come.
            let fair = (waiting + self.released) * ready / self.replicas;
            let due = (fair as f64 * waited.div_duration_f64(HERD_PATIENCE)) as usize;
            (BURST * ready + due)
                .saturating_sub(self.released)
                .min(waiting)
        };
        self.released += count;
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The connections that go on at each step: milliseconds, ready pods and unconfirmed ones.
    fn release<const N: usize>(mut waiting: usize, steps: [(u64, usize, usize); N]) -> [usize; N] {
        let mut herd = Herd {
            replicas: 3,
            ..Herd::default()
        };
        let start = Instant::now();
        steps.map(|(at_ms, ready, unconfirmed)| {
            let now = start + Duration::from_millis(at_ms);
            let count = herd.release(waiting, Backends { ready, unconfirmed }, now);
            waiting -= count;
            count
        })
    }

    #[test]
    fn a_lone_client_goes_to_the_first_pod_and_a_herd_waits_for_the_others() {
        assert_eq!(release(1, [(0, 1, 0)]), [1]);
        let steps = [(0, 1, 0), (1_000, 1, 0), (1_000, 2, 0), (1_500, 3, 0)];
        assert_eq!(release(300, steps), [8, 20, 28, 244]);
    }

    #[test]
    fn pods_that_do_not_come_delay_nobody_for_long() {
        assert_eq!(release(300, [(0, 1, 0), (5_000, 1, 0)]), [8, 292]);
        assert_eq!(release(1, [(0, 2, 1), (5_000, 2, 1)]), [0, 1]);
    }

    #[test]
    fn nothing_goes_on_before_a_pod_listens() {
        let steps = [(0, 1, 1), (9_000, 3, 3), (9_200, 3, 1), (9_400, 3, 0)];
        assert_eq!(release(1, steps), [0, 0, 0, 1]);
    }
}
