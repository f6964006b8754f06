mod world;

use proptest::prelude::{Just, any, prop, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy;
use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;
use world::{BROKEN, World};

/// A complete StatefulSet with three pods of the image `a`.
fn complete(spec: Value) -> World {
    let mut world = World::new(spec);
    world.run();
    assert_eq!(world.images(), [(0, "a"), (1, "a"), (2, "a")]);
    world
}

fn rolling(partition: i32, unavailable: i32) -> Value {
    json!({
        "type": "RollingUpdate",
        "rollingUpdate": {"partition": partition, "maxUnavailable": unavailable},
    })
}

#[test]
fn a_pod_gets_its_name_claim_and_hostname() {
    let world = complete(json!({"ordinals": {"start": 0}}));
    let pod = world.pod(1);
    let labels = pod.metadata.labels.as_ref().unwrap();
    let revision = world
        .set
        .status
        .as_ref()
        .unwrap()
        .update_revision
        .clone()
        .unwrap();
    assert_eq!(
        json!(labels),
        json!({
            "app": "db", "apps.kubernetes.io/pod-index": "1", "controller-revision-hash": revision,
            "statefulset.kubernetes.io/pod-name": "db-1",
        })
    );
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!(
        (spec.hostname.as_deref(), spec.subdomain.as_deref()),
        (Some("db-1"), Some("dbs"))
    );
    assert_eq!(
        json!(spec.volumes),
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-1"}}])
    );
    let claim = &world.claims["data-db-1"];
    assert_eq!(
        json!(claim.metadata.labels),
        json!({"app": "db", "tier": "gold"})
    );
    assert_eq!(claim.metadata.owner_references, None);
}

#[test]
fn ordered_pods_start_and_stop_one_by_one() {
    let mut world = World::new(json!({}));
    let names = |plan: Plan| {
        plan.changes
            .create
            .iter()
            .map(|pod| name(pod).to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(world.plan()), ["db-0"]);
    world.step();
    assert_eq!(names(world.plan()), Vec::<String>::new());
    world.run();
    world.set.spec.replicas = Some(0);
    // If several pods are not available, none is deleted.
    world.set_ready(0, "False");
    world.set_ready(1, "False");
    world.set_ready(2, "False");
    assert_eq!(world.plan().changes.delete.len(), 0);
    world.set_ready(0, "True");
    world.set_ready(1, "True");
    assert_eq!(name(world.plan().changes.delete[0].as_ref()), "db-2");
    world.run();
    assert_eq!(world.images(), []);

    let parallel = World::new(json!({"podManagementPolicy": "Parallel", "ordinals": {"start": 5}}));
    assert_eq!(names(parallel.plan()), ["db-5", "db-6", "db-7"]);
}

#[test]
fn a_partition_keeps_old_pods_even_if_they_are_deleted() {
    let mut world = complete(json!({"updateStrategy": rolling(2, 1)}));
    world.set_image("b");
    world.run();
    assert_eq!(world.images(), [(0, "a"), (1, "a"), (2, "b")]);
    world.delete(0);
    world.delete(2);
    world.run();
    assert_eq!(world.images(), [(0, "a"), (1, "a"), (2, "b")]);
    let status = world.set.status.clone().unwrap();
    assert_eq!(
        (status.current_replicas, status.updated_replicas),
        (Some(2), Some(1))
    );
    assert_ne!(status.current_revision, status.update_revision);
    world.set.spec.update_strategy = Some(from_value(rolling(0, 1)).unwrap());
    world.run();
    assert_eq!(world.images(), [(0, "b"), (1, "b"), (2, "b")]);
    let status = world.set.status.clone().unwrap();
    assert_eq!(status.current_revision, status.update_revision);
}

#[test]
fn an_update_goes_from_the_last_pod_to_the_first_and_several_at_once_if_allowed() {
    for (unavailable, expected) in [(1, vec!["db-2"]), (2, vec!["db-2", "db-1"])] {
        let mut world = complete(json!({"updateStrategy": rolling(0, unavailable)}));
        world.set_image("b");
        let deleted = world.plan().changes.delete;
        assert_eq!(
            deleted
                .iter()
                .map(|pod| name(pod.as_ref()))
                .collect::<Vec<_>>(),
            expected
        );
    }
}

#[test]
fn an_update_waits_for_a_pod_that_runs_but_not_for_one_that_cannot() {
    let mut world = complete(json!({"updateStrategy": rolling(0, 1)}));
    world.set_ready(1, "False");
    world.set_image("b");
    assert_eq!(world.plan().changes.delete.len(), 0);
    world.set_ready(1, "True");
    world.set_image(BROKEN);
    world.run();
    assert_eq!(world.images(), [(0, "a"), (1, "a"), (2, BROKEN)]);
    world.set_image("a");
    world.run();
    assert_eq!(world.images(), [(0, "a"), (1, "a"), (2, "a")]);
}

#[test]
fn claims_go_with_pods_or_with_the_set_if_the_policy_says_so() {
    let policy = json!({"whenDeleted": "Delete", "whenScaled": "Delete"});
    let mut world = complete(json!({"persistentVolumeClaimRetentionPolicy": policy}));
    let owner = |world: &World, claim: &str| {
        world.claims[claim]
            .metadata
            .owner_references
            .clone()
            .unwrap()[0]
            .kind
            .clone()
    };
    assert_eq!(owner(&world, "data-db-2"), "StatefulSet");
    world.set.spec.replicas = Some(2);
    world.step();
    assert_eq!(owner(&world, "data-db-2"), "Pod");
    assert_eq!(owner(&world, "data-db-1"), "StatefulSet");
    // The next pod waits until the claim of the last one is gone.
    world.set.spec.replicas = Some(3);
    world.step_pod(2);
    assert_eq!(world.plan().changes.create.len(), 0);
    world.collect_claims();
    assert!(!world.claims.contains_key("data-db-2"));
    world.run();
    assert_eq!(owner(&world, "data-db-2"), "StatefulSet");

    let mut world = complete(json!({}));
    world.set.spec.replicas = Some(0);
    world.run();
    assert_eq!(world.claims.len(), 3);
}

#[test]
fn a_huge_number_of_replicas_is_created_step_by_step() {
    let world = World::new(json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel"}));
    assert_eq!(world.plan().changes.create.len(), BURST);
}

#[derive(Clone, Debug)]
enum Event {
    Image(&'static str),
    Replicas(i32),
    Start(i32),
    Strategy(Value),
    Delete(i32),
    Phase(i32, &'static str),
    Unready(i32),
    Reconcile,
    /// The controller is killed after this many writes.
    Killed(usize),
    /// The kubelet does the next step for a pod.
    Pod(i32),
}

fn event() -> impl Strategy<Value = Event> {
    let rolling =
        (0..4i32, 1..4i32).prop_map(|(partition, unavailable)| rolling(partition, unavailable));
    let ordinals = || 0..7i32;
    prop_oneof![
        2 => prop::sample::select(vec!["a", "b", "c", BROKEN]).prop_map(Event::Image),
        1 => (0..5i32).prop_map(Event::Replicas),
        1 => (0..3i32).prop_map(Event::Start),
        1 => prop_oneof![rolling, Just(json!({"type": "OnDelete"}))].prop_map(Event::Strategy),
        1 => ordinals().prop_map(Event::Delete),
        1 => (ordinals(), prop::sample::select(vec!["Failed", "Succeeded"])).prop_map(|(pod, phase)| Event::Phase(pod, phase)),
        1 => ordinals().prop_map(Event::Unready),
        8 => Just(Event::Reconcile),
        3 => (0..6usize).prop_map(Event::Killed),
        9 => ordinals().prop_map(Event::Pod),
    ]
}

proptest! {
    #[test]
    fn it_converges_from_any_state(
        events in prop::collection::vec(event(), 0..80), parallel in any::<bool>(), deletes in any::<bool>(),
    ) {
        let claims = if deletes { "Delete" } else { "Retain" };
        let mut world = World::new(json!({
            "podManagementPolicy": if parallel { "Parallel" } else { "OrderedReady" },
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain", "whenScaled": claims},
        }));
        for event in events {
            match event {
                Event::Image(image) => world.set_image(image),
                Event::Replicas(replicas) => world.set.spec.replicas = Some(replicas),
                Event::Start(start) => world.set.spec.ordinals = Some(from_value(json!({"start": start})).unwrap()),
                Event::Strategy(strategy) => world.set.spec.update_strategy = Some(from_value(strategy).unwrap()),
                Event::Delete(pod) => world.delete(pod),
                Event::Phase(pod, phase) => world.set_phase(pod, phase),
                Event::Unready(pod) => world.set_ready(pod, "False"),
                Event::Reconcile => _ = world.step(),
                Event::Killed(writes) => _ = world.step_until(writes),
                Event::Pod(pod) => _ = world.step_pod(pod),
            }
        }
        world.set.spec.replicas = Some(3);
        world.set.spec.ordinals = None;
        world.set.spec.update_strategy = Some(from_value(rolling(0, 1)).unwrap());
        world.set_image("good");
        world.run();
        prop_assert_eq!(world.images(), [(0, "good"), (1, "good"), (2, "good")]);
        let status = world.set.status.unwrap();
        prop_assert_eq!(status.current_revision, status.update_revision);
    }
}
