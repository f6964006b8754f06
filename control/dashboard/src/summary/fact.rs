//! Object summaries for the overview. Only the necessary fields are decoded.

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_informer::RawObject;

/// The grace period for a pod to start or to become ready, in seconds.
const START_S: i64 = 300;
const READY_S: i64 = 60;

/// Waiting reasons that are part of every container start.
const USUAL: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// The summary of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fact {
    /// The class that it is counted in, e.g. `Running`.
    pub class: &'static str,
    pub problem: Option<Problem>,
}

/// A problem of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Problem {
    /// E.g. `CrashLoopBackOff`.
    pub reason: String,
    pub message: String,
    /// For an event: the kind and name of its object.
    pub about: Option<(String, String)>,
    pub since: Option<Timestamp>,
    /// The grace period, in seconds.
    pub grace_s: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Object<S, T> {
    metadata: Metadata,
    spec: S,
    status: T,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    creation_timestamp: Option<Timestamp>,
    deletion_timestamp: Option<Timestamp>,
    owner_references: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: String,
    last_transition_time: Option<Timestamp>,
}

impl Condition {
    fn problem(&self, grace_s: i64) -> Problem {
        let reason = if self.reason.is_empty() {
            &self.kind
        } else {
            &self.reason
        };
        Problem {
            reason: reason.clone(),
            message: self.message.clone(),
            since: self.last_transition_time,
            grace_s,
            about: None,
        }
    }
}

fn find<'a>(conditions: &'a [Condition], kind: &str, status: &str) -> Option<&'a Condition> {
    conditions
        .iter()
        .find(|condition| condition.kind == kind && condition.status == status)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    phase: String,
    reason: String,
    message: String,
    conditions: Vec<Condition>,
    init_container_statuses: Vec<ContainerStatus>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerStatus {
    name: String,
    state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    waiting: Option<Waiting>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Waiting {
    reason: String,
    message: String,
}

/// `spec` without fields of interest.
#[derive(Default, Deserialize)]
struct Nothing {}

pub(super) fn pod(object: &RawObject) -> Option<Fact> {
    decode(object).map(pod_fact)
}

fn pod_fact(
    Object {
        metadata, status, ..
    }: Object<Nothing, PodStatus>,
) -> Fact {
    let fact = |class, problem| Fact { class, problem };
    let of_job = metadata
        .owner_references
        .iter()
        .any(|owner| owner.kind == "Job");
    match &*status.phase {
        _ if metadata.deletion_timestamp.is_some() => return fact("Ending", None),
        "Succeeded" => return fact("Succeeded", None),
        "Failed" => {
            let reason = if status.reason.is_empty() {
                "Failed".to_owned()
            } else {
                status.reason
            };
            let since = metadata.creation_timestamp;
            let problem = Problem {
                reason,
                message: status.message,
                since,
                ..Problem::default()
            };
            // The Job starts another pod, or reports the failure itself.
            return fact("Failed", (!of_job).then_some(problem));
        }
        _ => {}
    }
    let mut containers = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    let stuck = containers.find_map(|container| {
        let waiting = container
            .state
            .waiting
            .as_ref()
            .filter(|waiting| !USUAL.contains(&&*waiting.reason))?;
        Some(Problem {
            reason: waiting.reason.clone(),
            message: format!("{}: {}", container.name, waiting.message),
            since: find(&status.conditions, "Ready", "False")
                .and_then(|ready| ready.last_transition_time),
            ..Problem::default()
        })
    });
    if stuck.is_some() {
        return fact("Failing", stuck);
    }
    if let Some(unscheduled) = find(&status.conditions, "PodScheduled", "False") {
        return fact("Pending", Some(unscheduled.problem(0)));
    }
    if status.phase == "Pending" {
        let since = metadata.creation_timestamp;
        let slow = Problem {
            reason: "SlowStart".to_owned(),
            since,
            grace_s: START_S,
            ..Problem::default()
        };
        return fact("Pending", Some(slow));
    }
    match find(&status.conditions, "Ready", "False") {
        Some(ready) => fact("Not ready", Some(ready.problem(READY_S))),
        None => fact("Running", None),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    unschedulable: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Conditions {
    conditions: Vec<Condition>,
}

pub(super) fn node(object: &RawObject) -> Option<Fact> {
    decode(object).map(node_fact)
}

fn node_fact(
    Object {
        spec,
        status: Conditions { conditions },
        ..
    }: Object<NodeSpec, Conditions>,
) -> Fact {
    if find(&conditions, "Ready", "True").is_none() {
        let problem = conditions
            .iter()
            .find(|condition| condition.kind == "Ready")
            .map(|ready| ready.problem(0));
        return Fact {
            class: "Not ready",
            problem,
        };
    }
    let pressure = conditions
        .iter()
        .find(|condition| condition.kind != "Ready" && condition.status == "True");
    let class = if spec.unschedulable {
        "Cordoned"
    } else {
        "Ready"
    };
    Fact {
        class,
        problem: pressure.map(|pressure| pressure.problem(0)),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WorkloadSpec {
    replicas: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadStatus {
    ready_replicas: i64,
    desired_number_scheduled: i64,
    number_ready: i64,
    conditions: Vec<Condition>,
}

/// Deployments, StatefulSets, DaemonSets.
pub(super) fn workload(object: &RawObject) -> Option<Fact> {
    decode(object).map(workload_fact)
}

fn workload_fact(Object { spec, status, .. }: Object<WorkloadSpec, WorkloadStatus>) -> Fact {
    // Only DaemonSets have no number of replicas.
    let (wanted, ready) = match spec.replicas {
        Some(replicas) => (replicas, status.ready_replicas),
        None => (status.desired_number_scheduled, status.number_ready),
    };
    let stuck = find(&status.conditions, "Progressing", "False");
    let problem = stuck.or_else(|| find(&status.conditions, "ReplicaFailure", "True"));
    Fact {
        class: if ready >= wanted {
            "Ready"
        } else {
            "Not ready"
        },
        problem: problem.map(|why| why.problem(0)),
    }
}

pub(super) fn job(object: &RawObject) -> Option<Fact> {
    let Object {
        status: Conditions { conditions },
        ..
    } = decode::<Nothing, Conditions>(object)?;
    let failed = find(&conditions, "Failed", "True");
    let class = match failed {
        Some(_) => "Failed",
        None if find(&conditions, "Complete", "True").is_some() => "Complete",
        None if find(&conditions, "Suspended", "True").is_some() => "Suspended",
        None => "Running",
    };
    Some(Fact {
        class,
        problem: failed.map(|why| why.problem(0)),
    })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimStatus {
    phase: String,
}

pub(super) fn claim(object: &RawObject) -> Option<Fact> {
    let Object {
        metadata, status, ..
    } = decode::<Nothing, ClaimStatus>(object)?;
    let lost = || Problem {
        reason: "ClaimLost".to_owned(),
        since: metadata.creation_timestamp,
        ..Problem::default()
    };
    Some(match &*status.phase {
        "Bound" => Fact {
            class: "Bound",
            problem: None,
        },
        "Lost" => Fact {
            class: "Lost",
            problem: Some(lost()),
        },
        _ => Fact {
            class: "Pending",
            problem: None,
        },
    })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    #[serde(rename = "type")]
    kind: String,
}

pub(super) fn service(object: &RawObject) -> Option<Fact> {
    let kind = decode::<ServiceSpec, Nothing>(object)?.spec.kind;
    let class = ["NodePort", "LoadBalancer", "ExternalName"]
        .into_iter()
        .find(|known| *known == kind);
    Some(Fact {
        class: class.unwrap_or("ClusterIP"),
        problem: None,
    })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Event {
    reason: String,
    message: String,
    involved_object: Reference,
    last_timestamp: Option<Timestamp>,
    event_time: Option<Timestamp>,
    series: Option<Series>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Series {
    last_observed_time: Option<Timestamp>,
}

/// A warning.
pub(super) fn event(object: &RawObject) -> Option<Fact> {
    let event: Event = object.decode().ok()?;
    let last = event.series.and_then(|series| series.last_observed_time);
    let problem = Problem {
        reason: event.reason,
        message: event.message,
        about: Some((event.involved_object.kind, event.involved_object.name)),
        since: last.or(event.last_timestamp).or(event.event_time),
        grace_s: 0,
    };
    Some(Fact {
        class: "Warning",
        problem: Some(problem),
    })
}

/// An object that is only counted.
pub(super) fn any(_: &RawObject) -> Option<Fact> {
    Some(Fact {
        class: "Existing",
        problem: None,
    })
}

fn decode<S, T>(object: &RawObject) -> Option<Object<S, T>>
where
    S: Default + DeserializeOwned,
    T: Default + DeserializeOwned,
{
    object.decode().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(status: Value) -> (&'static str, Option<String>) {
        let pod =
            json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}, "status": status});
        let fact = pod_fact(serde_json::from_value(pod).unwrap());
        (fact.class, fact.problem.map(|problem| problem.reason))
    }

    fn wrong(class: &'static str, reason: &str) -> (&'static str, Option<String>) {
        (class, Some(reason.to_owned()))
    }

    #[test]
    fn pods_say_what_is_wrong() {
        let waiting = |reason: &str| {
            json!([{
                "name": "c",
                "state": {"waiting": {"reason": reason, "message": "why"}},
            }])
        };
        let ready = json!([{"type": "Ready", "status": "True"}]);
        assert_eq!(
            pod(json!({"phase": "Running", "conditions": ready})),
            ("Running", None)
        );
        let crash = json!({"phase": "Running", "containerStatuses": waiting("CrashLoopBackOff")});
        assert_eq!(pod(crash), wrong("Failing", "CrashLoopBackOff"));
        let starts = json!({"phase": "Pending", "containerStatuses": waiting("ContainerCreating")});
        assert_eq!(pod(starts), wrong("Pending", "SlowStart"));
        let nowhere =
            json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]);
        assert_eq!(
            pod(json!({"phase": "Pending", "conditions": nowhere})),
            wrong("Pending", "Unschedulable")
        );
        assert_eq!(
            pod(json!({"phase": "Failed", "reason": "Evicted"})),
            wrong("Failed", "Evicted")
        );
        let unready = json!([{"type": "Ready", "status": "False", "reason": "ContainersNotReady"}]);
        assert_eq!(
            pod(json!({"phase": "Running", "conditions": unready})),
            wrong("Not ready", "ContainersNotReady")
        );
    }

    #[test]
    fn workloads_are_ready_when_their_pods_are() {
        let class = |object: Value| workload_fact(serde_json::from_value(object).unwrap()).class;
        assert_eq!(
            class(json!({"spec": {"replicas": 2}, "status": {"readyReplicas": 2}})),
            "Ready"
        );
        assert_eq!(
            class(json!({"spec": {"replicas": 2}, "status": {}})),
            "Not ready"
        );
        assert_eq!(
            class(json!({"spec": {}, "status": {"desiredNumberScheduled": 3, "numberReady": 2}})),
            "Not ready"
        );
        let full = json!({"spec": {}, "status": {"conditions": [
            {"type": "MemoryPressure", "status": "True", "reason": "KubeletHasInsufficientMemory"},
            {"type": "Ready", "status": "True"}]}});
        let fact = node_fact(serde_json::from_value(full).unwrap());
        assert_eq!(
            (fact.class, fact.problem.unwrap().reason),
            ("Ready", "KubeletHasInsufficientMemory".to_owned())
        );
    }
}
