//! The scheduling loop: takes pods from the queue, chooses nodes, and starts binding cycles.

mod bind;
mod event_handlers;
mod failure;
mod metrics;
mod preempt;
mod state;

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{EventSource, Pod};
use kube::Client;
use parking_lot::Mutex;
use skep_fair::FairPool;
use skep_informer::{Informer, Informers, Recorder};
use skep_supervisor::{Panic, catch_future};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use crate::config::Config;
use crate::extender::Extenders;
use crate::framework::{Attempt, Cycle, CycleState};
use crate::handle::Handle;
use crate::limits;
use crate::plan::{FitError, Hints, ScheduleResult, plan, plan_extended, plan_feasible};
use crate::plugins::default_plugins;
use crate::pod_info::PodInfo;
use crate::profile::{Point, Profile, Registration};
use crate::queue::{SchedulingQueue, Slot};
use crate::snapshot::Snapshot;
pub(crate) use event_handlers::{bound_to, is_terminal, nominated_to};
use state::State;

/// After a longer scheduling cycle the loop yields, so that bindings and event handlers run.
const LONG_CYCLE: Duration = Duration::from_millis(2);

/// Settings of the scheduler.
#[derive(Clone)]
pub struct Options {
    /// The profiles and the extenders.
    pub config: Config,
    /// The plugins that are enabled in every profile by default.
    pub plugins: Vec<Registration>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            config: Config::default(),
            plugins: default_plugins(),
        }
    }
}

impl Options {
    /// The default plugins with the configuration from a file, or the default one. Detects the
    /// errors on which [`run`] would fail.
    ///
    /// # Errors
    /// The file or an extender's TLS files cannot be read, or a field is invalid.
    pub async fn read(path: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let read = async {
            let options = Self {
                config: Config::parse(&std::fs::read_to_string(path)?)?,
                ..Self::default()
            };
            Profile::all(&options.config, &options.plugins, &Handle::default())?;
            Extenders::new(&options.config, Informer::new(), Informer::new()).await?;
            anyhow::Ok(options)
        };
        read.await
            .with_context(|| format!("the scheduler's configuration {}", path.display()))
    }
}

/// State shared by the loop, the event handlers and the binding cycles.
struct Shared {
    client: Client,
    profiles: Vec<Arc<Profile>>,
    /// By the name of the profile.
    recorders: HashMap<String, Recorder>,
    extenders: Extenders,
    pods: Informer<Pod>,
    state: Mutex<State>,
    changed: Notify,
    /// The write permits of pods that gave up their slot to wait in Permit or PreBind.
    resumed: FairPool,
    stop: CancellationToken,
}

impl Shared {
    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.state.lock())
    }

    /// Like [`Shared::with`], and wakes the loop.
    fn change<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let result = self.with(f);
        self.changed.notify_one();
        result
    }

    /// Starts a task that ends with the scheduler.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(
            self.stop
                .clone()
                .run_until_cancelled_owned(task)
                .in_current_span(),
        );
    }
}

/// One attempt to schedule a pod.
struct Turn {
    shared: Arc<Shared>,
    profile: Arc<Profile>,
    pod: PodInfo,
    state: CycleState,
    began: Instant,
    /// The number of the pod's attempts including this one, and the time of the first.
    attempts: (u32, Instant),
    /// The write permit. It is released while the attempt waits for anything but the API server.
    slot: Option<Arc<SlotGuard>>,
}

/// Returns a slot to the queue when both the scheduling cycle and the write have ended.
struct SlotGuard {
    shared: Arc<Shared>,
    slot: Option<Slot>,
    cycle_time: OnceLock<Duration>,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.shared.change(|state| {
                state
                    .queue
                    .finish(slot, self.cycle_time.take().unwrap_or_default());
            });
        }
    }
}

/// Why a scheduling cycle failed.
enum Failure {
    Unschedulable(FitError),
    /// A Reserve plugin failed on this node.
    Reserve {
        node: String,
        reason: String,
    },
    /// The pod exceeds a limit, an extender failed, or a plugin panicked.
    Error(String),
}

/// Schedules pods until `stop` is cancelled. It waits until the API is reachable. Other components
/// may share the informers.
///
/// # Errors
/// The configuration is invalid. API failures are retried.
#[inline(never)]
pub fn run(
    client: Client,
    informers: Informers,
    options: Options,
    stop: CancellationToken,
) -> BoxFuture<'static, anyhow::Result<()>> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_unboxed(client, informers, options, stop))
}

async fn run_unboxed(
    client: Client,
    informers: Informers,
    options: Options,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    // Binding cycles also end if this future is dropped.
    let stop = stop.child_token();
    let _stops = stop.clone().drop_guard();
    let Options { config, plugins } = options;
    let handle = Handle::new(informers.clone());
    let profiles: Vec<_> = Profile::all(&config, &plugins, &handle)?
        .into_iter()
        .map(Arc::new)
        .collect();
    let recorder = |profile: &Arc<Profile>| {
        let source = EventSource {
            component: Some(profile.scheduler_name.clone()),
            host: None,
        };
        (
            profile.scheduler_name.clone(),
            Recorder::spawn_as(client.clone(), source, stop.clone()),
        )
    };
    let seconds = |seconds: u32| Duration::from_secs(seconds.into());
    let queue = SchedulingQueue::new(
        seconds(config.pod_initial_backoff_seconds),
        seconds(config.pod_max_backoff_seconds),
    );
    let shared = Arc::new(Shared {
        recorders: profiles.iter().map(recorder).collect(),
        extenders: Extenders::new(&config, informers.get(), informers.get()).await?,
        pods: informers.get(),
        state: Mutex::new(State::new(queue)),
        changed: Notify::new(),
        resumed: FairPool::new(skep_shares::RESUMED_BINDINGS),
        stop: stop.clone(),
        client,
        profiles,
    });
    if event_handlers::follow(&shared, &informers, &handle).await {
        stop.run_until_cancelled(schedule_all(&shared)).await;
    }
    Ok(())
}

async fn schedule_all(shared: &Arc<Shared>) {
    let mut hints = Hints {
        start: 0,
        seed: RandomState::new().hash_one(()),
    };
    loop {
        let began = Instant::now();
        let (next, due, lengths) = shared
            .with(|State { queue, .. }| (queue.pop(began), queue.next_due(), queue.lengths()));
        metrics::set_pending(lengths);
        let Some((pod, profile, slot)) = next else {
            match due {
                Some(due) => drop(tokio::time::timeout_at(due, shared.changed.notified()).await),
                None => shared.changed.notified().await,
            }
            continue;
        };
        let span =
            info_span!("schedule", pod = %format_args!("{}/{}", pod.namespace(), pod.name()));
        let state = CycleState::default();
        let attempts = shared
            .with(|State { queue, .. }| queue.attempts(pod.uid()))
            .unwrap_or((1, began));
        let guard = Arc::new(SlotGuard {
            shared: Arc::clone(shared),
            slot: Some(slot),
            cycle_time: OnceLock::new(),
        });
        let slot = Some(Arc::clone(&guard));
        let turn = Turn {
            shared: Arc::clone(shared),
            state,
            profile,
            pod,
            began,
            attempts,
            slot,
        };
        hints = hints.next(turn.schedule(hints).instrument(span).await);
        match *guard.cycle_time.get_or_init(|| began.elapsed()) > LONG_CYCLE {
            true => tokio::task::yield_now().await,
            false => tokio::task::consume_budget().await,
        }
    }
}

impl Turn {
    /// The scheduling cycle. Returns how many nodes it has evaluated.
    async fn schedule(mut self, hints: Hints) -> usize {
        let shared = Arc::clone(&self.shared);
        let placed = catch_future(self.place(hints)).await;
        metrics::observe_algorithm(self.began);
        match placed.unwrap_or_else(|panic| Err(Failure::Error(self.recover(&panic)))) {
            Ok(Some(placement)) => {
                let evaluated = placement.evaluated;
                shared.spawn(self.bind(placement));
                return evaluated;
            }
            Ok(None) => {}
            Err(Failure::Unschedulable(error)) => self.post_filter(error, hints).await,
            Err(Failure::Reserve { node, reason }) => {
                self.unreserve(&node).await;
                shared.spawn(self.fail(reason));
            }
            Err(Failure::Error(reason)) => shared.spawn(self.fail(reason)),
        }
        0
    }

    /// Discards state that a panicked cycle may have left inconsistent. Returns the message for the
    /// pod.
    fn recover(&self, panic: &Panic) -> String {
        self.shared.with(|state| {
            state.snapshot.clear_views();
            state.forget(self.pod.uid());
        });
        format!("the scheduler {panic}")
    }

    /// Chooses a node, reserves it, and assumes the pod there. `None` if the pod was bound or
    /// deleted meanwhile.
    async fn place(&mut self, hints: Hints) -> Result<Option<ScheduleResult>, Failure> {
        let shared = Arc::clone(&self.shared);
        limits::check(&self.pod).map_err(Failure::Error)?;
        self.state = self.profile.observe(&self.pod);
        let mut extended = None;
        if shared.extenders.filter_or_prioritize(&self.pod) {
            let nodes = shared
                .with(|state| plan_feasible(&self.profile, self.cycle(&state.snapshot), hints));
            extended = Some(
                shared
                    .extenders
                    .filter_and_prioritize(&self.pod, nodes)
                    .await
                    .map_err(Failure::Error)?,
            );
        }
        shared.with(|state| {
            if !state.queue.contains(self.pod.uid()) {
                return Ok(None);
            }
            let cycle = self.cycle(&state.snapshot);
            let placement = match &extended {
                Some(extended) => plan_extended(&self.profile, cycle, hints, extended),
                None => plan(&self.profile, cycle, hints),
            };
            let placement = placement.map_err(Failure::Unschedulable)?;
            let node = state
                .snapshot
                .node(&placement.node)
                .expect("the plan has chosen among these nodes");
            for enabled in self.profile.at(Point::Reserve) {
                enabled
                    .plugin
                    .reserve(&self.pod, &mut self.state, node)
                    .map_err(|reason| Failure::Reserve {
                        node: placement.node.clone(),
                        reason: bind::failed("Reserve", enabled, &reason),
                    })?;
            }
            state.set_pod(self.pod.resources.as_ref().clone(), &placement.node, true);
            Ok(Some(placement))
        })
    }

    fn cycle<'a>(&'a self, snapshot: &'a Snapshot) -> Cycle<'a> {
        Cycle {
            pod: &self.pod,
            state: &self.state,
            snapshot,
        }
    }

    fn attempt(&self) -> Attempt<'_> {
        Attempt {
            client: &self.shared.client,
            pod: &self.pod,
            state: &self.state,
        }
    }

    fn recorder(&self) -> &Recorder {
        &self.shared.recorders[&self.profile.scheduler_name]
    }
}
