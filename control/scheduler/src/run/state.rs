//! The scheduler's state. Each change of the snapshot sends its events to the queue.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::framework::ClusterEvent;
use crate::pod_info::{PodInfo, PodResources};
use crate::preemption::Budgets;
use crate::queue::SchedulingQueue;
use crate::snapshot::{Placed, Snapshot};

pub(super) struct State {
    pub(super) snapshot: Snapshot,
    pub(super) queue: SchedulingQueue,
    pub(super) budgets: Budgets,
    /// The binding cycles that wait in Permit or PreBind, by the UIDs of their pods.
    pub(super) waiting: HashMap<Arc<str>, CancellationToken>,
}

impl State {
    pub(super) fn new(queue: SchedulingQueue) -> Self {
        Self {
            snapshot: Snapshot::default(),
            queue,
            budgets: Budgets::default(),
            waiting: HashMap::new(),
        }
    }

    pub(super) fn on_event(&mut self, event: ClusterEvent<'_>) {
        self.queue.on_event(event, &self.snapshot, Instant::now());
    }

    /// `None` removes the node.
    pub(super) fn set_node(&mut self, name: &str, node: Option<&Node>) {
        let Some(node) = node else {
            self.snapshot.remove_node(name);
            return self.on_event(ClusterEvent::NodeRemoved);
        };
        if self.snapshot.set_node(node)
            && let Some(info) = self.snapshot.node(name)
        {
            self.queue
                .on_event(ClusterEvent::Node(info), &self.snapshot, Instant::now());
        }
    }

    /// Adds or updates a pod on a node.
    pub(super) fn set_pod(&mut self, pod: PodResources, node: &str, is_assumed: bool) {
        let uid = Arc::clone(&pod.uid);
        let was_there = self.snapshot.pod(&uid).is_some();
        let old = self.snapshot.room_of(&uid).cloned();
        self.snapshot.set_pod(pod, node, is_assumed);
        let Some(new) = self.snapshot.pod(&uid).cloned() else {
            return;
        };
        let is_same = old
            .as_ref()
            .is_some_and(|old| old.node == new.node && old.pod.class == new.pod.class);
        let shrinks = |old: &Placed| {
            old.pod
                .requests
                .iter()
                .any(|(name, amount)| amount > new.pod.requests.get(name))
        };
        self.on_removed(old.filter(|old| !is_same || shrinks(old)));
        if let Some(node) = self
            .snapshot
            .node_at(new.node)
            .filter(|_| !(was_there && is_same))
        {
            self.queue.on_event(
                ClusterEvent::PodAdded(&new.pod, node),
                &self.snapshot,
                Instant::now(),
            );
        }
    }

    /// Removes a pod that ended or was deleted.
    pub(super) fn remove_pod(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.free_room(uid);
        if let Some(waiting) = self.waiting.remove(uid) {
            waiting.cancel();
        }
    }

    /// Releases the resources of a pending pod that is assumed or nominated.
    pub(super) fn forget(&mut self, uid: &str) {
        if self
            .snapshot
            .pod(uid)
            .is_none_or(|placed| placed.is_assumed)
        {
            self.free_room(uid);
        }
    }

    /// Nominates a pending pod for a node.
    pub(super) fn nominate(&mut self, pod: &PodInfo, node: &str) {
        if self.queue.contains(pod.uid()) && self.snapshot.pod(pod.uid()).is_none() {
            let old = self.snapshot.room_of(pod.uid()).cloned();
            self.snapshot.nominate(pod, node);
            self.on_removed(old.filter(|old| {
                self.snapshot
                    .node(node)
                    .is_none_or(|new| new.id != old.node)
            }));
        }
    }

    fn free_room(&mut self, uid: &str) {
        let old = self.snapshot.room_of(uid).cloned();
        self.snapshot.remove_pod(uid);
        self.on_removed(old);
    }

    fn on_removed(&mut self, old: Option<Placed>) {
        let Some((node, old)) = old.and_then(|old| Some((self.snapshot.node_at(old.node)?, old)))
        else {
            return;
        };
        let now = Instant::now();
        self.queue.on_event(
            ClusterEvent::PodRemoved(&old.pod, node),
            &self.snapshot,
            now,
        );
        // After the last victim, the nominated pods fit or may preempt again.
        if old.pod.is_preempted && !node.pods().iter().any(|pod| pod.is_preempted) {
            node.nominated
                .iter()
                .for_each(|pod| self.queue.activate(&pod.uid, now));
        }
    }
}
