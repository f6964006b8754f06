//! API priority and fairness: queues and dispatches requests. The watch cache keeps schemas and
//! levels up to date.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use parking_lot::Mutex;
use skep_fairness::{Flow, Levels, Refusal, Schemas, Ticket};
use skep_registry::Registry;
use tokio::sync::oneshot;

use crate::authz::Action;
use crate::cache::EventHandler;
use crate::metrics;
use crate::object::{Cached, Served};
use crate::request::UserInfo;

/// How long a request may be queued. Upstream uses a quarter of the request timeout.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Shared by the event handlers and the chain of steps.
pub(crate) struct Fairness(Mutex<State>);

struct State {
    schemas: Schemas,
    levels: Levels,
    /// Requests that wait, by ticket.
    waiting: HashMap<u64, oneshot::Sender<()>>,
}

/// A dispatched request. Dropping it releases its seats.
pub(crate) struct Turn {
    pub flow: Flow,
    /// The UID of the priority level.
    pub level_uid: Arc<str>,
    /// `None` if the level has no limits.
    seat: Option<Seat>,
}

/// A slot in a queue, and later the request's seats.
struct Seat {
    fairness: Arc<Fairness>,
    ticket: Ticket,
    started: Instant,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = self.fairness.0.lock();
        state.waiting.remove(&self.ticket.id);
        state
            .levels
            .leave(&self.ticket, self.started.elapsed().as_secs_f64());
        state.start();
    }
}

impl State {
    /// Dispatches all requests that can run.
    fn start(&mut self) {
        while let Some(id) = self.levels.start() {
            // If the request is just ending, its seats are released at once.
            let _ = self.waiting.remove(&id).map(|waits| waits.send(()));
        }
    }
}

impl Fairness {
    /// `seats` is the number of requests that run at once, without those of exempt levels.
    pub(crate) fn new(seats: usize) -> Self {
        let levels = Levels::new(u32::try_from(seats).unwrap_or(u32::MAX));
        Self(Mutex::new(State {
            schemas: Schemas::default(),
            levels,
            waiting: HashMap::new(),
        }))
    }

    /// Waits until the request may run. `None` if no schema matches it: before the first ones
    /// exist.
    ///
    /// # Errors
    /// The priority level is full, or the wait times out.
    pub(crate) async fn wait(
        self: &Arc<Self>,
        user: &UserInfo,
        action: &Action<'_>,
        seats: u32,
    ) -> Result<Option<Turn>, Flow> {
        let subject = skep_rbac::UserInfo {
            name: &user.name,
            groups: &user.groups,
        };
        let (mut turn, waits) = {
            let mut state = self.0.lock();
            let State {
                schemas, levels, ..
            } = &*state;
            let Some(flow) = schemas.flow(subject, action, |level| levels.uid(level).is_some())
            else {
                return Ok(None);
            };
            let level_uid = levels.uid(&flow.level).cloned().unwrap_or_default();
            let ticket = match state.levels.enter(&flow.level, flow.hash, seats) {
                Ok(ticket) => ticket,
                Err(why) => {
                    let why = match why {
                        Refusal::ConcurrencyLimit => "concurrency-limit",
                        Refusal::QueueFull => "queue-full",
                    };
                    metrics::observe_refusal(&flow, why);
                    return Err(flow);
                }
            };
            let Some(ticket) = ticket else {
                return Ok(Some(Turn {
                    flow,
                    level_uid,
                    seat: None,
                }));
            };
            let (sender, waits) = oneshot::channel();
            state.waiting.insert(ticket.id, sender);
            state.start();
            let seat = Seat {
                fairness: Arc::clone(self),
                ticket,
                started: Instant::now(),
            };
            (
                Turn {
                    flow,
                    level_uid,
                    seat: Some(seat),
                },
                waits,
            )
        };
        if waits.is_empty() && !matches!(tokio::time::timeout(TIMEOUT, waits).await, Ok(Ok(()))) {
            metrics::observe_refusal(&turn.flow, "time-out");
            return Err(turn.flow);
        }
        if let Some(seat) = &mut turn.seat {
            metrics::observe_wait(&turn.flow, seat.started.elapsed());
            seat.started = Instant::now();
        }
        Ok(Some(turn))
    }
}

struct SchemaHandler(Arc<Fairness>);
struct LevelHandler(Arc<Fairness>);

/// The event handlers that keep the schemas and levels up to date, with their resources.
pub(crate) fn event_handlers(
    fairness: &Arc<Fairness>,
    registry: &Registry,
) -> Vec<(Served, Arc<dyn EventHandler>)> {
    let all: [(_, Arc<dyn EventHandler>); 2] = [
        ("flowschemas", Arc::new(SchemaHandler(Arc::clone(fairness)))),
        (
            "prioritylevelconfigurations",
            Arc::new(LevelHandler(Arc::clone(fairness))),
        ),
    ];
    let find = |(plural, handler)| {
        Some((
            Served::find(registry, "flowcontrol.apiserver.k8s.io", "v1", plural)?,
            handler,
        ))
    };
    all.into_iter().filter_map(find).collect()
}

impl EventHandler for SchemaHandler {
    fn reset(&self) {
        self.0.0.lock().schemas.clear();
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        self.0
            .0
            .lock()
            .schemas
            .set(key, now.and_then(|object| object.typed::<FlowSchema>()));
    }
}

impl EventHandler for LevelHandler {
    fn reset(&self) {
        self.0.0.lock().levels.clear();
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let mut state = self.0.0.lock();
        state.levels.set(
            key,
            now.and_then(|object| object.typed::<PriorityLevelConfiguration>()),
        );
        metrics::set_nominal_seats(state.levels.nominal_seats());
        state.start();
    }
}
