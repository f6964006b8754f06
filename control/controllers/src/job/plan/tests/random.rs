//! Random histories: pods finish or are deleted, the spec changes, and the controller is killed
//! between writes. The final state must be correct.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    /// A reconcile, which is killed after this many writes.
    Killed(usize),
    Reconciled,
    Ended(usize, bool),
    Deleted(usize),
    Suspended(bool),
    Parallelism(i32),
    Passed(i64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..6_usize).prop_map(Event::Killed),
        4 => Just(Event::Reconciled),
        4 => (0..8_usize, any::<bool>()).prop_map(|(pod, succeeds)| Event::Ended(pod, succeeds)),
        1 => (0..8_usize).prop_map(Event::Deleted),
        1 => any::<bool>().prop_map(Event::Suspended),
        1 => (0..5).prop_map(Event::Parallelism),
        2 => (1..60_i64).prop_map(Event::Passed),
    ]
}

fn spec() -> impl Strategy<Value = serde_json::Value> {
    let mode = prop_oneof![
        Just(json!({})),
        Just(json!({"podReplacementPolicy": "Failed"})),
        Just(json!({"completionMode": "Indexed"})),
        Just(json!({"completionMode": "Indexed", "backoffLimitPerIndex": 30})),
        Just(json!({"completionMode": "Indexed", "podReplacementPolicy": "Failed"})),
    ];
    (mode, 0..7, 1..5).prop_map(|(mut spec, completions, parallelism)| {
        spec["completions"] = json!(completions);
        spec["parallelism"] = json!(parallelism);
        spec["backoffLimit"] = json!(1000);
        spec
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn each_pod_is_counted_once(spec in spec(), events in proptest::collection::vec(event(), 0..40)) {
        let completions = spec["completions"].as_i64().unwrap();
        let mut world = World::new(spec);
        let mut foreign = Pod::default();
        foreign.metadata.labels = world.spec().template.metadata.as_ref().unwrap().labels.clone();
        let owner = json!([{
            "apiVersion": "v1",
            "kind": "Other",
            "name": "o",
            "uid": "o",
            "controller": true,
        }]);
        foreign.metadata.owner_references = skep_codec::from_value(owner).unwrap();
        world.create(foreign);
        let foreign = Arc::clone(&world.pods[0]);

        for event in events {
            match event {
                Event::Killed(writes) => { world.step(writes); }
                Event::Reconciled => { world.step(usize::MAX); }
                Event::Ended(pod, succeeds) => world.end(pod + 1, succeeds),
                Event::Deleted(pod) => world.evict(pod + 1),
                Event::Suspended(suspended) => world.spec().suspend = Some(suspended),
                Event::Parallelism(pods) => world.spec().parallelism = Some(pods),
                Event::Passed(seconds) => world.clock += SignedDuration::from_secs(seconds),
            }
        }
        world.spec().suspend = Some(false);
        world.spec().parallelism = Some(3);
        world.run(|_| true);

        let status = world.status();
        prop_assert_eq!(world.reason(), "CompletionsReached");
        let succeeded = i64::from(status.succeeded.unwrap_or(0));
        if status.completed_indexes.is_some() {
            prop_assert_eq!(succeeded, completions);
        } else {
            prop_assert!(succeeded >= completions);
            prop_assert_eq!(status.succeeded.unwrap_or(0), world.ended.0);
        }
        prop_assert_eq!(status.failed.unwrap_or(0), world.ended.1);
        prop_assert!(world.pods.iter().all(|pod| !is_tracked(pod)));
        prop_assert!(world.pods.contains(&foreign), "the pod of another controller is as it was");
    }
}
