//! The state of a work queue: which keys are queued, being processed, or delayed. It has no locks
//! and no clock; the time is an argument.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};

use tokio::time::Instant;

use crate::reconciler::Key;

/// Why a key was added, e.g. `Pod`.
pub(crate) type Cause = &'static str;

/// While keys are queued, a resync gets one of this many turns.
const RESYNC_TURNS: u8 = 16;

/// The instants say when the key was added.
enum KeyState {
    Queued(Cause, Instant),
    Processing,
    ProcessingAndDirty(Cause, Instant),
}

pub(crate) struct State<K> {
    len_max: usize,
    keys: HashMap<K, KeyState>,
    /// The queued keys of each namespace that has some.
    waiting: HashMap<String, VecDeque<K>>,
    waiting_len: usize,
    /// The keys of `waiting`, in the order of their turns.
    turns: VecDeque<String>,
    turns_since_resync: u8,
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
    backlog: Vec<(K, Instant)>,
    resync: bool,
}

impl<K: Key> State<K> {
    pub(crate) fn new(len_max: usize) -> Self {
        Self {
            len_max,
            keys: HashMap::new(),
            waiting: HashMap::new(),
            waiting_len: 0,
            turns: VecDeque::new(),
            turns_since_resync: 0,
            due: HashMap::new(),
            timers: BinaryHeap::new(),
            timer_keys: HashMap::new(),
            timer_id: 0,
            failures: HashMap::new(),
            failing: HashSet::new(),
            set_aside: HashSet::new(),
            backlog: Vec::new(),
            resync: false,
        }
    }

    pub(crate) fn add(&mut self, key: K, cause: Cause, now: Instant) {
        match self.keys.get_mut(&key) {
            Some(KeyState::Queued(..) | KeyState::ProcessingAndDirty(..)) => {}
            Some(state @ KeyState::Processing) => *state = KeyState::ProcessingAndDirty(cause, now),
            None if self.set_aside.contains(&key) => {}
            None => self.enqueue(key, cause, now),
        }
    }

    fn enqueue(&mut self, key: K, cause: Cause, now: Instant) {
        match self.waiting.get_mut(key.namespace()) {
            Some(keys) if keys.len() >= self.len_max => return self.request_resync(),
            Some(keys) => keys.push_back(key.clone()),
            None => {
                self.turns.push_back(key.namespace().to_owned());
                self.waiting.insert(key.namespace().to_owned(), [key.clone()].into());
            }
        }
        self.waiting_len += 1;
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

    /// Whether a resync is due now. The previous one must be finished first.
    pub(crate) fn take_resync(&mut self) -> bool {
        self.resync && self.backlog.is_empty() && self.waiting_len < self.len_max && std::mem::take(&mut self.resync)
    }

    pub(crate) fn set_backlog(&mut self, keys: Vec<K>, now: Instant) {
        self.backlog = keys.into_iter().map(|key| (key, now)).collect();
    }

    /// The next key to process, and when it was added. Queued keys have priority over those of a
    /// resync.
    pub(crate) fn next(&mut self, now: Instant) -> Option<(K, Cause, Instant)> {
        self.promote(now);
        self.turns_since_resync = (self.turns_since_resync + 1) % RESYNC_TURNS;
        match self.turns_since_resync {
            0 => self.next_of_resync().or_else(|| self.next_queued(now)),
            _ => self.next_queued(now).or_else(|| self.next_of_resync()),
        }
    }

    fn next_queued(&mut self, now: Instant) -> Option<(K, Cause, Instant)> {
        let namespace = self.turns.pop_front()?;
        let keys = self.waiting.get_mut(&namespace)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.waiting.remove(&namespace);
        } else {
            self.turns.push_back(namespace);
        }
        self.waiting_len -= 1;
        match self.keys.insert(key.clone(), KeyState::Processing) {
            Some(KeyState::Queued(cause, added)) => Some((key, cause, added)),
            _ => Some((key, "unknown", now)),
        }
    }

    fn next_of_resync(&mut self) -> Option<(K, Cause, Instant)> {
        while let Some((key, added)) = self.backlog.pop() {
            if self.keys.contains_key(&key) || self.set_aside.contains(&key) {
                self.add(key, "resync", added);
            } else {
                self.keys.insert(key.clone(), KeyState::Processing);
                return Some((key, "resync", added));
            }
        }
        None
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

    /// Marks the key as processed.
    pub(crate) fn done(&mut self, key: &K) {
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
        self.waiting_len + self.backlog.len()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn state(len_max: usize) -> (State<&'static str>, Instant) {
        (State::new(len_max), Instant::now())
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
        state.done(&"a");
        assert_eq!(state.next(now), Some(("a", "two", now)));
        state.done(&"a");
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
        state.done(&"a");
        assert_eq!(state.next(now + 9 * second), None);
    }

    #[test]
    fn an_overflow_means_a_resync() {
        let (mut state, now) = state(2);
        for key in ["a", "b", "c"] {
            state.add(key, "event", now);
        }
        assert!(!state.take_resync(), "no room yet");
        assert!(state.next(now).is_some());
        assert!(state.take_resync());
        state.set_backlog(vec!["c", "b", "a"], now);
        assert_eq!(state.next(now), Some(("b", "event", now)));
        assert_eq!(state.next(now), Some(("c", "resync", now)), "a and b run already");
        state.done(&"a");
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
        let (mut state, now) = (State::new(3), Instant::now());
        for key in ["a1", "a2", "a3", "a4", "b1", "b2", "c1"] {
            state.add(Namespaced(key), "event", now);
        }
        let order: Vec<_> = std::iter::from_fn(|| state.next(now)).map(|(key, ..)| key.0).collect();
        assert_eq!(order, ["a1", "b1", "c1", "a2", "b2", "a3"]);
        assert!(state.take_resync());
    }

    #[test]
    fn a_busy_key_does_not_starve_a_resync() {
        let (mut state, now) = state(8);
        state.set_backlog(vec!["old"], now);
        let mut turns = (0..RESYNC_TURNS).map(|_| {
            state.add("busy", "event", now);
            let (key, ..) = state.next(now).unwrap();
            state.done(&key);
            key
        });
        assert!(turns.any(|key| key == "old"));
    }
}
