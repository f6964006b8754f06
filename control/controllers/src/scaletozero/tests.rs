use std::convert::Infallible;
use std::sync::Arc;

use jiff::Timestamp;
use kube::client::Body;
use skep_balancing::sleep::Phase::{Asleep, Awake, Draining, Waking};
use skep_balancing::sleep::{Phase, Settings, Sleep, State, Target};

use super::health::Obstacle;
use super::plan::{Answer, Member, Observed, Plan, Unreadable, plan};
use super::poll::ask_all;
use crate::objects::ObjectKey;

/// A workload with 3 replicas, and two Services with idle times of 50 and 100 seconds.
fn world() -> Observed {
    let target = Target::parse("deployment/web").unwrap();
    let now = Timestamp::UNIX_EPOCH;
    let member = |idle_s| Member {
        service: Arc::default(),
        state: State::new(target.clone(), now),
        settings: Some(Settings {
            target: target.clone(),
            idle_s,
            wake_timeout_s: 60,
            is_paused: false,
        }),
        ready_since: Some(now),
        has_ready: true,
        has_pods: true,
    };
    Observed {
        members: vec![member(50), member(100)],
        replicas: Ok(3),
        obstacle: None,
        answer: None,
        now,
    }
}

fn draining() -> Observed {
    let mut world = world();
    world.step(100, Some(Answer::Idle));
    world.expect(Draining, 3);
    world
}

fn asleep() -> Observed {
    let mut world = draining();
    world.step(0, Some(Answer::Idle));
    world.set_pods(false);
    world.expect(Asleep, 0);
    world
}

impl Observed {
    fn step(&mut self, after_s: i64, answer: Option<Answer>) -> Plan {
        (self.now, self.answer) = (
            Timestamp::from_second(self.now.as_second() + after_s).unwrap(),
            answer,
        );
        let plan = plan(self);
        plan.replicas
            .into_iter()
            .for_each(|replicas| self.replicas = Ok(replicas));
        let members = std::mem::take(&mut self.members)
            .into_iter()
            .zip(plan.states.clone());
        self.members = members
            .filter_map(|(member, state)| {
                Some(Member {
                    state: state?,
                    ..member
                })
            })
            .collect();
        plan
    }

    fn set_pods(&mut self, are_ready: bool) {
        self.members
            .iter_mut()
            .for_each(|it| (it.has_ready, it.has_pods) = (are_ready, are_ready));
        self.step(0, None);
    }

    fn connect(&mut self, answer: Option<Answer>) {
        self.members[0].state.wake_requested = Some(self.now);
        self.step(0, answer);
    }

    #[track_caller]
    fn expect(&self, phase: Phase, replicas: i32) {
        let phases: Vec<Phase> = self.members.iter().map(|it| it.state.phase).collect();
        assert_eq!(
            (phases, self.replicas.as_ref().ok()),
            (vec![phase; 2], Some(&replicas))
        );
    }
}

#[test]
fn nodes_are_asked_only_when_all_services_can_be_idle() {
    let mut world = world();
    let early = world.step(60, None);
    assert_eq!((early.asks_nodes, early.again_in_s), (false, Some(40)));
    assert!(world.step(40, None).asks_nodes);
    assert_eq!(world.step(0, Some(Answer::Busy(7))).again_in_s, Some(7));
    assert_eq!(
        world.step(7, Some(Answer::Silent("a".to_owned()))).warnings[0].1,
        "NodeSilent"
    );
    world.expect(Awake, 3);
}

#[test]
fn a_drain_ends_unless_all_nodes_confirm_it() {
    for (after_s, answer) in [
        (0, Answer::Busy(1)),
        (0, Answer::Silent("a".to_owned())),
        (30, Answer::Behind),
    ] {
        let mut world = draining();
        assert!(world.step(0, Some(Answer::Behind)).asks_nodes);
        world.step(after_s, Some(answer));
        world.expect(Awake, 3);
    }
    let mut world = draining();
    world.connect(Some(Answer::Idle));
    world.expect(Awake, 3);

    let mut world = Observed {
        replicas: Ok(5),
        ..draining()
    };
    world.step(0, Some(Answer::Idle));
    world.expect(Awake, 5);

    let mut world = Observed {
        replicas: Err(Unreadable {
            is_missing: false,
            message: String::new(),
        }),
        ..draining()
    };
    world.step(0, None);
    assert_eq!(world.members[0].state.phase, Awake);
}

#[test]
fn a_connection_does_not_reach_pods_that_are_about_to_stop() {
    let mut world = draining();
    world.step(0, Some(Answer::Idle));
    world.connect(None);
    world.expect(Draining, 0);
    world.set_pods(false);
    world.expect(Waking, 3);
    world.set_pods(true);
    world.expect(Awake, 3);
}

#[test]
fn a_workload_that_does_not_come_up_is_reported_and_sleeps_only_after_it_has() {
    let mut world = asleep();
    world.connect(None);
    assert_eq!(world.step(59, None).again_in_s, Some(1));
    assert_eq!(world.step(1, None).warnings[0].1, "WakeTimedOut");
    let refused = world.step(100, Some(Answer::Idle));
    assert_eq!(refused.warnings[0].1, "WorkloadNotReady");
    world.expect(Awake, 3);

    world.members[1].ready_since = Some(world.now);
    world.set_pods(true);
    assert_eq!(world.step(99, None).again_in_s, Some(1));
    world.step(1, Some(Answer::Idle));
    world.expect(Draining, 3);
}

#[test]
fn a_rollout_or_an_unready_pod_prevents_a_drain_and_ends_one() {
    for start in [world, draining] {
        let mut rolling = start();
        rolling.obstacle = Some(Obstacle::Rollout);
        let mut unready = start();
        unready.members[0].ready_since = None;
        for mut world in [rolling, unready] {
            world.step(0, None);
            world.step(100, Some(Answer::Idle));
            world.expect(Awake, 3);
        }
    }
}

#[test]
fn a_paused_workload_is_not_scaled_and_later_gets_its_replicas_back() {
    let pause = |world: &mut Observed, is_paused| {
        world.members[1].settings.as_mut().unwrap().is_paused = is_paused;
    };
    let mut world = draining();
    pause(&mut world, true);
    world.step(0, Some(Answer::Idle));
    world.expect(Awake, 3);

    world.replicas = Ok(0);
    world.set_pods(false);
    world.connect(None);
    pause(&mut world, false);
    world.step(0, None);
    world.expect(Asleep, 0);
    world.connect(None);
    world.expect(Waking, 3);
}

#[test]
fn the_state_follows_manual_scaling() {
    let mut world = Observed {
        replicas: Ok(2),
        ..asleep()
    };
    world.set_pods(true);
    world.expect(Awake, 2);
    world.replicas = Ok(0);
    world.set_pods(false);
    world.expect(Asleep, 0);
    world.connect(None);
    world.expect(Waking, 1);
}

#[test]
fn removing_the_annotations_restores_the_replicas() {
    let mut world = asleep();
    world.members[0].settings = None;
    assert_eq!(
        (world.step(0, None).replicas, world.members.len()),
        (Some(3), 1)
    );
}

#[tokio::test]
async fn only_a_complete_answer_about_this_drain_counts_as_idle() {
    const IDLE: &str = r#"[{"idleS": 9, "drainingSinceS": 7}]"#;
    let sleep = Sleep {
        idle_s: 9,
        wake_timeout_s: 60,
        phase: Draining,
        since_s: 7,
    };
    for (code, text, expected) in [
        (200, IDLE, Answer::Idle),
        (
            200,
            r#"[{"idleS": 9, "drainingSinceS": 6}]"#,
            Answer::Behind,
        ),
        (
            200,
            r#"[{"idleS": 4, "drainingSinceS": 7}]"#,
            Answer::Busy(5),
        ),
        (200, "[null]", Answer::Behind),
        (200, "[]", Answer::Silent("b".to_owned())),
        (405_u16, IDLE, Answer::Silent("b".to_owned())),
    ] {
        let api = tower::service_fn(move |request: http::Request<Body>| async move {
            let (code, text) = if request.uri().path().contains("/b/") {
                (code, text)
            } else {
                (200, IDLE)
            };
            Ok::<_, Infallible>(
                http::Response::builder()
                    .status(code)
                    .body(Body::from(Vec::from(text)))
                    .unwrap(),
            )
        });
        let nodes = ["a", "b", "c"].map(|name| ObjectKey::new("", name)).into();
        let answers = ask_all(
            &kube::Client::new(api, "n"),
            nodes,
            &[vec![("n/web".to_owned(), sleep)]],
        )
        .await;
        assert_eq!(answers, [expected]);
    }
}

#[tokio::test]
async fn datagrams_count_only_if_a_client_sent_one_and_a_backend_may_have_received_one() {
    const SENT: &str = r#"[{"idleS": 1, "deliveredIdleS": 9}]"#;
    const RECEIVED: &str = r#"[{"idleS": 9, "deliveredIdleS": 2}]"#;
    const QUIET: &str = r#"[{"idleS": 9, "deliveredIdleS": 9}]"#;
    let sleep = Sleep {
        idle_s: 9,
        wake_timeout_s: 60,
        phase: Awake,
        since_s: 7,
    };
    for (client, backend, expected) in [
        (SENT, RECEIVED, Answer::Busy(7)),
        (SENT, QUIET, Answer::Idle),
        (QUIET, RECEIVED, Answer::Idle),
        (SENT, r#"[{"idleS": 9}]"#, Answer::Busy(8)),
    ] {
        let api = tower::service_fn(move |request: http::Request<Body>| async move {
            let text = if request.uri().path().contains("/b/") {
                backend
            } else {
                client
            };
            Ok::<_, Infallible>(http::Response::new(Body::from(Vec::from(text))))
        });
        let nodes = ["a", "b"].map(|name| ObjectKey::new("", name)).into();
        let answers = ask_all(
            &kube::Client::new(api, "n"),
            nodes,
            &[vec![("n/web".to_owned(), sleep)]],
        )
        .await;
        assert_eq!(answers, [expected], "{client} and {backend}");
    }
}
