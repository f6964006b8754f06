//! Every rollout finishes, whatever interrupts it. [`World::step`] checks that it stays within
//! `maxSurge` and `maxUnavailable`.

use proptest::option;
use proptest::prelude::{Just, any, prop, prop_assert, prop_oneof, proptest};
use proptest::strategy::Strategy;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    /// A change of the spec.
    Apply {
        image: Option<&'static str>,
        replicas: Option<i32>,
        strategy: Option<Value>,
    },
    Pause(bool),
    /// A reconcile of the Deployment.
    Deployment,
    /// A reconcile of one ReplicaSet.
    ReplicaSet(usize),
    /// A pod terminates, or becomes ready.
    Pod(usize),
    /// A pod changes its phase and readiness.
    PodStatus(usize, &'static str, &'static str),
}

fn strategy() -> impl Strategy<Value = Value> {
    let rolling = (0..4i32, 0..4i32).prop_filter("one must be above 0", |bounds| *bounds != (0, 0));
    prop_oneof![
        Just(json!({"type": "Recreate"})),
        rolling.prop_map(|(surge, unavailable)| super::rolling(surge, unavailable))
    ]
}

fn event() -> impl Strategy<Value = Event> {
    // Reusing an earlier image is a rollback.
    let image = option::of(prop::sample::select(vec!["a", "b", "c", BROKEN]));
    let status = prop::sample::select(vec![("Running", "False"), ("Failed", "False")]);
    prop_oneof![
        2 => (image, option::of(0..7i32), option::of(strategy()))
            .prop_map(|(image, replicas, strategy)| Event::Apply { image, replicas, strategy }),
        1 => any::<bool>().prop_map(Event::Pause),
        6 => Just(Event::Deployment),
        6 => (0..4usize).prop_map(Event::ReplicaSet),
        6 => (0..10usize).prop_map(Event::Pod),
        1 => (0..10usize, status).prop_map(|(index, (phase, ready))| Event::PodStatus(index, phase, ready)),
    ]
}

impl World {
    fn play(&mut self, event: Event) {
        match event {
            Event::Apply {
                image,
                replicas,
                strategy,
            } => {
                image.into_iter().for_each(|image| self.set_image(image));
                let spec = &mut self.deployment.spec;
                spec.replicas = replicas.or(spec.replicas);
                spec.strategy = strategy
                    .map(|strategy| from_value(strategy).unwrap())
                    .or(spec.strategy.take());
            }
            Event::Pause(paused) => self.deployment.spec.paused = Some(paused),
            Event::Deployment => _ = self.step(),
            Event::ReplicaSet(index) => _ = self.step_set(index),
            Event::Pod(index) => _ = self.step_pod(index),
            Event::PodStatus(index, phase, ready) => self.set_pod(index, phase, ready),
        }
    }
}

proptest! {
    #[test]
    fn every_rollout_ends(events in prop::collection::vec(event(), 0..80)) {
        let mut world = World::new(deployment(3, "a", rolling(1, 0)));
        events.into_iter().for_each(|event| world.play(event));
        world.deployment.spec.paused = None;
        world.run_to_the_end();
        let image = world.deployment.spec.template.spec.as_ref().unwrap().containers[0].image.as_deref();
        match &*world.reason("Progressing") {
            "NewReplicaSetAvailable" => prop_assert!(world.is_rolled_out(), "{:?}", world.sizes()),
            reason => prop_assert!(reason == "ProgressDeadlineExceeded" && image == Some(BROKEN), "{reason}"),
        }
    }
}

#[test]
fn a_rollout_whose_template_size_and_strategy_change_at_once_ends() {
    let mut world = rolled_out(3, rolling(1, 0));
    world.set_image("b");
    world.step();
    world.step_set(1);
    world.play(Event::Apply {
        image: Some("c"),
        replicas: Some(5),
        strategy: Some(json!({"type": "Recreate"})),
    });
    world.run();
    assert_eq!(world.sizes(), [0, 0, 5]);
}

#[test]
fn a_replica_set_whose_status_is_stale_stays_in_the_history() {
    let mut world = World::new(deployment(3, "a", rolling(1, 0)));
    world.deployment.spec.revision_history_limit = Some(0);
    world.step();
    // The status does not count the new pods yet.
    world.step_set(0);
    world.set_image("b");
    world.step();
    world.play(Event::Apply {
        image: Some("c"),
        replicas: None,
        strategy: Some(json!({"type": "Recreate"})),
    });
    world.step();
    // A paused Deployment scales up its newest ReplicaSet, and cleans up the others.
    world.deployment.spec.paused = Some(true);
    world.step();
    world.step();
    assert_eq!(world.sizes(), [0, 3]);
    world.run();
    assert_eq!(world.sizes(), [3]);
}

#[test]
fn a_replica_set_is_not_scaled_down_and_deleted_at_once() {
    let mut world = World::new(deployment(3, "a", rolling(1, 0)));
    world.deployment.spec.revision_history_limit = Some(0);
    world.step();
    world.step_set(0);
    world.play(Event::Pause(true));
    world.play(Event::Apply {
        image: Some("b"),
        replicas: Some(0),
        strategy: None,
    });
    world.step();
    assert_eq!(world.sizes(), [0]);
    world.run();
    assert!(world.sets.is_empty() && world.pods.is_empty());
}

#[test]
fn a_sleeping_deployment_keeps_its_last_release_without_a_history() {
    let mut world = World::new(deployment(0, "a", rolling(1, 0)));
    world.deployment.spec.revision_history_limit = Some(0);
    let annotations = &mut world.deployment.metadata.annotations;
    let key = skep_balancing::sleep::BEFORE_SLEEP.to_owned();
    annotations
        .get_or_insert_default()
        .insert(key, String::new());
    world.run();
    world.set_image("b");
    world.run();
    assert_eq!(world.sizes(), [0, 0]);
}

#[test]
fn a_deployment_reports_a_stuck_old_pod() {
    let mut world = rolled_out(1, json!({"type": "Recreate"}));
    world.set_image("b");
    // The pod is deleted, but never terminates.
    while world.step() | world.step_set(0) {}
    assert_eq!((world.sizes(), world.pods.len()), (vec![0], 1));
    world.clock += world.plan().deadline_in.unwrap();
    world.step();
    assert_eq!(world.reason("Progressing"), "ProgressDeadlineExceeded");
}
