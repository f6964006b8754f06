mod world;

use proptest::prelude::{Just, any, prop, prop_assert, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy;
use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;
use world::{BROKEN, World};

fn rolling(surge: i32, unavailable: i32) -> Value {
    json!({
        "type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable},
    })
}

/// A DaemonSet with a ready pod on each node.
fn rolled_out(nodes: usize, strategy: Value) -> World {
    let mut world = World::new(nodes, strategy);
    world.run();
    assert_eq!(world.images(), vec![Some("a".to_owned()); nodes]);
    world
}

#[test]
fn a_pod_is_pinned_to_its_node_and_tolerates_condition_taints() {
    let world = rolled_out(2, rolling(0, 1));
    let pod = world.pod_of("node-1");
    assert_eq!(
        target_node(&Pod {
            spec: pod.spec.clone().map(|spec| PodSpec {
                node_name: None,
                ..spec
            }),
            ..pod.clone()
        }),
        Some("node-1")
    );
    let tolerations = pod.spec.as_ref().unwrap().tolerations.clone().unwrap();
    let keys: Vec<_> = tolerations
        .iter()
        .map(|toleration| toleration.key.clone().unwrap())
        .collect();
    let expected = [
        "not-ready",
        "unreachable",
        "disk-pressure",
        "memory-pressure",
        "pid-pressure",
        "unschedulable",
    ];
    assert_eq!(
        keys,
        expected.map(|condition| format!("node.kubernetes.io/{condition}"))
    );
    let status = world.set.status.clone().unwrap();
    assert_eq!(
        (
            status.desired_number_scheduled,
            status.number_ready,
            status.number_unavailable
        ),
        (2, 2, Some(0))
    );
}

#[test]
fn taints_block_or_evict_pods() {
    let mut world = rolled_out(3, rolling(0, 1));
    world.taint(0, "NoSchedule");
    world.taint(1, "NoExecute");
    world.run();
    assert_eq!(
        world.images(),
        [Some("a".to_owned()), None, Some("a".to_owned())]
    );
    let status = world.set.status.clone().unwrap();
    assert_eq!(
        (status.desired_number_scheduled, status.number_misscheduled),
        (1, 1)
    );
    // An update deletes the pod that it cannot replace.
    world.set_image("b");
    world.run();
    assert_eq!(world.images(), [None, None, Some("b".to_owned())]);
}

#[test]
fn an_update_replaces_all_pods_or_waits_for_their_deletion() {
    for strategy in [rolling(0, 1), rolling(0, 3), rolling(1, 0), rolling(3, 0)] {
        let mut world = rolled_out(4, strategy);
        world.set_image("b");
        world.run();
        assert_eq!(world.images(), vec![Some("b".to_owned()); 4]);
    }
    let mut world = rolled_out(2, json!({"type": "OnDelete"}));
    world.set_image("b");
    world.run();
    assert_eq!(world.images(), vec![Some("a".to_owned()); 2]);
    world.delete(0);
    world.run();
    assert_eq!(world.images(), [Some("b".to_owned()), Some("a".to_owned())]);
}

#[test]
fn a_rollback_keeps_the_pods_that_were_not_replaced() {
    for strategy in [rolling(0, 1), rolling(1, 0)] {
        let mut world = rolled_out(3, strategy);
        let kept = world.pod_of("node-2").metadata.uid.clone();
        world.set_image(BROKEN);
        world.run();
        let status = world.set.status.clone().unwrap();
        assert!(status.number_available >= Some(2), "{status:?}");
        world.set_image("a");
        world.run();
        assert_eq!(world.images(), vec![Some("a".to_owned()); 3]);
        assert_eq!(world.pod_of("node-2").metadata.uid, kept);
    }
}

#[test]
fn a_failed_pod_is_replaced_after_its_back_off() {
    for strategy in [rolling(0, 1), rolling(1, 0)] {
        let mut world = rolled_out(1, strategy);
        world.set_phase(0, "Failed");
        world
            .backoff
            .insert("node-0".to_owned(), SignedDuration::from_secs(8));
        let plan = world.plan();
        assert_eq!((plan.delete.len(), plan.create.len()), (0, 0));
        assert_eq!(plan.again_in, Some(SignedDuration::from_secs(8)));
        world.backoff.clear();
        world.run();
        assert_eq!(world.images(), [Some("a".to_owned())]);
    }
}

#[derive(Clone, Debug)]
enum Event {
    Image(&'static str),
    Strategy(Value),
    AddNode,
    RemoveNode(usize),
    Taint(usize, &'static str),
    /// A pod is deleted externally.
    Delete(usize),
    Phase(usize, &'static str),
    Unready(usize),
    Reconcile,
    /// The controller is killed after this many writes.
    Killed(usize),
    /// The scheduler and the kubelet do the next step for a pod.
    Pod(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let strategy = prop_oneof![
        (1..4i32).prop_map(|n| rolling(n, 0)),
        (1..4i32).prop_map(|n| rolling(0, n)),
        Just(json!({"type": "OnDelete"}))
    ];
    prop_oneof![
        2 => prop::sample::select(vec!["a", "b", "c", BROKEN]).prop_map(Event::Image),
        1 => strategy.prop_map(Event::Strategy),
        1 => Just(Event::AddNode),
        1 => (0..6usize).prop_map(Event::RemoveNode),
        1 => (0..6usize, prop::sample::select(vec!["", "NoSchedule", "NoExecute"])).prop_map(|(node, effect)| Event::Taint(node, effect)),
        1 => (0..9usize).prop_map(Event::Delete),
        1 => (0..9usize, prop::sample::select(vec!["Failed", "Succeeded"])).prop_map(|(pod, phase)| Event::Phase(pod, phase)),
        1 => (0..9usize).prop_map(Event::Unready),
        8 => Just(Event::Reconcile),
        3 => (0..6usize).prop_map(Event::Killed),
        9 => (0..9usize).prop_map(Event::Pod),
    ]
}

proptest! {
    #[test]
    fn it_converges_from_any_state(events in prop::collection::vec(event(), 0..80), surges in any::<bool>()) {
        let mut world = World::new(3, rolling(0, 1));
        for event in events {
            match event {
                Event::Image(image) => world.set_image(image),
                Event::Strategy(strategy) => world.set_strategy(strategy),
                Event::AddNode => world.add_node(),
                Event::RemoveNode(node) => world.remove_node(node),
                Event::Taint(node, effect) => world.taint(node, effect),
                Event::Delete(pod) => world.delete(pod),
                Event::Phase(pod, phase) => world.set_phase(pod, phase),
                Event::Unready(pod) => world.set_ready(pod, "False"),
                Event::Reconcile => _ = world.step(),
                Event::Killed(writes) => _ = world.step_until(writes),
                Event::Pod(pod) => _ = world.step_pod(pod),
            }
        }
        world.set_strategy(if surges { rolling(2, 0) } else { rolling(0, 2) });
        world.set_image("good");
        world.run();
        for (node, image) in world.nodes.iter().zip(world.images()) {
            match Placement::of(&pod_spec(&world.set), node) {
                Placement::Run => prop_assert_eq!(image.as_deref(), Some("good")),
                Placement::Stay => prop_assert!(image.is_none_or(|image| image == "good")),
                Placement::Leave => prop_assert_eq!(image, None),
            }
        }
    }
}
