//! The order of the pods that can be scheduled now: by priority, then the namespace that has used
//! the least scheduling time, then by arrival.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use skep_fair::{FairQueue, Turn};

use super::Uid;

/// Concurrent bindings and failure reports of the scheduler, for the pods of one namespace and
/// priority. All pods together have twice as many. Further pods wait in the queue.
#[doc(alias = "limit")]
pub(super) const NAMESPACE_WRITES_MAX: usize = 128;

/// Whether the pods are backing off, and their priority. The least rank goes first.
pub(super) type Rank = (bool, Reverse<i32>);

#[derive(Default)]
pub(super) struct Ready {
    levels: BTreeMap<Rank, Level>,
    slots: usize,
}

/// The pods of one rank.
struct Level {
    /// Each key of `pods`, once.
    namespaces: FairQueue<String>,
    /// By namespace and arrival. An empty namespace is removed at its turn.
    pods: HashMap<String, BTreeMap<u64, Uid>>,
    len: usize,
    slots: usize,
}

/// The right to schedule one pod and write the result, until [`Ready::finish`].
pub(crate) struct Slot(Rank, Turn);

impl Ready {
    pub(super) fn insert(&mut self, rank: Rank, namespace: &str, arrival: u64, uid: Uid) {
        let new = || Level {
            namespaces: FairQueue::new(NAMESPACE_WRITES_MAX),
            pods: HashMap::new(),
            len: 0,
            slots: 0,
        };
        let level = self.levels.entry(rank).or_insert_with(new);
        let pods = level.pods.entry(namespace.to_owned()).or_insert_with(|| {
            level.namespaces.push(namespace, namespace.to_owned());
            BTreeMap::new()
        });
        level.len += usize::from(pods.insert(arrival, uid).is_none());
    }

    pub(super) fn remove(&mut self, rank: Rank, namespace: &str, arrival: u64) {
        self.change(rank, |level| {
            level.len -= usize::from(
                level
                    .pods
                    .get_mut(namespace)
                    .and_then(|pods| pods.remove(&arrival))
                    .is_some(),
            );
        });
    }

    /// The next pod, which the caller removes. A pod that waits for a slot is not overtaken by one
    /// of a lower priority, which could take its room.
    pub(super) fn next(&mut self) -> Option<(Uid, Slot)> {
        let (rank, level) = self.levels.iter_mut().find(|(_, level)| level.len > 0)?;
        while self.slots < 2 * NAMESPACE_WRITES_MAX {
            let (turn, namespace) = level.namespaces.pop()?;
            if let Some((_, uid)) = level
                .pods
                .get(&namespace)
                .and_then(BTreeMap::first_key_value)
            {
                level.namespaces.push(&namespace, namespace.clone());
                (level.slots, self.slots) = (level.slots + 1, self.slots + 1);
                return Some((uid.clone(), Slot(*rank, turn)));
            }
            level.pods.remove(&namespace);
            level.namespaces.finish(turn, Duration::ZERO);
        }
        None
    }

    pub(super) fn finish(&mut self, Slot(rank, turn): Slot, cost: Duration) {
        self.slots -= 1;
        self.change(rank, |level| {
            level.slots -= 1;
            level.namespaces.finish(turn, cost);
        });
    }

    fn change(&mut self, rank: Rank, change: impl FnOnce(&mut Level)) {
        let Some(level) = self.levels.get_mut(&rank) else {
            return;
        };
        change(level);
        if level.len == 0 && level.slots == 0 {
            self.levels.remove(&rank);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.levels.is_empty()
    }
}
