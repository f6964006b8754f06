use std::sync::Arc;

use jiff::Timestamp;
use skep_balancing::sleep::Phase::{Asleep, Awake, Draining, Waking};
use skep_balancing::sleep::report::{Activity, Failure, Report};
use skep_balancing::sleep::{Exclusions, Phase, Settings, State, Target};

use super::health::Obstacle;
use super::member::Member;
use super::plan::{Answer, Observed, Plan, Unreadable, plan};
use super::reports::Reports;
use super::workload::Release;

const PODS: [&str; 3] = ["web-1", "web-2", "web-3"];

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
            ignores_idle_connections: false,
            answers_empty_connections: false,
            exclusions: Exclusions::default(),
        }),
        ready_since: Some(now),
        changed_at: None,
        has_ready: true,
        has_pods: true,
        pods: PODS.map(str::to_owned).into(),
        nodes: ["a", "b"].map(str::to_owned).into(),
        has_other_pods: false,
    };
    Observed {
        members: vec![member(50), member(100)],
        replicas: Ok(3),
        release: Release {
            template: "first".to_owned(),
            before: None,
            is_observed: true,
            is_probed: true,
            is_unproven: false,
        },
        obstacle: None,
        answer: Answer::Busy,
        is_suspended: false,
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
        self.now = Timestamp::from_second(self.now.as_second() + after_s).unwrap();
        self.answer = answer.unwrap_or(Answer::Busy);
        let plan = plan(self);
        self.release.before.clone_from(&plan.before);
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
fn a_workload_sleeps_only_when_all_services_are_idle() {
    let mut world = world();
    assert_eq!(world.step(60, Some(Answer::Idle)).again_in_s, Some(40));
    assert_eq!(world.step(40, Some(Answer::Busy)).again_in_s, None);

    let silent = || Some(Answer::Silent("a".to_owned()));
    assert_eq!(world.step(0, silent()).warnings, []);
    assert_eq!(world.step(15, silent()).warnings[0].1, "NodeSilent");
    let unmeasured = Answer::Unmeasured("a".to_owned(), Failure::Kernel);
    assert_eq!(world.step(0, Some(unmeasured)).warnings[0].1, "NotMeasured");
    world.expect(Awake, 3);
}

#[test]
fn a_drain_ends_unless_the_nodes_of_all_pods_confirm_it() {
    let behind = || Answer::Behind("a".to_owned());
    for (after_s, answer) in [
        (0, Answer::Busy),
        (0, Answer::Silent("a".to_owned())),
        (15, behind()),
        (15, Answer::Idle),
    ] {
        let mut world = draining();
        world.step(0, Some(behind()));
        world.expect(Draining, 3);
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

#[test]
fn a_service_that_is_created_again_wakes_its_workload_with_the_former_replicas() {
    let mut world = asleep();
    for member in &mut world.members {
        member.state = State::new(member.state.target.clone(), world.now);
    }
    world.step(0, None);
    world.connect(None);
    world.expect(Waking, 3);
    world.set_pods(true);
    assert_eq!(world.release.before, None);
}

fn released_during_sleep() -> Observed {
    let mut world = asleep();
    "second".clone_into(&mut world.release.template);
    assert!(!world.step(0, None).falls_back);
    world.expect(Waking, 3);
    world
}

#[test]
fn a_release_that_arrives_during_sleep_is_started_once() {
    let mut world = released_during_sleep();
    assert!(!world.step(59, None).falls_back);
    world.set_pods(true);
    world.step(100, Some(Answer::Idle));
    world.step(0, Some(Answer::Idle));
    world.set_pods(false);
    world.step(0, None);
    world.expect(Asleep, 0);
}

#[test]
fn the_previous_release_starts_when_a_client_waits_or_the_new_one_is_late() {
    let mut late = released_during_sleep();
    assert!(late.step(60, None).falls_back);
    assert!(!late.step(0, None).falls_back);

    let mut called = released_during_sleep();
    called.release.is_observed = false;
    called.members[0].state.wake_requested = Some(called.now);
    let plan = called.step(0, None);
    assert_eq!((plan.falls_back, plan.again_in_s), (false, Some(1)));
    called.release.is_observed = true;
    assert!(called.step(0, None).falls_back);
}

#[test]
fn the_previous_release_runs_until_the_new_one_has_been_ready_for_long_enough() {
    let mut world = released_during_sleep();
    world.release.is_unproven = true;
    world.set_pods(true);
    assert!(world.step(0, None).falls_back);
}

#[test]
fn the_idle_time_starts_again_when_a_pod_leaves() {
    let mut world = world();
    world.step(90, None);
    world.members[1].changed_at = Some(world.now);
    assert_eq!(world.step(10, Some(Answer::Idle)).again_in_s, Some(90));

    let mut world = draining();
    world.members[1].changed_at = Some(world.now);
    world.step(1, Some(Answer::Idle));
    world.expect(Awake, 3);
}

#[test]
fn replicas_that_are_restored_at_once_are_kept_and_reported() {
    let mut world = draining();
    world.step(0, Some(Answer::Idle));
    world.replicas = Ok(3);
    let plan = world.step(1, Some(Answer::Idle));
    assert_eq!(plan.warnings[0].1, "ReplicasRestored");
    world.expect(Awake, 3);

    let mut later = asleep();
    later.replicas = Ok(3);
    assert_eq!(later.step(60, None).warnings, []);
}

#[test]
fn services_that_select_other_pods_or_not_all_keep_the_workload_awake() {
    let changes: [fn(&mut Member); 3] = [
        |it| it.has_other_pods = true,
        |it| it.pods.extend(["canary".to_owned()]),
        |it| drop(it.pods.pop_last()),
    ];
    for change in changes {
        let mut world = world();
        world.members.iter_mut().for_each(change);
        let refused = world.step(100, Some(Answer::Idle));
        assert_eq!(refused.warnings[0].1, "ScaleTargetMismatch");
        world.expect(Awake, 3);
    }

    let mut joined = asleep();
    joined.set_pods(true);
    joined.expect(Waking, 3);
}

#[test]
fn a_workload_that_could_not_be_woken_does_not_stay_asleep() {
    let mut backup = asleep();
    backup.obstacle = Some(Obstacle::Backup("main".to_owned()));
    backup.step(0, None);
    backup.expect(Waking, 3);

    let mut unserved = asleep();
    let grace_end = Timestamp::from_second(unserved.now.as_second() + 9).unwrap();
    unserved.obstacle = Some(Obstacle::Unserved("c".to_owned(), grace_end));
    assert_eq!(unserved.step(0, None).again_in_s, Some(9));
    unserved.step(9, None);
    unserved.expect(Waking, 3);

    let mut uninstalled = asleep();
    uninstalled.is_suspended = true;
    let plan = uninstalled.step(0, None);
    assert_eq!((plan.replicas, plan.before), (Some(3), None));
    assert!(uninstalled.members.is_empty());
}

#[test]
fn nodes_are_told_when_readiness_says_nothing() {
    assert!(!asleep().members[0].state.is_readiness_unknown);
    let mut world = world();
    world.release.is_probed = false;
    world.step(100, Some(Answer::Idle));
    assert!(world.members[0].state.is_readiness_unknown);
}

#[test]
fn only_the_nodes_of_the_pods_count_and_only_about_this_drain() {
    let members = draining().members;
    let reports = Reports::default();
    let report = |node, activity| {
        let report = Report {
            services: [(String::new(), activity)].into(),
            ..Report::default()
        };
        reports.replace(node, Some(report));
        reports.answer(&members)
    };
    let node = || "b".to_owned();
    assert_eq!(report("a", Activity::Drained(100)), Answer::Silent(node()));
    assert_eq!(report("b", Activity::Drained(99)), Answer::Behind(node()));
    assert_eq!(report("b", Activity::Idle), Answer::Behind(node()));
    assert_eq!(report("b", Activity::Drained(100)), Answer::Idle);
    assert_eq!(report("c", Activity::Busy), Answer::Idle);
    assert_eq!(report("b", Activity::Busy), Answer::Busy);
}
