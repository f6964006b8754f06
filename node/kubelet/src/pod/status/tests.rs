use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Value, json};

use super::super::plan;
use super::super::runtime::Sandbox;
use super::*;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_000_000 + second).unwrap()
}

struct World {
    pod: Pod,
    runtime: Runtime,
    backoffs: Backoffs,
    failures: BTreeMap<String, Failure>,
    ready: BTreeSet<String>,
    applied: Applied,
    deferred: Option<Deferred>,
    resizing: Option<i64>,
    failed: Option<(String, String)>,
    is_evicted: bool,
    stop: bool,
}

fn world(spec: Value) -> World {
    World {
        pod: skep_codec::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "u", "generation": 2}, "spec": spec
        }))
        .unwrap(),
        runtime: Runtime::default(),
        backoffs: Backoffs::default(),
        failures: BTreeMap::new(),
        ready: BTreeSet::new(),
        applied: Applied::default(),
        deferred: None,
        resizing: None,
        failed: None,
        is_evicted: false,
        stop: false,
    }
}

impl World {
    fn sandbox(mut self, ready: bool) -> Self {
        let ips = vec!["10.42.0.5".parse().unwrap()];
        self.runtime.sandboxes = vec![Sandbox {
            id: "s".to_owned(),
            attempt: 0,
            ready,
            created: at(0),
            ips,
        }];
        self
    }

    fn has(mut self, name: &str, attempt: u32, state: State) -> Self {
        let created = at(i64::try_from(self.runtime.containers.len()).unwrap());
        self.runtime.containers.push(Container {
            id: format!("{name}.{attempt}"),
            sandbox: "s".to_owned(),
            name: name.to_owned(),
            attempt,
            round: 0,
            user: None,
            recursive_mounts: Vec::new(),
            hash: String::new(),
            image: "image".to_owned(),
            image_id: "sha256:1".to_owned(),
            created,
            state,
        });
        self.runtime.sort();
        self
    }

    fn build(&self) -> PodStatus {
        let ids: BTreeSet<String> = self
            .runtime
            .containers
            .iter()
            .map(|container| container.id.clone())
            .collect();
        build(&StatusInput {
            pod: &self.pod,
            runtime: &self.runtime,
            busy: &BTreeSet::new(),
            backoffs: &self.backoffs,
            failures: &self.failures,
            applied: &self.applied,
            deferred: self.deferred.as_ref(),
            resizing: self.resizing,
            started: &ids,
            ready: &self.ready,
            host_network: false,
            node_ips: &[IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))],
            failed: self.failed.as_ref(),
            is_evicted: self.is_evicted,
            is_reachable: None,
            stop: self.stop,
            now: at(100),
        })
    }

    /// The phase, and each condition but `PodScheduled` as `Type=Status`.
    fn summary(&self) -> String {
        let status = self.build();
        let mut conditions = status.conditions.unwrap();
        assert_eq!(
            conditions
                .extract_if(.., |it| it.type_ == "PodScheduled" && it.status == "True")
                .count(),
            1
        );
        let conditions: Vec<String> = conditions
            .iter()
            .map(|condition| format!("{}={}", condition.type_, &condition.status[..1]))
            .collect();
        format!("{} {}", status.phase.unwrap(), conditions.join(" "))
    }
}

fn exited(code: i32) -> State {
    let reason = if code == 0 { "Completed" } else { "Error" };
    State::Exited(Exit {
        code,
        reason: reason.to_owned(),
        message: String::new(),
        started: at(1),
        finished: at(99),
    })
}

fn running() -> State {
    State::Running { started: at(1) }
}

fn one() -> Value {
    json!({"containers": [{"name": "a", "image": "i"}]})
}

#[test]
fn a_pod_on_its_way_to_ready() {
    let mut world = world(one());
    assert_eq!(
        world.summary(),
        "Pending PodReadyToStartContainers=F Initialized=T Ready=F ContainersReady=F"
    );
    let waiting = world.build().container_statuses.unwrap()[0]
        .state
        .clone()
        .unwrap()
        .waiting
        .unwrap();
    assert_eq!(waiting.reason.as_deref(), Some("ContainerCreating"));
    world = world.sandbox(true).has("a", 0, running());
    assert_eq!(
        world.summary(),
        "Running PodReadyToStartContainers=T Initialized=T Ready=F ContainersReady=F"
    );
    world.ready.insert("a.0".to_owned());
    let status = world.build();
    assert_eq!(status.pod_ip.as_deref(), Some("10.42.0.5"));
    assert_eq!(status.observed_generation, Some(2));
    assert_eq!(
        world.summary(),
        "Running PodReadyToStartContainers=T Initialized=T Ready=T ContainersReady=T"
    );
}

#[test]
fn transition_times_move_only_with_their_condition() {
    let mut world = world(one()).sandbox(true).has("a", 0, running());
    world.pod.status = Some(PodStatus {
        start_time: Some(Time(at(5))),
        conditions: skep_codec::from_value(json!([
            {"type": "Ready", "status": "False", "lastTransitionTime": "2020-01-01T00:00:00Z"},
            {
                "type": "ContainersReady",
                "status": "True",
                "lastTransitionTime": "2020-01-01T00:00:00Z",
            },
            {
                "type": "PodScheduled",
                "status": "True",
                "lastTransitionTime": "2020-01-01T00:00:00Z",
            },
        ]))
        .unwrap(),
        ..PodStatus::default()
    });
    let status = world.build();
    assert_eq!(status.start_time, Some(Time(at(5))));
    let old: Time = skep_codec::from_value(json!("2020-01-01T00:00:00Z")).unwrap();
    let time = |type_: &str| {
        let current = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == type_)
            .unwrap();
        current.last_transition_time.clone().unwrap()
    };
    assert_eq!(time("Ready"), old);
    assert_eq!(time("ContainersReady"), Time(at(100)));
    assert_eq!(time("PodScheduled"), old);
}

#[test]
fn a_crash_loop_shows_its_backoff_and_its_last_exit() {
    let mut world = world(one())
        .sandbox(true)
        .has("a", 0, exited(2))
        .has("a", 1, exited(3));
    let direct = world.build().container_statuses.unwrap().remove(0);
    assert_eq!(direct.state.unwrap().terminated.unwrap().exit_code, 3);
    assert_eq!(direct.last_state.unwrap().terminated.unwrap().exit_code, 2);
    let container = world.pod.spec.as_ref().unwrap().containers[0].clone();
    world
        .backoffs
        .step(&plan::backoff_key(&container), at(50), at(50));
    let status = world.build().container_statuses.unwrap().remove(0);
    let waiting = status.state.unwrap().waiting.unwrap();
    assert_eq!(waiting.reason.as_deref(), Some("CrashLoopBackOff"));
    assert_eq!(
        waiting.message.as_deref(),
        Some("back-off 10s restarting failed container=a pod=p_ns(u)")
    );
    assert_eq!(status.last_state.unwrap().terminated.unwrap().exit_code, 3);
    assert_eq!(status.restart_count, 1);
    assert!(world.summary().starts_with("Running "));
}

#[test]
fn a_missing_image_shows_its_reason() {
    let mut world = world(one()).sandbox(true);
    let failure = Failure {
        reason: "ErrImagePull".to_owned(),
        message: "not found".to_owned(),
        since: at(99),
        retry_at: at(109),
    };
    world.failures.insert("a".to_owned(), failure);
    let waiting = world
        .build()
        .container_statuses
        .unwrap()
        .remove(0)
        .state
        .unwrap()
        .waiting
        .unwrap();
    assert_eq!(waiting.reason.as_deref(), Some("ErrImagePull"));
    assert!(world.summary().starts_with("Pending "));
}

#[test]
fn a_container_that_failed_to_start_waits_only_for_a_restart() {
    for (policy, is_waiting) in [("Never", false), ("OnFailure", true)] {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "a"}, {"name": "b"}]});
        let mut world = world(spec)
            .sandbox(true)
            .has("a", 0, exited(128))
            .has("b", 0, running());
        let reason = "RunContainerError".to_owned();
        world.failures.insert(
            "a".to_owned(),
            Failure {
                reason,
                message: String::new(),
                since: at(99),
                retry_at: at(104),
            },
        );
        let state = world
            .build()
            .container_statuses
            .unwrap()
            .remove(0)
            .state
            .unwrap();
        assert_eq!(
            (state.waiting.is_some(), state.terminated.is_some()),
            (is_waiting, !is_waiting),
            "{policy}"
        );
    }
}

#[test]
fn phases_at_the_end() {
    let two = |policy: &str| {
        json!({
            "restartPolicy": policy,
            "containers": [{"name": "a"}, {"name": "b"}],
        })
    };
    for (policy, codes, phase) in [
        ("Never", (0, 0), "Succeeded"),
        ("OnFailure", (0, 0), "Succeeded"),
        ("Never", (0, 1), "Failed"),
    ] {
        let mut world = world(two(policy))
            .sandbox(false)
            .has("a", 0, exited(codes.0))
            .has("b", 0, exited(codes.1));
        world.stop = true;
        assert_eq!(
            world.build().phase.as_deref(),
            Some(phase),
            "{policy} {codes:?}"
        );
    }
    let mut deleted = world(two("Always"))
        .sandbox(true)
        .has("a", 0, exited(0))
        .has("b", 0, running());
    deleted.stop = true;
    assert_eq!(deleted.build().phase.as_deref(), Some("Running"));
    let mut failed = world(one()).sandbox(false).has("a", 0, exited(0));
    failed.stop = true;
    failed.failed = Some(("DeadlineExceeded".to_owned(), "too long".to_owned()));
    let status = failed.build();
    assert_eq!(
        (status.phase.as_deref(), status.reason.as_deref()),
        (Some("Failed"), Some("DeadlineExceeded"))
    );
}

#[test]
fn a_rejected_pod_has_no_container_statuses() {
    let mut rejected = world(one());
    (rejected.stop, rejected.failed) = (
        true,
        Some(("OutOfcpu".to_owned(), format!("{REJECTED}full"))),
    );
    let status = rejected.build();
    assert_eq!(
        (status.phase.as_deref(), status.reason.as_deref()),
        (Some("Failed"), Some("OutOfcpu"))
    );
    assert_eq!(
        (
            &status.container_statuses,
            &status.conditions,
            &status.host_ip
        ),
        (&None, &None, &None)
    );
    (rejected.pod.status, rejected.failed) = (Some(status.clone()), None);
    assert_eq!(
        rejected.build(),
        status,
        "a restarted kubelet changes nothing"
    );
}

#[test]
fn a_failed_pod_does_not_wait_for_its_next_container() {
    let reasons = |spec: Value| -> Vec<String> {
        let mut world = world(spec);
        (world.stop, world.failed) = (
            true,
            Some(("DeadlineExceeded".to_owned(), "too long".to_owned())),
        );
        let status = world.build();
        world.pod.status = Some(status.clone());
        assert_eq!(world.build(), status);
        let all = status
            .init_container_statuses
            .into_iter()
            .chain(status.container_statuses)
            .flatten();
        let states = all.filter_map(|status| status.state);
        states
            .filter_map(|state| {
                state
                    .terminated
                    .map_or_else(|| state.waiting?.reason, |ended| ended.reason)
            })
            .collect()
    };
    assert_eq!(reasons(one()), ["ContainerStatusUnknown"]);
    let spec =
        json!({"initContainers": [{"name": "i"}, {"name": "j"}], "containers": [{"name": "a"}]});
    assert_eq!(
        reasons(spec),
        [
            "ContainerStatusUnknown",
            "PodInitializing",
            "PodInitializing"
        ]
    );
}

#[test]
fn an_eviction_sets_disruption_target_once() {
    let mut evicted = world(json!({"containers": [{"name": "a"}]}))
        .sandbox(false)
        .has("a", 0, exited(137));
    (evicted.stop, evicted.is_evicted) = (true, true);
    evicted.failed = Some(("Evicted".to_owned(), "low".to_owned()));
    for _ in 0..2 {
        let status = evicted.build();
        let told = status
            .conditions
            .iter()
            .flatten()
            .filter(|condition| condition.type_ == "DisruptionTarget");
        let told: Vec<_> = told
            .map(|it| (it.reason.as_deref(), it.message.as_deref()))
            .collect();
        assert_eq!(told, [(Some("TerminationByKubelet"), Some("low"))]);
        evicted.pod.status = Some(status);
    }
}

#[test]
fn init_containers_hold_the_pod_pending() {
    let spec = json!({
        "initContainers": [{"name": "i"}, {"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "a"}],
    });
    let world = world(spec).sandbox(true).has("i", 0, running());
    let status = world.build();
    assert_eq!(status.phase.as_deref(), Some("Pending"));
    let initialized = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Initialized")
        .unwrap();
    assert_eq!(
        initialized.message.as_deref(),
        Some("containers with incomplete status: [i side]")
    );
    let waiting = status
        .container_statuses
        .unwrap()
        .remove(0)
        .state
        .unwrap()
        .waiting
        .unwrap();
    assert_eq!(waiting.reason.as_deref(), Some("PodInitializing"));
}

#[test]
fn gates_hold_back_readiness() {
    let mut spec = one();
    spec["readinessGates"] = json!([{"conditionType": "x.io/gate"}]);
    let mut world = world(spec).sandbox(true).has("a", 0, running());
    world.ready.insert("a.0".to_owned());
    assert!(world.summary().contains("Ready=F ContainersReady=T"));
    world.pod.status =
        skep_codec::from_value(json!({"conditions": [{"type": "x.io/gate", "status": "True"}]}))
            .unwrap();
    assert!(world.summary().contains("Ready=T ContainersReady=T"));
}

#[test]
fn status_of_lost_containers_is_kept_from_the_api() {
    let mut world = world(one()).sandbox(false);
    world.stop = true;
    world.pod.status = skep_codec::from_value(json!({
        "phase": "Running",
        "containerStatuses": [{
            "name": "a",
            "image": "i",
            "imageID": "",
            "ready": true,
            "restartCount": 3,
            "containerID": "containerd://x",
            "state": {"running": {}},
        }],
    }))
    .unwrap();
    let status = world.build().container_statuses.unwrap().remove(0);
    assert_eq!(status.restart_count, 3);
    let ended = status.state.unwrap().terminated.unwrap();
    assert_eq!(
        (ended.exit_code, ended.reason.as_deref()),
        (137, Some("ContainerStatusUnknown"))
    );
}

#[test]
fn a_resize_is_reported_until_it_is_complete() {
    let of = |cpu: &str| json!({"requests": {"cpu": cpu}});
    let mut world =
        world(json!({"containers": [{"name": "a", "resources": of("2")}]})).sandbox(true);
    world = world.has("a", 0, State::Running { started: at(1) });
    world
        .applied
        .containers
        .insert("a".to_owned(), skep_codec::from_value(of("1")).unwrap());
    world.resizing = Some(2);
    world.deferred = Some(Deferred {
        generation: 3,
        reason: "Deferred",
        message: "too much".to_owned(),
    });
    let status = serde_json::to_value(world.build()).unwrap();
    let container = &status["containerStatuses"][0];
    assert_eq!(
        (&container["allocatedResources"], &container["resources"]),
        (&json!({"cpu": "2"}), &of("1"))
    );
    let told: Vec<_> = status["conditions"].as_array().unwrap()[4..6]
        .iter()
        .collect();
    let told: Vec<_> = told
        .iter()
        .map(|it| (&it["type"], &it["reason"], &it["observedGeneration"]))
        .collect();
    assert_eq!(
        told,
        [
            (&json!("PodResizePending"), &json!("Deferred"), &json!(3)),
            (&json!("PodResizeInProgress"), &Value::Null, &json!(2))
        ]
    );
    world.applied.containers.clear();
    (world.deferred, world.resizing) = (None, None);
    let status = serde_json::to_value(world.build()).unwrap();
    assert_eq!(status["containerStatuses"][0]["resources"], of("2"));
    assert_eq!(status["conditions"].as_array().unwrap().len(), 5);
}

/// `[sig-node] [NodeConformance] [FeatureGate:SidecarContainers] Probing restartable init container
/// should mark readiness on pods to false while pod is in progress of terminating when a pod has a
/// readiness probe`
#[test]
fn an_ending_pod_is_only_ready_while_its_sidecar_is() {
    let side = json!({"name": "side", "image": "i", "restartPolicy": "Always"});
    let mut world =
        world(json!({"initContainers": [side], "containers": [{"name": "a", "image": "i"}]}));
    world = world
        .sandbox(true)
        .has("side", 0, running())
        .has("a", 0, running());
    world.ready = ["side.0", "a.0"].map(str::to_owned).into();
    world.stop = true;
    assert_eq!(
        world.summary(),
        "Running PodReadyToStartContainers=T Initialized=T Ready=T ContainersReady=T"
    );
    world.ready.remove("side.0");
    assert_eq!(
        world.summary(),
        "Running PodReadyToStartContainers=T Initialized=T Ready=F ContainersReady=F"
    );
}
