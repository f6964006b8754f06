use serde_json::{Value, json};

use super::ready::NAMESPACE_WRITES_MAX;
use super::*;
use crate::testing::{node, pod, profile};

const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    queue: SchedulingQueue,
    profile: Arc<Profile>,
    snapshot: Snapshot,
    now: Instant,
}

impl Fixture {
    /// With the node `n`, which has one CPU.
    fn new() -> Self {
        let mut snapshot = Snapshot::default();
        snapshot.set_node(&node("n", "1", &Value::Null));
        Self {
            queue: SchedulingQueue::new(SECOND, 10 * SECOND),
            profile: Arc::new(profile()),
            snapshot,
            now: Instant::now(),
        }
    }

    fn add(&mut self, name: &str, cpu: &str, spec: &Value) {
        self.queue.add_or_update(
            pod(name, cpu, &json!({"spec": spec})),
            &self.profile,
            self.now,
        );
    }

    fn add_slow(&mut self, name: &str) {
        self.queue.add_or_update(
            pod(name, "1", &json!({"metadata": {"namespace": "slow"}})),
            &self.profile,
            self.now,
        );
    }

    /// Pops all pods that are ready now.
    fn pop_all(&mut self) -> Vec<String> {
        let next = || {
            let (pod, _, slot) = self.queue.pop(self.now)?;
            self.queue.finish(
                slot,
                if pod.namespace() == "slow" {
                    5 * SECOND
                } else {
                    2 * SECOND
                },
            );
            Some(pod.name().to_owned())
        };
        std::iter::from_fn(next).collect()
    }

    fn refuse(&mut self, name: &str, plugin: &'static str) {
        self.queue
            .add_unschedulable(name, &[plugin].into(), self.now);
        self.queue.release(name);
    }

    fn change_node(&mut self, cpu: &str) {
        self.snapshot.set_node(&node("n", cpu, &Value::Null));
        self.queue.on_event(
            ClusterEvent::Node(self.snapshot.node("n").unwrap()),
            &self.snapshot,
            self.now,
        );
    }
}

#[test]
fn priority_first_then_arrival() {
    let mut it = Fixture::new();
    for (name, priority) in [("a", 0), ("b", 5), ("c", 0), ("d", 5)] {
        it.add(name, "1", &json!({"priority": priority}));
    }
    assert_eq!(it.pop_all(), ["b", "d", "a", "c"]);
}

#[test]
fn only_an_event_that_may_help_wakes() {
    let mut it = Fixture::new();
    it.add("small", "2", &json!({}));
    it.add("large", "8", &json!({}));
    it.add("lonely", "1", &json!({}));
    it.pop_all();
    assert!(
        it.queue.lengths().iter().all(|(_, length)| *length == 0),
        "in flight"
    );
    it.refuse("small", "NodeResourcesFit");
    it.refuse("large", "NodeResourcesFit");
    it.refuse("lonely", "NodePorts");
    assert_eq!(it.queue.lengths()[2], ("unschedulable", 3));
    let gone = pod("gone", "1", &Value::Null);
    it.queue.on_event(
        ClusterEvent::PodRemoved(&gone.resources, it.snapshot.node("n").unwrap()),
        &it.snapshot,
        it.now,
    );
    assert_eq!(
        it.pop_all(),
        [""; 0],
        "it has freed too little, and no port"
    );
    it.change_node("4");
    assert_eq!(it.pop_all(), ["small", "lonely"]);
    it.now += UNSCHEDULABLE_MAX;
    assert_eq!(it.pop_all(), ["large"], "in the end it is tried anyway");
}

#[test]
fn an_event_during_the_cycle_is_not_missed_and_the_report_ends_first() {
    let mut it = Fixture::new();
    it.add("a", "2", &json!({"priority": 9}));
    it.pop_all();
    it.change_node("4");
    it.queue
        .add_unschedulable("a", &["NodeResourcesFit"].into(), it.now);
    assert_eq!(it.pop_all(), [""; 0]);
    it.queue.release("a");
    it.add("b", "1", &json!({}));
    assert_eq!(
        it.pop_all(),
        ["b", "a"],
        "a back-off ends early only when no pod is active"
    );
}

#[test]
fn the_backoff_after_errors_doubles_up_to_its_limit() {
    let mut it = Fixture::new();
    it.add("a", "1", &json!({}));
    for seconds in [1, 2, 4, 8, 10, 10] {
        assert_eq!(it.pop_all(), ["a"]);
        it.queue.retry("a", it.now);
        it.queue.release("a");
        assert_eq!(it.pop_all(), [""; 0]);
        it.now += seconds * SECOND;
        assert_eq!(it.queue.next_due(), Some(it.now));
    }
}

#[test]
fn a_gated_pod_waits_until_it_changes() {
    let mut it = Fixture::new();
    it.add("a", "1", &json!({"schedulingGates": [{"name": "g"}]}));
    it.change_node("4");
    it.now += UNSCHEDULABLE_MAX;
    assert_eq!(it.pop_all(), [""; 0]);
    it.add("a", "1", &json!({}));
    assert_eq!(it.pop_all(), ["a"]);
}

#[test]
fn a_removed_pod_is_forgotten() {
    let mut it = Fixture::new();
    it.add("a", "1", &json!({}));
    it.add("b", "1", &json!({}));
    it.pop_all();
    it.refuse("b", "NodePorts");
    it.add("c", "1", &json!({}));
    ["a", "b", "c"]
        .iter()
        .for_each(|name| it.queue.remove(name));
    it.refuse("a", "NodePorts");
    let SchedulingQueue {
        pods,
        ready,
        timers,
        waiting,
        ..
    } = &it.queue;
    assert!(
        pods.is_empty()
            && ready.is_empty()
            && timers.is_empty()
            && waiting.values().all(HashSet::is_empty)
    );
}

#[test]
fn namespaces_of_one_priority_get_equal_time() {
    let mut it = Fixture::new();
    ["A", "B", "C"].iter().for_each(|name| it.add_slow(name));
    ["a", "b", "c", "d"]
        .iter()
        .for_each(|name| it.add(name, "1", &json!({})));
    assert_eq!(it.pop_all().concat(), "AabcBdC");
}

#[test]
fn a_namespace_with_slow_writes_leaves_slots_to_others() {
    let mut it = Fixture::new();
    (0..=NAMESPACE_WRITES_MAX).for_each(|number| it.add_slow(&number.to_string()));
    let mut writing: Vec<_> = std::iter::from_fn(|| it.queue.pop(it.now)).collect();
    it.add("low", "1", &json!({"priority": -1}));
    it.add("other", "1", &json!({}));
    assert_eq!(it.pop_all(), ["other"]);
    it.queue.finish(writing.pop().unwrap().2, SECOND);
    assert_eq!(it.pop_all(), [&NAMESPACE_WRITES_MAX.to_string(), "low"]);
}
