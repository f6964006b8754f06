//! Limits for each client of a route, by the generic cell rate algorithm.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_clock::InstantExt as _;
use skep_https::Source;
use skep_ingress_annotations::Limits;

/// The clients that an ingress proxy tracks for the limits of one route. Further ones share the
/// limits of one client.
#[doc(alias = "limit")]
const CLIENTS_MAX: usize = 1 << 16;

/// The key `None` is shared by all clients that arrive while the map is full.
type Clients = Mutex<HashMap<Option<Source>, Client>>;

#[derive(Default)]
pub(crate) struct Limiter(Arc<Clients>);

/// A request of a client, until it is dropped.
pub(crate) struct InProgress(Arc<Clients>, Option<Source>);

struct Client {
    /// The theoretical arrival times of the algorithm, for the limits per second and per minute.
    arrival: [Instant; 2],
    in_progress: u32,
}

/// The client has exceeded a limit.
pub(crate) struct Exceeded;

impl Limiter {
    /// Counts a request. `None` if the client has no limits.
    pub(crate) fn take(
        &self,
        limits: &Limits,
        client: IpAddr,
        now: impl FnOnce() -> Instant,
    ) -> Result<Option<InProgress>, Exceeded> {
        let Limits {
            per_second,
            per_minute,
            burst_multiplier,
            concurrent,
            exempt,
            ..
        } = limits;
        let is_unlimited = *per_second == 0 && *per_minute == 0 && *concurrent == 0;
        if is_unlimited || exempt.iter().any(|range| range.contains(&client)) {
            return Ok(None);
        }

        let now = now();
        let mut clients = self.0.lock();
        let key = Some(client.into())
            .filter(|source| clients.len() < CLIENTS_MAX || clients.contains_key(&Some(*source)));
        let client = clients.entry(key).or_insert(Client {
            arrival: [now; 2],
            in_progress: 0,
        });

        // Work on a copy, so that a refused request counts against neither limit.
        let mut arrival = client.arrival;
        for (arrival, (period, rate)) in arrival
            .iter_mut()
            .zip([(1, *per_second), (60, *per_minute)])
        {
            let period = Duration::from_secs(period);
            // A rate of 0 means no limit.
            let Some(interval) = period.checked_div(rate) else {
                continue;
            };
            if arrival.duration_since(now) > period.saturating_mul(*burst_multiplier) {
                return Err(Exceeded);
            }
            *arrival = now.max(*arrival).plus(interval);
        }

        if *concurrent > 0 && client.in_progress >= *concurrent {
            return Err(Exceeded);
        }
        *client = Client {
            arrival,
            in_progress: client.in_progress + 1,
        };
        Ok(Some(InProgress(Arc::clone(&self.0), key)))
    }

    /// Removes the clients that have no request in progress, and their full burst back.
    pub(crate) fn sweep(&self) {
        let mut clients = self.0.lock();
        if clients.capacity() > 0 {
            let now = Instant::now();
            clients.retain(|_, client| {
                client.in_progress > 0 || client.arrival.iter().any(|arrival| *arrival > now)
            });
            let len = clients.len();
            clients.shrink_to(len * 4);
        }
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        if let Some(client) = self.0.lock().get_mut(&self.1) {
            client.in_progress -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate() {
        let exempt = vec!["192.0.2.9/32".parse().unwrap()];
        let limits = Limits {
            per_second: 10,
            burst_multiplier: 5,
            exempt,
            ..Limits::default()
        };
        let limiter = Limiter::default();
        let start = Instant::now();
        let served = |host: u8, after_s: u64| {
            let now = start.plus(Duration::from_secs(after_s));
            (0..100)
                .filter(|_| {
                    limiter
                        .take(&limits, [192, 0, 2, host].into(), || now)
                        .is_ok()
                })
                .count()
        };
        // As in nginx, the burst is in addition to the first request.
        assert_eq!(
            [served(1, 0), served(2, 0), served(1, 2), served(9, 0)],
            [51, 51, 20, 100]
        );

        let limits = Limits {
            concurrent: 1,
            ..Limits::default()
        };
        let take = || limiter.take(&limits, [192, 0, 2, 3].into(), || start).ok();
        let first = take().unwrap();
        assert!(take().is_none());
        drop(first);
        assert!(take().is_some());
    }
}
