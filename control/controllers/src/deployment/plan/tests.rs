mod rollouts;
mod world;

use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;
use world::{BROKEN, World};

fn deployment(replicas: i32, image: &str, strategy: Value) -> Deployment {
    from_value(json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "d", "generation": 2},
        "spec": {
            "replicas": replicas,
            "revisionHistoryLimit": 2,
            "progressDeadlineSeconds": 600,
            "strategy": strategy,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
        },
    }))
    .unwrap()
}

fn rolling(surge: i32, unavailable: i32) -> Value {
    json!({
        "type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable},
    })
}

/// A Deployment whose rollout with the image `a` is complete.
fn rolled_out(replicas: i32, strategy: Value) -> World {
    let mut world = World::new(deployment(replicas, "a", strategy));
    world.run();
    world
}

#[test]
fn a_first_rollout_creates_one_full_replica_set() {
    let world = rolled_out(3, rolling(1, 1));
    assert_eq!(world.sizes(), [3]);
    assert_eq!(world.revision(), 1);
    let status = world.deployment.status.as_ref().unwrap();
    assert_eq!(status.updated_replicas, Some(3));
    assert_eq!(status.observed_generation, Some(2));
    assert_eq!(world.reason("Progressing"), "NewReplicaSetAvailable");
    assert_eq!(world.reason("Available"), "MinimumReplicasAvailable");
}

#[test]
fn a_rollout_replaces_all_pods() {
    for (replicas, surge, unavailable) in [
        (1, 1, 0),
        (3, 1, 0),
        (3, 0, 1),
        (10, 3, 2),
        (10, 10, 0),
        (4, 1, 4),
    ] {
        let mut world = rolled_out(replicas, rolling(surge, unavailable));
        world.set_image("b");
        world.run();
        assert_eq!(
            world.sizes(),
            [0, replicas],
            "{replicas} {surge} {unavailable}"
        );
        assert_eq!(world.revision(), 2);
    }
}

#[test]
fn a_rollback_reuses_the_replica_set() {
    let mut world = rolled_out(3, rolling(1, 0));
    for image in ["b", "a"] {
        world.set_image(image);
        world.run();
    }
    assert_eq!(world.sizes(), [3, 0]);
    assert_eq!(world.revision(), 3);
}

#[test]
fn history_is_cut_to_its_limit() {
    let mut world = rolled_out(1, rolling(1, 0));
    for image in ["b", "c", "d", "e"] {
        world.set_image(image);
        world.run();
    }
    assert_eq!(world.sizes(), [0, 0, 1]);
}

#[test]
fn recreate_waits_until_the_old_are_gone() {
    let mut world = rolled_out(2, json!({"type": "Recreate"}));
    world.set_image("b");
    world.step();
    assert_eq!(world.sizes(), [0]);
    world.step_set(0);
    world.step_set(0);
    world.step();
    assert_eq!(world.sizes(), [0], "old pods still run");
    world.run();
    assert_eq!(world.sizes(), [0, 2]);
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let mut world = rolled_out(2, rolling(1, 0));
    world.deployment.spec.paused = Some(true);
    world.deployment.spec.replicas = Some(5);
    world.set_image("b");
    world.run();
    assert_eq!(world.sizes(), [5]);
    assert_eq!(world.reason("Progressing"), "DeploymentPaused");
    world.deployment.spec.paused = Some(false);
    world.run();
    assert_eq!(world.sizes(), [0, 5]);
}

#[test]
fn a_rollout_in_flight_is_scaled_in_proportion() {
    let mut world = rolled_out(10, rolling(3, 2));
    world.set_image(BROKEN);
    world.run();
    assert_eq!(world.sizes(), [8, 5]);
    world.deployment.spec.replicas = Some(15);
    world.step();
    // 5 more: 3 for the larger, 2 for the other.
    assert_eq!(world.sizes(), [11, 7]);
}

#[test]
fn a_stalled_rollout_times_out() {
    let mut world = rolled_out(3, rolling(1, 0));
    world.set_image(BROKEN);
    world.run();
    assert_eq!(world.reason("Progressing"), "ReplicaSetUpdated");
    let left = world.plan().deadline_in.unwrap();
    assert!(
        left > SignedDuration::from_secs(590) && left <= SignedDuration::from_secs(601),
        "{left:?}"
    );
    world.run_to_the_end();
    assert_eq!(world.reason("Progressing"), "ProgressDeadlineExceeded");
}

#[test]
fn unhealthy_old_pods_go_first() {
    let mut world = rolled_out(4, rolling(1, 0));
    world.set_image(BROKEN);
    world.run();
    assert_eq!(world.sizes(), [4, 1]);
    world.set_image("b");
    world.step();
    world.step();
    assert_eq!(world.sizes(), [4, 0, 0]);
}
