//! The state of a work queue: which keys are queued, being processed, or delayed. It has no locks
//! and no clock; the time is an argument.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::time::Duration;

use skep_fair::{FairQueue, Turn};
use tokio::time::Instant;

use crate::reconciler::Key;

/// Why a key was added, e.g. `Pod`.
pub(crate) type Cause = &'static str;

/// While keys are queued, a resync gets one of this many turns.
const KEYS_PER_RESYNC: u8 = 16;

/// The instants say when the key was added.
enum KeyState {
    Queued(Cause, Instant),
    Processing,
    ProcessingAndDirty(Cause, Instant),
}

/// The keys that a resync covers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Resync {
    All,
    Namespaces(HashSet<String>),
}

pub(crate) struct State<K> {
    len_max: usize,
    keys: HashMap<K, KeyState>,
    waiting: FairQueue<K>,
    /// The turn of each key that is being processed, and when it began.
    turns: HashMap<K, (Turn, Instant)>,
    keys_since_resync: u8,
    /// When a delayed key is due. `timers` may also hold outdated entries.
    due: HashMap<K, (Instant, u64, Cause)>,
    timers: BinaryHeap<Reverse<(Instant, u64)>>,
    timer_keys: HashMap<u64, K>,
    timer_id: u64,
    failures: HashMap<K, u32>,
    /// Keys that were reported as failing, until they succeed.
    failing: HashSet<K>,
    /// Keys that only their timer requeues.
    set_aside: HashSet<K>,
    /// Keys of a resync that still have to be processed, and when it began.
    backlog: FairQueue<(K, Instant)>,
    /// The backlog's turns of the keys that it has queued, so that it queues only a few at a time.
    backlog_turns: HashMap<K, Turn>,
    resync: bool,
    /// The namespaces that need a resync of their own.
    stale: HashSet<String>,
}

impl<K: Key> State<K> {
    /// Both limits are for one namespace.
    pub(crate) fn new(len_max: usize, workers: usize) -> Self {
        Self {
            len_max,
            keys: HashMap::new(),
            waiting: FairQueue::new(workers),
            turns: HashMap::new(),
            keys_since_resync: 0,
            due: HashMap::new(),
            timers: BinaryHeap::new(),
            timer_keys: HashMap::new(),
            timer_id: 0,
            failures: HashMap::new(),
            failing: HashSet::new(),
            set_aside: HashSet::new(),
            backlog: FairQueue::new(workers),
            backlog_turns: HashMap::new(),
            resync: false,
            stale: HashSet::new(),
        }
    }

    pub(crate) fn add(&mut self, key: K, cause: Cause, now: Instant) {
        match self.keys.get_mut(&key) {
            Some(KeyState::Queued(..) | KeyState::ProcessingAndDirty(..)) => {}
            Some(state @ KeyState::Processing) => *state = KeyState::ProcessingAndDirty(cause, now),
            None if self.set_aside.contains(&key) => {}
            None if self.waiting.len_of(key.namespace()) >= self.len_max => {
                self.mark_stale(key.namespace());
            }
            None => self.enqueue(key, cause, now),
        }
    }

    fn enqueue(&mut self, key: K, cause: Cause, now: Instant) {
        self.waiting.push(key.namespace(), key.clone());
        self.keys.insert(key, KeyState::Queued(cause, now));
    }

    /// Ignores the key until `until`. Call it while the key is being processed.
    pub(crate) fn set_aside(&mut self, key: K, until: Instant) {
        if let Some((_, id, _)) = self.due.remove(&key) {
            self.timer_keys.remove(&id);
        }
        self.set_aside.insert(key.clone());
        self.add_at(key, until, "retry");
    }

    /// Adds a key later. If it is already delayed, the earlier time counts.
    pub(crate) fn add_at(&mut self, key: K, at: Instant, cause: Cause) {
        if let Some((earlier, id, _)) = self.due.get(&key) {
            if *earlier <= at {
                return;
            }
            self.timer_keys.remove(id);
        }
        self.timer_id += 1;
        self.timers.push(Reverse((at, self.timer_id)));
        self.timer_keys.insert(self.timer_id, key.clone());
        self.due.insert(key, (at, self.timer_id, cause));
    }

    pub(crate) fn request_resync(&mut self) {
        self.resync = true;
    }

    /// Requests a resync of one namespace.
    pub(crate) fn mark_stale(&mut self, namespace: &str) {
        self.stale.insert(namespace.to_owned());
    }

    /// The resync that is due now. A stale namespace must first finish its previous one.
    pub(crate) fn take_resync(&mut self) -> Option<Resync> {
        if std::mem::take(&mut self.resync) {
            return Some(Resync::All);
        }
        let is_due =
            |it: &String| self.backlog.len_of(it) == 0 && self.waiting.len_of(it) < self.len_max;
        let due: HashSet<String> = self.stale.extract_if(is_due).collect();
        (!due.is_empty()).then_some(Resync::Namespaces(due))
    }

    /// Begins a resync. A namespace that is still in one becomes stale instead.
    pub(crate) fn set_backlog(&mut self, keys: Vec<K>, now: Instant) {
        let (idle, busy): (Vec<K>, Vec<K>) = keys
            .into_iter()
            .partition(|key| self.backlog.len_of(key.namespace()) == 0);
        busy.iter().for_each(|key| self.mark_stale(key.namespace()));
        idle.iter()
            .rev()
            .for_each(|key| self.backlog.push(key.namespace(), (key.clone(), now)));
    }

    /// The next key to process, and when it was added. Queued keys have priority over those of a
    /// resync.
    pub(crate) fn next(&mut self, now: Instant) -> Option<(K, Cause, Instant)> {
        self.promote(now);
        self.keys_since_resync = (self.keys_since_resync + 1) % KEYS_PER_RESYNC;
        if self.keys_since_resync == 0 {
            self.enqueue_from_backlog();
        }
        let (turn, key) = loop {
            match self.waiting.pop() {
                Some(next) => break next,
                None => self.enqueue_from_backlog()?,
            }
        };
        self.turns.insert(key.clone(), (turn, now));
        match self.keys.insert(key.clone(), KeyState::Processing) {
            Some(KeyState::Queued(cause, added)) => Some((key, cause, added)),
            _ => Some((key, "unknown", now)),
        }
    }

    /// Queues one key of the resync. `None` if none can be queued now.
    fn enqueue_from_backlog(&mut self) -> Option<()> {
        loop {
            let (turn, (key, added)) = self.backlog.pop()?;
            if !self.keys.contains_key(&key) && !self.set_aside.contains(&key) {
                self.backlog_turns.insert(key.clone(), turn);
                self.enqueue(key, "resync", added);
                return Some(());
            }
            self.backlog.finish(turn, Duration::ZERO);
            self.add(key, "resync", added);
        }
    }

    fn promote(&mut self, now: Instant) {
        while let Some(Reverse((at, id))) = self.timers.peek().copied() {
            if at > now {
                return;
            }
            self.timers.pop();
            if let Some(key) = self.timer_keys.remove(&id)
                && let Some((_, _, cause)) = self.due.remove(&key)
            {
                self.set_aside.remove(&key);
                self.add(key, cause, at);
            }
        }
    }

    /// When the next delayed key is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse((at, _))| *at)
    }

    /// Marks the key as processed, and charges its namespace the time.
    pub(crate) fn done(&mut self, key: &K, now: Instant) {
        if let Some((turn, began)) = self.turns.remove(key) {
            self.waiting.finish(turn, now - began);
            self.backlog_turns
                .remove(key)
                .into_iter()
                .for_each(|turn| self.backlog.finish(turn, now - began));
        }
        if let Some(KeyState::ProcessingAndDirty(cause, added)) = self.keys.remove(key) {
            self.add(key.clone(), cause, added);
        }
    }

    /// Counts a failure and returns the number of failures in a row.
    pub(crate) fn count_failure(&mut self, key: &K) -> u32 {
        let count = self.failures.entry(key.clone()).or_default();
        *count = count.saturating_add(1);
        *count
    }

    pub(crate) fn forget(&mut self, key: &K) {
        self.failures.remove(key);
        self.failing.remove(key);
    }

    /// Counts the key in [`State::failing`] until it is forgotten.
    pub(crate) fn mark_failing(&mut self, key: &K) {
        self.failing.insert(key.clone());
    }

    /// How many keys are failing.
    pub(crate) fn failing(&self) -> usize {
        self.failing.len()
    }

    /// How many keys wait for a worker.
    pub(crate) fn depth(&self) -> usize {
        self.waiting.len() + self.backlog.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(len_max: usize) -> (State<&'static str>, Instant) {
        (State::new(len_max, 5), Instant::now())
    }

    #[test]
    fn a_key_waits_once() {
        let (mut state, now) = state(8);
        state.add("a", "one", now);
        state.add("b", "one", now);
        state.add("a", "two", now + Duration::from_secs(1));
        assert_eq!(state.next(now), Some(("a", "one", now)));
        assert_eq!(state.next(now), Some(("b", "one", now)));
        assert_eq!(state.next(now), None);
    }

    #[test]
    fn a_key_woken_while_it_runs_runs_again() {
        let (mut state, now) = state(8);
        state.add("a", "one", now);
        assert!(state.next(now).is_some());
        state.add("a", "two", now);
        state.add("a", "three", now);
        assert_eq!(state.next(now), None);
        state.done(&"a", now);
        assert_eq!(state.next(now), Some(("a", "two", now)));
        state.done(&"a", now);
        assert_eq!(state.next(now), None);
    }

    #[test]
    fn the_earlier_delay_counts() {
        let (mut state, now) = state(8);
        let second = Duration::from_secs(1);
        state.add_at("a", now + 2 * second, "late");
        state.add_at("a", now + second, "early");
        state.add_at("a", now + 3 * second, "later");
        assert_eq!(state.next(now), None);
        assert_eq!(state.next_due(), Some(now + second));
        assert_eq!(state.next(now + second), Some(("a", "early", now + second)));
        state.done(&"a", now);
        assert_eq!(state.next(now + 9 * second), None);
    }

    #[test]
    fn an_overflow_means_a_resync() {
        let (mut state, now) = state(2);
        for key in ["a", "b", "c"] {
            state.add(key, "event", now);
        }
        assert!(state.take_resync().is_none(), "no room yet");
        assert!(state.next(now).is_some());
        assert!(state.take_resync().is_some());
        state.set_backlog(vec!["c", "b", "a"], now);
        assert_eq!(state.next(now), Some(("b", "event", now)));
        assert_eq!(
            state.next(now),
            Some(("c", "resync", now)),
            "a and b run already"
        );
        state.done(&"a", now);
        assert_eq!(state.next(now), Some(("a", "resync", now)));
    }

    /// The namespace is the first letter.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    struct Namespaced(&'static str);

    impl std::fmt::Display for Namespaced {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(self.0)
        }
    }

    impl Key for Namespaced {
        fn namespace(&self) -> &str {
            &self.0[..1]
        }
    }

    #[test]
    fn namespaces_take_turns_and_overflow_separately() {
        let mut state = State::new(3, 5);
        let now = Instant::now();
        for key in ["a1", "a2", "a3", "a4", "b1", "b2", "c1"] {
            state.add(Namespaced(key), "event", now);
        }
        let order: Vec<_> = std::iter::from_fn(|| state.next(now))
            .map(|(key, ..)| key.0)
            .collect();
        assert_eq!(order, ["a1", "b1", "c1", "a2", "b2", "a3"]);
        state.set_backlog(vec![Namespaced("b3")], now);
        state.set_backlog(vec![Namespaced("b3")], now);
        assert_eq!(
            state.take_resync(),
            Some(Resync::Namespaces(["a".to_owned()].into())),
            "b is still in one"
        );
        assert!(state.next(now).is_some());
        assert_eq!(
            state.take_resync(),
            Some(Resync::Namespaces(["b".to_owned()].into()))
        );
    }

    #[test]
    fn a_busy_key_does_not_starve_a_resync() {
        let (mut state, now) = state(8);
        state.set_backlog(vec!["old"], now);
        let mut turns = (0..=KEYS_PER_RESYNC).map(|_| {
            state.add("busy", "event", now);
            let (key, ..) = state.next(now).unwrap();
            state.done(&key, now);
            key
        });
        assert!(turns.any(|key| key == "old"));
    }

    #[test]
    fn a_namespace_has_limited_workers_and_is_charged_their_time() {
        let mut state = State::new(8, 1);
        let now = Instant::now();
        ["a1", "a2", "b1", "b2", "b3"]
            .into_iter()
            .for_each(|key| state.add(Namespaced(key), "event", now));
        state.set_backlog(vec![Namespaced("a3")], now);
        let running: Vec<_> = std::iter::from_fn(|| state.next(now))
            .map(|(key, ..)| key.0)
            .collect();
        assert_eq!(running, ["a1", "b1"]);
        state.done(&Namespaced("a1"), now + Duration::from_secs(1));
        state.done(&Namespaced("b1"), now);
        let rest = std::iter::from_fn(|| state.next(now).inspect(|(key, ..)| state.done(key, now)));
        assert_eq!(
            rest.map(|(key, ..)| key.0).collect::<Vec<_>>(),
            ["b2", "b3", "a2", "a3"]
        );
    }
}
