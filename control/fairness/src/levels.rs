//! Priority levels: their seats, and the queues of requests that wait for one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::flowcontrol::v1::{
    LimitedPriorityLevelConfiguration, PriorityLevelConfiguration, QueuingConfiguration,
};

/// Upstream's defaults.
const SHARES: i32 = 30;
const QUEUES: i32 = 64;
const HAND_SIZE: i32 = 8;
const QUEUE_LEN_MAX: i32 = 50;

/// How long a request is expected to take, in seconds. When it ends, its flow is charged the actual
/// time.
const EXPECTED_S: f64 = 0.003;

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The level has no free seat, and no queues.
    ConcurrencyLimit,
    /// The queues of the flow are full.
    QueueFull,
}

/// A request that waits or runs. It must be released with [`Levels::leave`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// Names the request in [`Levels::start`].
    pub id: u64,
    level: Arc<str>,
    queue: usize,
    seats: u32,
}

/// All priority levels of a server.
#[derive(Debug)]
pub struct Levels {
    seats: u32,
    levels: BTreeMap<Arc<str>, Level>,
    next_id: u64,
}

#[derive(Debug, Default)]
struct Level {
    uid: Arc<str>,
    /// `None` for levels without limits, and for those that were deleted while requests run.
    limits: Option<Limits>,
    is_deleted: bool,
    /// Seats that requests of this level have now.
    running: u32,
    /// How many requests wait in the queues.
    waiting: usize,
    /// The queue that got the latest request. Usually no other one waits, so none is searched.
    latest: usize,
    /// The start of the latest dispatched request, in virtual time.
    clock: f64,
    queues: Vec<Queue>,
}

#[derive(Debug)]
struct Limits {
    shares: u32,
    lendable_percent: u32,
    borrowing_percent: Option<u32>,
    /// `None`: requests are refused when there is no seat.
    queuing: Option<Queuing>,
    /// The level's nominal seats: its share when all levels are busy.
    nominal: u32,
    /// The nominal seats that no other level can borrow.
    kept: u32,
    /// The maximum seats, including borrowed ones.
    most: u32,
}

#[derive(Clone, Copy, Debug)]
struct Queuing {
    queues: usize,
    hand_size: usize,
    len_max: usize,
}

/// A queue shared by some flows. With start-time fair queueing (Goyal et al., 1996), the queue
/// whose requests have used the least time goes first.
#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    running: u32,
    /// The expected end of the latest dispatched request, in virtual time.
    finish: f64,
}

#[derive(Debug)]
struct Waiting {
    id: u64,
    seats: u32,
    arrived: f64,
}

impl Queue {
    /// When the first waiting request can start, in virtual time.
    fn start(&self) -> Option<f64> {
        self.waiting
            .front()
            .map(|first| first.arrived.max(self.finish))
    }

    fn load(&self) -> u32 {
        self.waiting
            .iter()
            .map(|waiting| waiting.seats)
            .sum::<u32>()
            + self.running
    }
}

impl Levels {
    /// `seats` is the number of requests that run at once, without those of exempt levels.
    #[must_use]
    pub fn new(seats: u32) -> Self {
        Self {
            seats: seats.max(1),
            levels: BTreeMap::new(),
            next_id: 0,
        }
    }

    /// Adds, replaces or (`None`) removes a level. Requests of a removed one still run.
    pub fn set(&mut self, name: &str, level: Option<&PriorityLevelConfiguration>) {
        match level {
            Some(config) => {
                let level = self.levels.entry(name.into()).or_default();
                level.uid = config.metadata.uid.as_deref().unwrap_or_default().into();
                level.limits = config.spec.limited.as_ref().map(Limits::of);
                level.is_deleted = false;
                let queues = level
                    .limits
                    .as_ref()
                    .and_then(|limits| limits.queuing)
                    .map_or(1, |queuing| queuing.queues);
                // Requests may still wait in queues that the level no longer has.
                level
                    .queues
                    .resize_with(queues.max(level.queues.len()), Queue::default);
            }
            None => {
                if let Some(level) = self.levels.get_mut(name) {
                    level.is_deleted = true;
                }
                self.forget(name);
            }
        }
        self.share();
    }

    /// Removes all levels.
    pub fn clear(&mut self) {
        let names: Vec<Arc<str>> = self.levels.keys().cloned().collect();
        names.iter().for_each(|name| self.set(name, None));
    }

    /// The UID of a level. `None` if there is no such level.
    #[must_use]
    pub fn uid(&self, name: &str) -> Option<&Arc<str>> {
        self.levels
            .get(name)
            .filter(|level| !level.is_deleted)
            .map(|level| &level.uid)
    }

    /// The names of the limited levels, each with its nominal seats.
    pub fn nominal_seats(&self) -> impl Iterator<Item = (&str, u32)> {
        let live = self.levels.iter().filter(|(_, level)| !level.is_deleted);
        live.filter_map(|(name, level)| Some((&**name, level.limits.as_ref()?.nominal)))
    }

    /// Enqueues a request. [`Levels::start`] dispatches it. `None` if the level has no limits.
    ///
    /// # Errors
    /// There is neither a free seat nor room in a queue.
    pub fn enter(&mut self, level: &str, flow: u64, seats: u32) -> Result<Option<Ticket>, Refusal> {
        let free = self.free();
        let Some((name, level)) = self.levels.get_key_value(level) else {
            return Ok(None);
        };
        let Some(limits) = &level.limits else {
            return Ok(None);
        };
        // A request that needs more than the level has takes all of it.
        let seats = seats.clamp(1, limits.nominal);
        let queue = match limits.queuing {
            None if level.has_room(seats, free) => 0,
            None => return Err(Refusal::ConcurrencyLimit),
            Some(queuing) => {
                let hand = hand(flow, queuing.queues, queuing.hand_size);
                let queue = hand
                    .into_iter()
                    .min_by_key(|queue| level.queues[*queue].load())
                    .unwrap_or_default();
                if level.queues[queue].waiting.len() >= queuing.len_max
                    && !level.has_room(seats, free)
                {
                    return Err(Refusal::QueueFull);
                }
                queue
            }
        };
        let ticket = Ticket {
            id: self.next_id,
            level: Arc::clone(name),
            queue,
            seats,
        };
        self.next_id += 1;
        if let Some(level) = self.levels.get_mut(&ticket.level) {
            level.queues[queue].waiting.push_back(Waiting {
                id: ticket.id,
                seats,
                arrived: level.clock,
            });
            level.waiting += 1;
            level.latest = queue;
        }
        Ok(Some(ticket))
    }

    /// The next request to run. Call this until there is none, after each change.
    pub fn start(&mut self) -> Option<u64> {
        let free = self.free();
        // The level with the lowest utilization goes first.
        let levels = self.levels.values_mut().filter(|level| {
            level
                .next()
                .is_some_and(|(_, seats)| level.has_room(seats, free))
        });
        let level = levels.min_by(|a, b| a.load().total_cmp(&b.load()))?;
        let (index, _) = level.next()?;
        let queue = &mut level.queues[index];
        let start = queue.start()?;
        let first = queue.waiting.pop_front()?;
        queue.finish = start + EXPECTED_S * f64::from(first.seats);
        queue.running += first.seats;
        level.running += first.seats;
        level.waiting -= 1;
        level.clock = level.clock.max(start);
        Some(first.id)
    }

    /// Releases a request that ran for `took_s` seconds, or that stopped waiting.
    pub fn leave(&mut self, ticket: &Ticket, took_s: f64) {
        let Some(level) = self.levels.get_mut(&ticket.level) else {
            return;
        };
        let queue = &mut level.queues[ticket.queue];
        match queue
            .waiting
            .iter()
            .position(|waiting| waiting.id == ticket.id)
        {
            Some(position) => {
                queue.waiting.remove(position);
                level.waiting -= 1;
            }
            None => {
                queue.running -= ticket.seats;
                queue.finish += (took_s - EXPECTED_S) * f64::from(ticket.seats);
                level.running -= ticket.seats;
            }
        }
        self.forget(&ticket.level);
    }

    /// Removes a level that was deleted, after its last request.
    fn forget(&mut self, name: &str) {
        if self.levels.get(name).is_some_and(|level| {
            level.is_deleted && level.queues.iter().all(|queue| queue.load() == 0)
        }) {
            self.levels.remove(name);
        }
    }

    /// The seats that any level can have now: not used, and not kept for another one.
    fn free(&self) -> u32 {
        let taken = |level: &Level| {
            level
                .running
                .max(level.limits.as_ref().map_or(0, |limits| limits.kept))
        };
        self.seats
            .saturating_sub(self.levels.values().map(taken).sum())
    }

    /// Divides the seats by shares.
    fn share(&mut self) {
        let all: u32 = self
            .levels
            .values()
            .filter_map(|level| Some(level.limits.as_ref()?.shares))
            .sum();
        for limits in self
            .levels
            .values_mut()
            .filter_map(|level| level.limits.as_mut())
        {
            limits.nominal = self
                .seats
                .saturating_mul(limits.shares)
                .div_ceil(all.max(1))
                .max(1);
            let part = |percent: u32| limits.nominal.saturating_mul(percent) / 100;
            limits.kept = limits.nominal - part(limits.lendable_percent.min(100));
            limits.most = limits
                .borrowing_percent
                .map_or(self.seats, |percent| limits.nominal + part(percent));
        }
    }
}

impl Level {
    /// The queue whose turn it is, and the seats that its first request needs.
    fn next(&self) -> Option<(usize, u32)> {
        if self.waiting == 0 {
            return None;
        }
        if self.waiting == 1
            && let Some(only) = self.queues[self.latest].waiting.front()
        {
            return Some((self.latest, only.seats));
        }
        let starts = self
            .queues
            .iter()
            .enumerate()
            .filter_map(|(index, queue)| Some((index, queue.start()?)));
        let (index, _) = starts.min_by(|(_, a), (_, b)| a.total_cmp(b))?;
        Some((index, self.queues[index].waiting.front()?.seats))
    }

    /// Whether the level can take more seats. `free` counts those neither used nor reserved.
    fn has_room(&self, seats: u32, free: u32) -> bool {
        let Some(limits) = &self.limits else {
            return true;
        };
        let wanted = self.running + seats;
        wanted <= limits.most.max(limits.nominal)
            && wanted.saturating_sub(self.running.max(limits.kept)) <= free
    }

    /// The fraction of its nominal seats in use.
    fn load(&self) -> f64 {
        self.limits.as_ref().map_or(0.0, |limits| {
            f64::from(self.running) / f64::from(limits.nominal)
        })
    }
}

impl Limits {
    fn of(config: &LimitedPriorityLevelConfiguration) -> Self {
        let percent = |value: Option<i32>| value.and_then(|value| u32::try_from(value).ok());
        let queuing = config.limit_response.queuing.as_ref();
        Self {
            shares: percent(config.nominal_concurrency_shares.or(Some(SHARES))).unwrap_or_default(),
            lendable_percent: percent(config.lendable_percent).unwrap_or_default(),
            borrowing_percent: percent(config.borrowing_limit_percent),
            queuing: (config.limit_response.type_ == "Queue").then(|| Queuing::of(queuing)),
            nominal: 1,
            kept: 1,
            most: 1,
        }
    }
}

impl Queuing {
    fn of(config: Option<&QueuingConfiguration>) -> Self {
        let count = |value: Option<i32>, default| {
            usize::try_from(value.unwrap_or(default))
                .unwrap_or(1)
                .max(1)
        };
        let config = config.cloned().unwrap_or_default();
        let queues = count(config.queues, QUEUES);
        let hand_size = count(config.hand_size, HAND_SIZE).min(queues);
        Self {
            queues,
            hand_size,
            len_max: count(config.queue_length_limit, QUEUE_LEN_MAX),
        }
    }
}

/// The queues of a flow, chosen by shuffle sharding. Two flows rarely get the same hand, so a flow
/// that fills its queues leaves others some of theirs.
fn hand(mut hash: u64, queues: usize, size: usize) -> Vec<usize> {
    let mut hand: Vec<usize> = Vec::with_capacity(size);
    for dealt in 0..size {
        let left = (queues - dealt) as u64;
        let mut card = usize::try_from(hash % left).unwrap_or_default();
        hash /= left;
        // Counts only the cards that are left.
        for dealt in &hand {
            card += usize::from(*dealt <= card);
        }
        let place = hand.partition_point(|it| *it < card);
        hand.insert(place, card);
    }
    hand
}

#[cfg(test)]
mod tests;
