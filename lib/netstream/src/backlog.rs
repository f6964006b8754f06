//! The changed Services that wait for their turn, and the updates that wait for those (ADR 331).

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use skep_clock::InstantExt as _;
use skep_fair::{FairQueue, Turn};
use skep_netmodel::ObjectName;

use crate::Mark;

/// After a node has written a Service with this many table entries, the other changes of its
/// namespace wait three times as long as that took, and at most 3 seconds.
#[doc(alias = "limit")]
const LARGE_SERVICE_ENTRIES: u64 = 4_096;
/// Well below the time for which pods wait for nodes.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The Services that a reader has yet to write. Namespaces take turns.
pub struct Backlog {
    queue: FairQueue<ObjectName>,
    /// For each namespace, the numbers of the updates that its queued Services came in.
    waiting: BTreeMap<String, VecDeque<u64>>,
    /// Turns that are finished only at the end of a pause, with their costs.
    paused: Vec<(Instant, Turn, Duration)>,
    /// The number of updates that have ended.
    updates: u64,
    /// The oldest and the latest update that are not written, with their numbers.
    marks: VecDeque<(u64, Mark)>,
}

/// The pause after work that others could not interrupt, so that most of them meet none.
pub fn pause_after(cost: Duration) -> Duration {
    cost.saturating_mul(3).min(PAUSE_MAX)
}

impl Default for Backlog {
    fn default() -> Self {
        let (waiting, paused, updates, marks) = Default::default();
        Self {
            queue: FairQueue::new(1),
            waiting,
            paused,
            updates,
            marks,
        }
    }
}

impl Backlog {
    /// Whether no Service waits.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Adds a Service of the current update. The caller avoids duplicates.
    pub fn push(&mut self, service: ObjectName) {
        self.waiting
            .entry(service.namespace.clone())
            .or_default()
            .push_back(self.updates);
        self.queue.push(&service.namespace.clone(), service);
    }

    /// Records the end of an update.
    pub fn end(&mut self, mark: Mark) {
        self.marks.truncate(1);
        self.marks.push_back((self.updates, mark));
        self.updates += 1;
    }

    /// The Service whose turn it is.
    pub fn pop(&mut self, now: Instant) -> Option<(Turn, ObjectName)> {
        let ended = self.paused.extract_if(.., |(until, ..)| *until <= now);
        ended.for_each(|(_, turn, cost)| self.queue.finish(turn, cost));
        let (turn, service) = self.queue.pop()?;
        if self
            .waiting
            .get_mut(&service.namespace)
            .is_some_and(|all| all.pop_front().is_some() && all.is_empty())
        {
            self.waiting.remove(&service.namespace);
        }
        Some((turn, service))
    }

    /// Ends a turn that took `cost` for `entries`.
    pub fn finish(&mut self, turn: Turn, entries: u64, cost: Duration, now: Instant) {
        match entries < LARGE_SERVICE_ENTRIES {
            true => self.queue.finish(turn, cost),
            false => self.paused.push((now.plus(pause_after(cost)), turn, cost)),
        }
    }

    /// When the next pause ends.
    pub fn resumes_at(&self) -> Option<Instant> {
        self.paused.iter().map(|(until, ..)| *until).min()
    }

    /// Marks the updates as far as they are written. All Services that were popped must be.
    pub fn mark(&mut self) {
        let oldest = self.waiting.values().filter_map(VecDeque::front).min();
        while let Some((_, mark)) = self
            .marks
            .pop_front_if(|(number, _)| oldest.is_none_or(|it| *number < *it))
        {
            mark.done();
        }
        self.marks
            .back()
            .into_iter()
            .for_each(|(_, mark)| mark.done_except(self.waiting.keys()));
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;
    use crate::v1::{Commit, Kind, Partial};
    use crate::{Item, Replica, Sink as _, hash};

    #[test]
    fn large_services_delay_neither_the_writes_nor_the_acknowledgement_of_another_namespace() {
        let mut backlog = Backlog::default();
        let replica = Replica::new("here");
        let start = Instant::now();
        for (namespace, name) in [
            ("large", "a"),
            ("large", "b"),
            ("small", "c"),
            ("small", "d"),
        ] {
            backlog.push(ObjectName::new(namespace, name));
        }
        let update = |revision| {
            replica
                .apply(
                    Vec::new(),
                    &Commit {
                        revision,
                        ..Commit::default()
                    },
                )
                .unwrap();
        };
        update(7);
        let mut items = replica.reader(&[Kind::Service]).items().skip(2);
        let Some(Some(Item::End(mark))) = items.next().now_or_never() else {
            panic!("an empty list has ended")
        };
        backlog.end(mark);
        let mut written_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            let mut names = String::new();
            while let Some((turn, service)) = backlog.pop(now) {
                let entries = LARGE_SERVICE_ENTRIES - u64::from(service.namespace == "small");
                backlog.finish(turn, entries, Duration::from_secs(1), now);
                names.push_str(&service.name);
            }
            backlog.mark();
            (
                names,
                *replica.marked().borrow(),
                replica.partial().borrow().clone(),
            )
        };
        let partial = |revision| {
            Some(Partial {
                revision,
                behind: vec![hash("large")],
            })
        };
        assert_eq!(written_at(0), ("acd".to_owned(), 0, partial(7)));
        update(8);
        assert_eq!(written_at(2), (String::new(), 0, partial(8)));
        assert_eq!(written_at(3), ("b".to_owned(), 8, None));
    }
}
