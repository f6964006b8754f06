//! The state behind its lock, and the tasks that move it forward.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use skep_apiserver::{ChangeFeed, ObjectChange};
use skep_fair::FairPool;
use skep_netstream::v1::Commit;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::interest::NodeId;
use crate::record::{Object, Record, Settings};
use crate::state::State;

/// The pause between two updates of a node, for each node that follows this server. It bounds
/// the updates of all nodes together to 10,000 a second; changes in between are coalesced.
const PACE_PER_NODE: Duration = Duration::from_micros(100);
/// Network streams of one node on one server. Only the last is served; the others are those that it
/// has not closed yet. Further ones are refused.
#[doc(alias = "limit")]
const NODE_STREAMS_MAX: usize = 4;
/// Pods of one node that wait for other nodes at a time. Further ones try again.
#[doc(alias = "limit")]
const NODE_WAITS_MAX: usize = 256;
/// From this size on, changes are decoded on a thread for blocking work.
const BLOCKING_BYTES_MIN: usize = 64 << 10;
/// From this number on, they are applied there too. So are policies, which match many pods.
const BLOCKING_RECORDS_MIN: usize = 64;

pub(crate) struct Hub {
    /// An async lock, so that thousands of streams that wait for it block no worker.
    pub(crate) state: Mutex<State>,
    /// Admits one request at a time to `state`, so that changes and updates wait for at most one.
    pool: FairPool,
    /// The state's revision, and that of the last shared change.
    pub(crate) revision: watch::Sender<u64>,
    pub(crate) head: watch::Sender<u64>,
    /// Asks for an evaluation.
    pub(crate) moved: Notify,
    /// Marked after each evaluation. Its receivers are the waits, and the writer of reports.
    pub(crate) evaluated: watch::Sender<()>,
    pub(crate) syncs: FairPool,
    /// The number of streams so far.
    pub(crate) serial: AtomicU64,
    limits: parking_lot::Mutex<HashMap<NodeId, Weak<NodeLimits>>>,
}

/// The calls that one node may have in progress.
pub(crate) struct NodeLimits {
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) waits: Semaphore,
    pub(crate) wakes: Semaphore,
}

impl Default for Hub {
    fn default() -> Self {
        let (state, revision, head, moved, evaluated, serial, limits) = Default::default();
        Self {
            state,
            revision,
            head,
            moved,
            evaluated,
            serial,
            limits,
            syncs: FairPool::new(skep_shares::STREAM_SYNCS),
            pool: FairPool::new(skep_shares::STREAM_STATE),
        }
    }
}

impl Hub {
    /// Builds a new state from the feed, and keeps it up to date. That ends all streams of the
    /// former state. Returns if the store goes back to an earlier revision.
    pub(crate) async fn ingest(self: &Arc<Self>, mut feed: ChangeFeed, settings: &Settings) {
        *self.state.lock().await = State::default();
        self.revision.send_replace(0);
        let mut is_live = false;
        while let Some((revision, changes)) = feed.next().await {
            let now = Instant::now();
            let records = decode(changes, is_live, settings.clone()).await;
            let is_policy = |record: &Record| {
                matches!(record.object, Object::Policy(_) | Object::ClusterPolicy(_))
            };
            let hub = Arc::clone(self);
            let is_heavy = records.len() >= BLOCKING_RECORDS_MIN || records.iter().any(is_policy);
            let apply = move |state: &mut State| {
                state.apply(records, revision, now);
                state.log.head
            };
            let head = match is_heavy {
                true => blocking(move || apply(&mut hub.state.blocking_lock())).await,
                false => apply(&mut *self.state.lock().await),
            };
            self.head
                .send_if_modified(|it| std::mem::replace(it, head) != head);
            self.revision.send_replace(revision);
            self.request_evaluation();
            is_live = true;
        }
    }

    /// Reads the state in the turn of a namespace or a [node](tenant_of).
    pub(crate) async fn read<T>(&self, tenant: &str, read: impl FnOnce(&State) -> T) -> T {
        let _turn = self.pool.acquire(tenant).await;
        read(&*self.state.lock().await)
    }

    /// As [`State::flush`], with the pause before the next update. One that has to match selectors
    /// is made in the node's turn, on a thread for blocking work.
    pub(crate) async fn flush(
        self: Arc<Self>,
        node: NodeId,
        serial: u64,
    ) -> Option<(Vec<Bytes>, Commit, Duration)> {
        let mut state = self.state.lock().await;
        let pause = pace(state.followers.len());
        let (entries, commit) = if state
            .followers
            .get(&node)
            .filter(|it| it.serial == serial)?
            .needs_selectors()
        {
            drop(state);
            // Not behind the node's waits, which depend on it.
            let _turn = self.pool.acquire(&format!("updates/{node}")).await;
            let hub = Arc::clone(&self);
            blocking(move || hub.state.blocking_lock().flush(node, serial)).await?
        } else {
            state.flush(node, serial)?
        };
        Some((entries, commit, pause))
    }

    /// A node's limits. They last while a call holds them.
    pub(crate) fn limits_of(&self, node: NodeId) -> Arc<NodeLimits> {
        let mut all = self.limits.lock();
        all.get(&node).and_then(Weak::upgrade).unwrap_or_else(|| {
            if all.len() == all.capacity() {
                all.retain(|_, limits| limits.strong_count() > 0);
            }
            let streams = Semaphore::new(NODE_STREAMS_MAX).into();
            let waits = Semaphore::new(NODE_WAITS_MAX);
            let limits = Arc::new(NodeLimits {
                streams,
                waits,
                wakes: Semaphore::new(skep_netstream::WAKES_MAX),
            });
            all.insert(node, Arc::downgrade(&limits));
            limits
        })
    }

    /// Costs nothing while nobody waits.
    pub(crate) fn request_evaluation(&self) {
        if self.evaluated.receiver_count() > 0 {
            self.moved.notify_one();
        }
    }

    /// Computes the revision that all nodes have, once for all waits.
    pub(crate) async fn evaluate(&self) {
        loop {
            self.moved.notified().await;
            let mut state = self.state.lock().await;
            (state.floor, state.partial_floor) =
                (state.plan_floor(), state.plan_partial(state.live()));
            let pause = skep_clock::fraction(pace(state.nodes.len()), 1, 8);
            drop(state);
            self.evaluated.send_replace(());
            sleep(pause).await;
        }
    }
}

/// The pause between two updates of one of `nodes`.
pub(crate) fn pace(nodes: usize) -> Duration {
    PACE_PER_NODE.saturating_mul(nodes.try_into().unwrap_or(u32::MAX))
}

/// A node's name in fair pools, which no namespace can have.
pub(crate) fn tenant_of(node: NodeId) -> String {
    format!("node/{node}")
}

/// Runs `work` on a thread for blocking work. Its panic is the caller's.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

async fn decode(changes: Vec<ObjectChange>, is_live: bool, settings: Settings) -> Vec<Record> {
    let bytes: usize = changes
        .iter()
        .flat_map(|it| [&it.now, &it.before])
        .flatten()
        .map(|json| json.len())
        .sum();
    let decode = move || {
        let decode = |change: &ObjectChange| {
            let record = skep_supervisor::catch(|| Record::decode(change, is_live, &settings));
            let key = &*change.key;
            record
                .inspect_err(|error| {
                    tracing::error!(
                        key,
                        %error,
                        "failed to decode object; nodes do not get this version"
                    );
                })
                .ok()?
        };
        changes.iter().filter_map(decode).collect()
    };
    if bytes < BLOCKING_BYTES_MIN {
        return decode();
    }
    blocking(decode).await
}
