//! The scheduling queue: the pending pods. It has no locks and no clock; the time is an argument.
//!
//! Each pod is in one of five sub-queues: active (ready to be scheduled), backoff (delayed after a
//! failure), unschedulable (waits for an event that may help), gated (rejected by PreEnqueue) or in
//! flight (in a scheduling cycle). An event visits only the pods that wait for its kind.

mod ready;

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use skep_clock::InstantExt as _;
use tokio::time::Instant;

pub(crate) use self::ready::Slot;
use self::ready::{Rank, Ready};
use crate::framework::{ClusterEvent, EventKind, Plugin};
use crate::pod_info::PodInfo;
use crate::profile::{Point, Profile};
use crate::snapshot::Snapshot;

/// After this time an unschedulable pod is tried again, even without an event.
const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(300);

type Uid = Arc<str>;

enum SubQueue {
    Active,
    /// The pod is popped early when no pod is active, unless it is backing off after an error.
    Backoff {
        until: Instant,
    },
    Unschedulable {
        until: Instant,
        plugins: Vec<Arc<dyn Plugin>>,
    },
    Gated {
        plugin: Arc<dyn Plugin>,
    },
    /// Since the event with this number.
    InFlight {
        since: u64,
        has_changed: bool,
    },
}

impl SubQueue {
    /// The index in [`SchedulingQueue::lengths`].
    fn index(&self) -> usize {
        match self {
            Self::Active => 0,
            Self::Backoff { .. } => 1,
            Self::Unschedulable { .. } => 2,
            Self::Gated { .. } => 3,
            Self::InFlight { .. } => 4,
        }
    }

    /// The plugins whose events the pod waits for.
    fn plugins(&self) -> &[Arc<dyn Plugin>] {
        match self {
            Self::Unschedulable { plugins, .. } => plugins,
            Self::Gated { plugin } => std::slice::from_ref(plugin),
            _ => &[],
        }
    }

    fn kinds(&self) -> impl Iterator<Item = &'static EventKind> {
        self.plugins()
            .iter()
            .flat_map(|plugin| plugin.events_to_register())
    }
}

struct QueuedPod {
    pod: PodInfo,
    profile: Arc<Profile>,
    sub_queue: SubQueue,
    arrival: u64,
    attempts: u32,
    first_attempt: Option<Instant>,
    /// The end of the backoff after the last failure.
    backoff_end: Option<Instant>,
    /// The last failure was an error, not a refusal.
    has_error: bool,
    /// The last failure is still being reported. The pod is not popped until that is done.
    is_suspended: bool,
}

impl QueuedPod {
    /// The pod's rank, if it is in [`SchedulingQueue::ready`].
    fn rank(&self) -> Option<Rank> {
        let priority = Reverse(self.pod.resources.priority);
        match self.sub_queue {
            _ if self.is_suspended => None,
            SubQueue::Active => Some((false, priority)),
            SubQueue::Backoff { .. } if !self.has_error => Some((true, priority)),
            _ => None,
        }
    }

    fn timer(&self) -> Option<(Instant, Uid)> {
        let (SubQueue::Backoff { until } | SubQueue::Unschedulable { until, .. }) = self.sub_queue
        else {
            return None;
        };
        Some((until, Arc::clone(&self.pod.resources.uid)))
    }

    /// Moves the pod to the active or the backoff queue, if PreEnqueue allows it.
    fn enqueue(&mut self, now: Instant) {
        let gate = self
            .profile
            .at(Point::PreEnqueue)
            .iter()
            .find(|gate| gate.plugin.pre_enqueue(&self.pod).is_err());
        self.sub_queue = match (gate, self.backoff_end) {
            (Some(gate), _) => SubQueue::Gated {
                plugin: Arc::clone(&gate.plugin),
            },
            (None, Some(until)) if until > now => SubQueue::Backoff { until },
            (None, _) => SubQueue::Active,
        };
    }
}

pub(crate) struct SchedulingQueue {
    /// The initial and the maximum backoff.
    backoff: (Duration, Duration),
    pods: HashMap<Uid, QueuedPod>,
    /// The active pods, and then those that may end their backoff early.
    ready: Ready,
    timers: BTreeSet<(Instant, Uid)>,
    waiting: HashMap<EventKind, HashSet<Uid>>,
    /// Numbers arrivals and events.
    counter: u64,
    last_events: HashMap<EventKind, u64>,
    lengths: [usize; 5],
}

impl SchedulingQueue {
    pub(crate) fn new(backoff_first: Duration, backoff_max: Duration) -> Self {
        Self {
            backoff: (backoff_first, backoff_max),
            pods: HashMap::new(),
            ready: Ready::default(),
            timers: BTreeSet::new(),
            waiting: HashMap::new(),
            counter: 0,
            last_events: HashMap::new(),
            lengths: [0; 5],
        }
    }

    /// Adds a pending pod, or updates it.
    pub(crate) fn add_or_update(&mut self, pod: PodInfo, profile: &Arc<Profile>, now: Instant) {
        self.counter += 1;
        let mut queued = self.take(pod.uid()).unwrap_or_else(|| QueuedPod {
            pod: pod.clone(),
            profile: Arc::clone(profile),
            sub_queue: SubQueue::Active,
            arrival: self.counter,
            attempts: 0,
            first_attempt: None,
            backoff_end: None,
            has_error: false,
            is_suspended: false,
        });
        queued.pod = pod;
        match &mut queued.sub_queue {
            SubQueue::InFlight { has_changed, .. } => *has_changed = true,
            _ => queued.enqueue(now),
        }
        self.put(queued);
    }

    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.pods.contains_key(uid)
    }

    /// How often a pod was popped, and when for the first time.
    pub(crate) fn attempts(&self, uid: &str) -> Option<(u32, Instant)> {
        self.pods
            .get(uid)
            .and_then(|queued| Some((queued.attempts, queued.first_attempt?)))
    }

    /// Removes a pod that was bound or deleted.
    pub(crate) fn remove(&mut self, uid: &str) {
        self.take(uid);
    }

    /// Returns the next pod to schedule. It stays in flight until it is removed or put back.
    /// Its slot must be returned to [`SchedulingQueue::finish`].
    pub(crate) fn pop(&mut self, now: Instant) -> Option<(PodInfo, Arc<Profile>, Slot)> {
        while let Some((_, uid)) = self.timers.first().filter(|(due, _)| *due <= now).cloned() {
            self.change(&uid, |queued| queued.enqueue(now));
        }
        let (uid, slot) = self.ready.next()?;
        let since = self.counter;
        self.change(&uid, |queued| {
            queued.sub_queue = SubQueue::InFlight {
                since,
                has_changed: false,
            };
            queued.attempts = queued.attempts.saturating_add(1);
            queued.first_attempt.get_or_insert(now);
            (queued.pod.clone(), Arc::clone(&queued.profile), slot)
        })
    }

    /// Frees a slot, and charges its namespace the duration of the scheduling cycle.
    pub(crate) fn finish(&mut self, slot: Slot, cost: Duration) {
        self.ready.finish(slot, cost);
    }

    /// Requeues a pod that these plugins rejected. It waits for an event that may help, unless one
    /// came during the cycle. It is suspended until [`SchedulingQueue::release`].
    pub(crate) fn add_unschedulable(
        &mut self,
        uid: &str,
        refused_by: &BTreeSet<&'static str>,
        now: Instant,
    ) {
        let Some(mut queued) = self.take_failed(uid, now) else {
            return;
        };
        let all = &queued.profile.plugins;
        let mut plugins: Vec<_> = all
            .iter()
            .filter(|one| refused_by.contains(one.name))
            .map(|one| Arc::clone(&one.plugin))
            .collect();
        // After an extender's refusal, or without any node, any event may help.
        if plugins.len() < refused_by.len() || plugins.is_empty() {
            plugins.push(Arc::new(AnyChange));
        }
        let unschedulable = SubQueue::Unschedulable {
            until: now.plus(UNSCHEDULABLE_MAX),
            plugins,
        };
        let SubQueue::InFlight { since, has_changed } =
            std::mem::replace(&mut queued.sub_queue, unschedulable)
        else {
            return self.put(queued);
        };
        if has_changed
            || queued
                .sub_queue
                .kinds()
                .any(|kind| self.last_events.get(kind) > Some(&since))
        {
            queued.enqueue(now);
        }
        self.put(queued);
    }

    /// Requeues a pod after an error. It is retried after its backoff, and is suspended until
    /// [`SchedulingQueue::release`].
    pub(crate) fn retry(&mut self, uid: &str, now: Instant) {
        let Some(mut queued) = self.take_failed(uid, now) else {
            return;
        };
        queued.has_error = true;
        queued.enqueue(now);
        self.put(queued);
    }

    /// Makes a pod eligible again after its failure was reported.
    pub(crate) fn release(&mut self, uid: &str) {
        self.change(uid, |queued| queued.is_suspended = false);
    }

    /// Activates a pod that waits for an event.
    pub(crate) fn activate(&mut self, uid: &str, now: Instant) {
        self.change(uid, |queued| match &mut queued.sub_queue {
            SubQueue::InFlight { has_changed, .. } => *has_changed = true,
            _ => queued.enqueue(now),
        });
    }

    /// Activates the pods that an event may help.
    pub(crate) fn on_event(&mut self, event: ClusterEvent<'_>, snapshot: &Snapshot, now: Instant) {
        let kind = event.kind();
        self.counter += 1;
        self.last_events.insert(kind, self.counter);
        let is_helped = |uid: &&Uid| {
            let QueuedPod { pod, sub_queue, .. } = &self.pods[*uid];
            let mut plugins = sub_queue
                .plugins()
                .iter()
                .filter(|plugin| plugin.events_to_register().contains(&kind));
            plugins.any(|plugin| plugin.is_helped_by(pod, event, snapshot))
        };
        let helped: Vec<Uid> = self
            .waiting
            .get(&kind)
            .into_iter()
            .flatten()
            .filter(is_helped)
            .cloned()
            .collect();
        helped.iter().for_each(|uid| self.activate(uid, now));
    }

    /// How many pods wait, by upstream's names of the sub-queues.
    pub(crate) fn lengths(&self) -> [(&'static str, usize); 4] {
        let [active, backoff, unschedulable, gated, _] = self.lengths;
        [
            ("active", active),
            ("backoff", backoff),
            ("unschedulable", unschedulable),
            ("gated", gated),
        ]
    }

    /// When the next pod becomes active without an event.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    fn take_failed(&mut self, uid: &str, now: Instant) -> Option<QueuedPod> {
        let mut queued = self.take(uid)?;
        let (first, most) = self.backoff;
        let backoff = first
            .saturating_mul(2u32.saturating_pow(queued.attempts.saturating_sub(1)))
            .min(most);
        self.counter += 1;
        (queued.arrival, queued.backoff_end) = (self.counter, Some(now.plus(backoff)));
        (queued.has_error, queued.is_suspended) = (false, true);
        Some(queued)
    }

    fn change<T>(&mut self, uid: &str, change: impl FnOnce(&mut QueuedPod) -> T) -> Option<T> {
        let mut queued = self.take(uid)?;
        let result = change(&mut queued);
        self.put(queued);
        Some(result)
    }

    fn take(&mut self, uid: &str) -> Option<QueuedPod> {
        let queued = self.pods.remove(uid)?;
        self.lengths[queued.sub_queue.index()] -= 1;
        if let Some(rank) = queued.rank() {
            self.ready
                .remove(rank, queued.pod.namespace(), queued.arrival);
        }
        if let Some(timer) = queued.timer() {
            self.timers.remove(&timer);
        }
        for kind in queued.sub_queue.kinds() {
            self.waiting.entry(*kind).or_default().remove(uid);
        }
        Some(queued)
    }

    fn put(&mut self, queued: QueuedPod) {
        let uid = Arc::clone(&queued.pod.resources.uid);
        self.lengths[queued.sub_queue.index()] += 1;
        if let Some(rank) = queued.rank() {
            self.ready.insert(
                rank,
                queued.pod.namespace(),
                queued.arrival,
                Arc::clone(&uid),
            );
        }
        self.timers.extend(queued.timer());
        for kind in queued.sub_queue.kinds() {
            self.waiting
                .entry(*kind)
                .or_default()
                .insert(Arc::clone(&uid));
        }
        self.pods.insert(uid, queued);
    }
}

/// Waits for any change of nodes and their pods.
struct AnyChange;

impl Plugin for AnyChange {
    fn events_to_register(&self) -> &'static [EventKind] {
        &[
            EventKind::Node,
            EventKind::NodeRemoved,
            EventKind::PodAdded,
            EventKind::PodRemoved,
        ]
    }
}

#[cfg(test)]
mod tests;
