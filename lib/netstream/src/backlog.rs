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
    /// The namespace of each waiting Service.
    queue: FairQueue<String>,
    /// The Services of each namespace, in order.
    waiting: BTreeMap<String, VecDeque<(ObjectName, Progress)>>,
    /// That of the Service that was popped last.
    current: Progress,
    /// Turns that are finished only at the end of a pause, with their costs.
    paused: Vec<(Instant, Turn, Duration)>,
    /// The number of updates that have ended.
    updates: u64,
    /// The oldest and the latest update that are not written, with their numbers.
    marks: VecDeque<(u64, Mark)>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// The number of the update that the Service came in.
    update: u64,
    /// The cost of its turns so far.
    spent: Duration,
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
            current: Progress::default(),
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
        let progress = Progress {
            update: self.updates,
            spent: Duration::ZERO,
        };
        self.enqueue(&service.namespace.clone())
            .push_back((service, progress));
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
        let (turn, namespace) = self.queue.pop()?;

        let waiting = self.waiting.get_mut(&namespace)?;
        let (service, progress) = waiting.pop_front()?;
        if waiting.is_empty() {
            self.waiting.remove(&namespace);
        }
        self.current = progress;
        Some((turn, service))
    }

    /// Ends the last turn of a Service with `entries`, which took `cost`.
    pub fn finish(&mut self, turn: Turn, entries: u64, cost: Duration, now: Instant) {
        let pause = pause_after(self.current.spent.saturating_add(cost));
        match entries < LARGE_SERVICE_ENTRIES {
            true => self.queue.finish(turn, cost),
            false => self.paused.push((now.plus(pause), turn, cost)),
        }
    }

    /// Ends a turn after which the Service that was popped last is not written completely. It gets
    /// the next turn of its namespace, at `resume` or later, and its update is not marked before.
    pub fn suspend(&mut self, turn: Turn, service: ObjectName, cost: Duration, resume: Instant) {
        let progress = Progress {
            spent: self.current.spent.saturating_add(cost),
            ..self.current
        };
        self.enqueue(&service.namespace.clone())
            .push_front((service, progress));
        self.paused.push((resume, turn, cost));
    }

    /// When the next pause ends.
    pub fn resumes_at(&self) -> Option<Instant> {
        self.paused.iter().map(|(until, ..)| *until).min()
    }

    /// Marks the updates as far as they are written. All Services that were popped must be.
    pub fn mark(&mut self) {
        let first = self.waiting.values().filter_map(VecDeque::front);
        let oldest = first.map(|(_, progress)| progress.update).min();
        while let Some((_, mark)) = self
            .marks
            .pop_front_if(|(number, _)| oldest.is_none_or(|it| *number < it))
        {
            mark.done();
        }
        self.marks
            .back()
            .into_iter()
            .for_each(|(_, mark)| mark.done_except(self.waiting.keys()));
    }

    /// Gives a namespace one more turn. The caller adds a Service to the result.
    fn enqueue(&mut self, namespace: &str) -> &mut VecDeque<(ObjectName, Progress)> {
        self.queue.push(namespace, namespace.to_owned());
        self.waiting.entry(namespace.to_owned()).or_default()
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

    #[test]
    fn a_suspended_service_lets_other_namespaces_pass_and_is_acknowledged_at_its_end() {
        let mut backlog = Backlog::default();
        let replica = Replica::new("here");
        let commit = Commit {
            revision: 7,
            ..Commit::default()
        };
        replica.apply(Vec::new(), &commit).unwrap();
        let mut items = replica.reader(&[Kind::Service]).items().skip(2);
        let Some(Some(Item::End(mark))) = items.next().now_or_never() else {
            panic!("an empty list has ended")
        };
        backlog.push(ObjectName::new("large", "a"));
        backlog.end(mark);

        let now = Instant::now();
        let cost = Duration::from_millis(1);
        let (turn, service) = backlog.pop(now).unwrap();
        backlog.push(ObjectName::new("large", "b"));
        backlog.suspend(turn, service, cost, now);
        backlog.push(ObjectName::new("small", "c"));

        for (name, marked) in [("c", 0), ("a", 7), ("b", 7)] {
            let (turn, service) = backlog.pop(now).unwrap();
            backlog.finish(turn, 1, cost, now);
            backlog.mark();
            assert_eq!((&*service.name, *replica.marked().borrow()), (name, marked));
        }
    }
}
