mod random;
mod world;

use serde_json::json;

use super::*;
use crate::job::condition::finished;
use crate::job::template::{completion_index, failures as index_failures};
use crate::objects;
use world::World;

fn names(pods: &[Arc<Pod>]) -> Vec<&str> {
    pods.iter().map(|pod| objects::name(pod.as_ref())).collect()
}

#[test]
fn a_job_runs_until_enough_pods_have_succeeded() {
    let mut world = World::new(json!({"completions": 5, "parallelism": 2}));
    world.settle();
    assert_eq!(names(&world.pods), ["pod-1", "pod-2"]);
    let status = world.status();
    assert_eq!(
        (status.active, status.ready, status.terminating),
        (Some(2), Some(0), Some(0))
    );
    assert!(status.start_time.is_some() && status.conditions.is_none());

    world.end(0, true);
    world.step(usize::MAX);
    let uncounted = world.status().uncounted_terminated_pods.unwrap();
    assert_eq!(
        (world.status().succeeded, uncounted.succeeded),
        (None, Some(vec!["pod-1".to_owned()]))
    );
    world.settle();
    assert_eq!((world.status().succeeded, world.pods.len()), (Some(1), 3));
    world.run(|_| true);
    let status = world.status();
    assert_eq!(
        (status.succeeded, status.failed, status.active),
        (Some(5), None, None)
    );
    assert_eq!(status.uncounted_terminated_pods, Some(Default::default()));
    let conditions: Vec<_> = status
        .conditions
        .iter()
        .flatten()
        .map(|condition| condition.type_.as_str())
        .collect();
    assert_eq!(conditions, ["SuccessCriteriaMet", "Complete"]);
    assert_eq!(
        (world.reason().as_str(), world.events.as_slice()),
        ("CompletionsReached", &["Completed"][..])
    );
    assert!(
        world.pods.iter().all(|pod| !is_tracked(pod)),
        "all pods stay, without the finalizer"
    );
}

#[test]
fn without_a_number_of_completions_one_success_ends_the_job() {
    let mut world = World::new(json!({"parallelism": 3}));
    world.settle();
    world.end(1, true);
    world.settle();
    assert_eq!(
        (world.pods.len(), world.status().active),
        (3, Some(2)),
        "the others may finish"
    );
    world.end(0, false);
    world.settle();
    assert_eq!(world.pods.len(), 3, "none is replaced");
    world.run(|_| true);
    assert_eq!(
        (world.status().succeeded, world.status().failed),
        (Some(2), Some(1))
    );
}

#[test]
fn failed_pods_are_replaced_with_backoff_until_the_limit() {
    let mut world = World::new(json!({"backoffLimit": 2}));
    for (count, wait) in [(1, 10), (2, 20)] {
        world.settle();
        world.end(count - 1, false);
        world.settle();
        assert_eq!(
            (world.pods.len(), world.plan().wake_in),
            (count, Some(SignedDuration::from_secs(wait)))
        );
        world.clock += SignedDuration::from_secs(wait);
    }
    world.run(|_| false);
    assert_eq!(
        (world.reason().as_str(), world.status().failed),
        ("BackoffLimitExceeded", Some(3))
    );
    assert_eq!(world.events, ["BackoffLimitExceeded"]);
}

/// A deleted pod is replaced ten seconds later, while it still ends. With the policy `Failed`, it
/// is replaced when it has ended.
#[test]
fn a_deleted_pod_is_replaced() {
    let mut world = World::new(json!({}));
    world.settle();
    world.evict(0);
    world.settle();
    assert_eq!(
        (
            world.pods.len(),
            world.status().terminating,
            world.status().failed
        ),
        (1, Some(1), Some(1))
    );
    world.clock += SignedDuration::from_secs(10);
    world.settle();
    assert_eq!((world.pods.len(), world.status().active), (2, Some(1)));

    let mut world = World::new(json!({"podReplacementPolicy": "Failed"}));
    world.settle();
    world.evict(0);
    world.clock += SignedDuration::from_secs(60);
    world.settle();
    assert_eq!(
        (
            world.pods.len(),
            world.status().terminating,
            world.status().failed
        ),
        (1, Some(1), None)
    );
    world.end(0, false);
    world.clock += SignedDuration::from_secs(10);
    world.settle();
    assert_eq!(
        (world.status().active, world.status().failed),
        (Some(1), Some(1))
    );
}

#[test]
fn a_suspended_job_has_no_pods_and_no_start_time() {
    let mut world = World::new(json!({"suspend": true, "parallelism": 2, "completions": 4}));
    world.settle();
    assert!(world.pods.is_empty() && world.status().start_time.is_none());
    world.spec().suspend = Some(false);
    world.settle();
    let started = world.status().start_time;
    assert_eq!((world.pods.len(), started), (2, Some(Time(world.clock))));
    world.clock += SignedDuration::from_secs(5);
    world.spec().suspend = Some(true);
    world.settle();
    assert_eq!(
        (
            world.status().active,
            world.status().terminating,
            world.status().start_time
        ),
        (None, Some(2), None)
    );
    world.end(0, false);
    world.end(0, true);
    world.settle();
    assert_eq!(
        (world.status().failed, world.status().succeeded),
        (None, None),
        "they do not count"
    );
    world.spec().suspend = Some(false);
    world.run(|_| true);
    assert_eq!(
        world.events,
        ["Suspended", "Resumed", "Suspended", "Resumed", "Completed"]
    );
}

#[test]
fn a_job_has_a_deadline() {
    let mut world =
        World::new(json!({"activeDeadlineSeconds": 30, "parallelism": 2, "completions": 2}));
    world.settle();
    assert_eq!(world.plan().wake_in, Some(SignedDuration::from_secs(30)));
    world.clock += SignedDuration::from_secs(30);
    world.settle();
    assert!(finished(&world.job).is_none(), "its pods still run");
    world.run(|_| false);
    assert_eq!(
        (world.reason().as_str(), world.status().failed),
        ("DeadlineExceeded", Some(2))
    );
}

#[test]
fn each_index_gets_a_pod_that_knows_it() {
    let spec = json!({"completionMode": "Indexed", "completions": 3, "parallelism": 2});
    let mut world = World::new(spec);
    world.settle();
    let pod = &world.pods[1];
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!(
        (completion_index(pod), spec.hostname.as_deref()),
        (Some(1), Some("j-1"))
    );
    assert_eq!(pod.metadata.generate_name.as_deref(), Some("j-1-"));
    assert_eq!(
        pod.metadata.labels.as_ref().unwrap()["batch.kubernetes.io/job-completion-index"],
        "1"
    );
    let variable = serde_json::to_value(&spec.containers[0].env.as_ref().unwrap()[0]).unwrap();
    assert_eq!(variable["name"], "JOB_COMPLETION_INDEX");
    let path = "metadata.labels['batch.kubernetes.io/job-completion-index']";
    assert_eq!(variable["valueFrom"]["fieldRef"]["fieldPath"], path);

    world.end(1, true);
    world.settle();
    assert_eq!(
        (
            world.status().completed_indexes.as_deref(),
            world.status().succeeded
        ),
        (Some("1"), Some(1))
    );
    let indexes: Vec<_> = world.pods.iter().map(|pod| completion_index(pod)).collect();
    assert_eq!(indexes, [Some(0), Some(1), Some(2)]);
    world.run(|_| true);
    assert_eq!(world.status().completed_indexes.as_deref(), Some("0-2"));
}

#[test]
fn an_indexed_job_can_shrink() {
    let mut world =
        World::new(json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4}));
    world.settle();
    world.end(3, true);
    world.settle();
    assert_eq!(world.status().completed_indexes.as_deref(), Some("3"));
    world.spec().completions = Some(2);
    world.spec().parallelism = Some(2);
    world.settle();
    assert_eq!(
        (world.status().active, world.status().completed_indexes),
        (Some(2), None)
    );
    world.run(|_| true);
    assert_eq!(
        (world.status().succeeded, world.status().failed),
        (Some(2), None)
    );
}

#[test]
fn each_index_has_its_own_limit() {
    let spec = json!({
        "completionMode": "Indexed",
        "completions": 4,
        "parallelism": 4,
        "backoffLimitPerIndex": 1,
    });
    let mut world = World::new(spec);
    let fails = |pod: &Pod| completion_index(pod) == Some(2);
    world.settle();
    for index in [2, 1, 0] {
        let succeeds = !fails(&world.pods[index]);
        world.end(index, succeeds);
    }
    world.settle();
    assert_eq!(
        (
            world.status().completed_indexes.as_deref(),
            world.status().failed_indexes.as_deref()
        ),
        (Some("0,1"), Some(""))
    );
    assert!(is_tracked(&world.pods[2]), "the next pod needs its count");
    world.clock += SignedDuration::from_secs(10);
    world.settle();
    assert_eq!(index_failures(&world.pods[4]).counted, 1);
    assert!(!is_tracked(&world.pods[2]));
    world.run(|pod| !fails(pod));
    let status = world.status();
    assert_eq!(
        (
            status.completed_indexes.as_deref(),
            status.failed_indexes.as_deref()
        ),
        (Some("0,1,3"), Some("2"))
    );
    assert_eq!(
        (world.reason().as_str(), status.failed),
        ("FailedIndexes", Some(2))
    );
}

#[test]
fn too_many_failed_indexes_end_the_job() {
    let spec = json!({
        "completionMode": "Indexed",
        "completions": 10,
        "parallelism": 10,
        "backoffLimitPerIndex": 0,
        "maxFailedIndexes": 1,
    });
    let mut world = World::new(spec);
    world.settle();
    world.end(7, false);
    world.end(3, false);
    world.run(|_| false);
    assert_eq!(
        (
            world.reason().as_str(),
            world.status().failed_indexes.as_deref()
        ),
        ("MaxFailedIndexesExceeded", Some("3,7"))
    );
}

#[test]
fn a_failure_policy_ignores_failures_or_ends_the_job() {
    let rule = |action: &str, code: i32| {
        json!({
            "action": action,
            "onExitCodes": {"operator": "In", "values": [code]},
        })
    };
    let mut world =
        World::new(json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule("Ignore", 1)]}}));
    world.settle();
    world.end(0, false);
    world.run(|_| true);
    assert_eq!(
        (world.status().succeeded, world.status().failed),
        (Some(1), None)
    );

    let policy = json!({"rules": [rule("FailJob", 1)]});
    let mut world =
        World::new(json!({"parallelism": 2, "completions": 2, "podFailurePolicy": policy}));
    world.settle();
    world.end(0, false);
    world.run(|_| true);
    assert_eq!(
        (world.reason().as_str(), world.status().failed),
        ("PodFailurePolicy", Some(2))
    );
    let message = finished(&world.job).unwrap().message.clone().unwrap();
    assert_eq!(
        message,
        "Container c for pod n/pod-1 failed with exit code 1 matching FailJob rule at index 0"
    );
}

#[test]
fn a_success_policy_ends_the_job_early() {
    let policy = json!({"rules": [{"succeededIndexes": "1"}]});
    let mut world = World::new(json!({
        "completionMode": "Indexed",
        "completions": 3,
        "parallelism": 3,
        "successPolicy": policy,
    }));
    world.settle();
    world.end(1, true);
    world.run(|_| false);
    let status = world.status();
    assert_eq!(
        (
            status.succeeded,
            status.failed,
            status.completed_indexes.as_deref()
        ),
        (Some(1), None, Some("1"))
    );
    assert_eq!(world.reason(), "SuccessPolicy");
}

#[test]
fn matching_pods_are_adopted_and_others_released() {
    let mut world = World::new(json!({}));
    world.settle();
    let mut orphan = Pod::clone(&world.pods[0]);
    orphan.metadata.owner_references = None;
    orphan.metadata.finalizers = None;
    world.pods.clear();
    world.create(orphan);
    world.settle();
    assert_eq!(world.pods.len(), 1);
    assert!(is_controlled_by(&world.pods[0].metadata, "u") && is_tracked(&world.pods[0]));
    Arc::make_mut(&mut world.pods[0]).metadata.labels = None;
    world.settle();
    assert_eq!(world.pods.len(), 2);
    assert!(world.pods[0].metadata.owner_references.is_none() && !is_tracked(&world.pods[0]));
}

#[test]
fn a_deleted_job_releases_its_pods() {
    let mut world = World::new(json!({"parallelism": 2, "completions": 2, "backoffLimit": 0}));
    world.settle();
    world.end(0, true);
    world.job.metadata.deletion_timestamp = Some(Time(world.clock));
    world.evict(1);
    world.settle();
    assert!(world.pods.iter().all(|pod| !is_tracked(pod)));
    assert_eq!(
        (world.status().succeeded, world.status().failed),
        (Some(1), None)
    );
    assert!(world.events.is_empty());
}
