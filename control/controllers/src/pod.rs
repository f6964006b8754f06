//! Pods from templates, and the properties of a pod that several controllers use.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::Resource;
use kube::api::{DeleteParams, Patch};
use serde_json::{Value, json};
use skep_informer::Index;
use skep_netmodel::REACHABLE;
use skep_registry::{PodClaim, pod_claims};

use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, uid};
use crate::owner::controller_reference;

/// A ready pod counts as available after this many seconds, also if its node never sets
/// [`REACHABLE`]. The node's own timeout is shorter.
const UNREACHABLE_MAX_S: i32 = 20;

/// A pod from a template, controlled by `owner`. The API server completes its name, which starts
/// with the owner's.
pub(crate) fn from_template<O: Resource<DynamicType = ()>>(
    owner: &O,
    template: &PodTemplateSpec,
) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        namespace: Some(namespace(owner).to_owned()),
        generate_name: Some(format!("{}-", name(owner))),
        labels: meta.labels,
        annotations: meta.annotations,
        finalizers: meta.finalizers,
        owner_references: Some(vec![controller_reference(owner)]),
        ..ObjectMeta::default()
    };
    Pod {
        metadata,
        spec: template.spec.clone(),
        status: None,
    }
}

/// `status.phase`, or empty.
pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or_default()
}

/// Whether the pod has ended and will not run again.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether the pod counts as a replica: it has not ended and is not being deleted.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

pub(crate) fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind)
}

/// Whether the Ready condition is true.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

/// The time at which the pod became ready.
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let condition = condition(pod, "Ready").filter(|condition| condition.status == "True")?;
    condition.last_transition_time.as_ref().map(|time| time.0)
}

/// The time until a ready pod is available: zero if it is already; `None` if it is not ready. It
/// also waits until all nodes can reach it, for a bounded time (ADR 315).
pub(crate) fn available_in(
    pod: &Pod,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<SignedDuration> {
    if !is_ready(pod) {
        return None;
    }
    let is_unreachable =
        condition(pod, REACHABLE).is_some_and(|condition| condition.status == "False");
    let seconds = min_ready_seconds.max(if is_unreachable { UNREACHABLE_MAX_S } else { 0 });
    if seconds <= 0 {
        return Some(SignedDuration::ZERO);
    }
    let since = ready_since(pod)?;
    let left =
        SignedDuration::from_secs(i64::from(seconds)).saturating_sub(now.duration_since(since));
    Some(left.max(SignedDuration::ZERO))
}

/// `spec.nodeName`; `None` if the pod is not bound.
pub(crate) fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec
        .as_ref()?
        .node_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

/// An index of pods by node name.
pub(crate) fn by_node(pods: &Objects<Pod>) -> Index<Pod> {
    pods.informer().index("node", |pod| {
        node_name(pod).map(str::to_owned).into_iter().collect()
    })
}

/// An index of pods by the keys of the claims that they use.
pub(crate) fn by_claim(pods: &Objects<Pod>) -> Index<Pod> {
    pods.informer().index("claim", |pod| {
        let key = |claim: PodClaim| ObjectKey::new(namespace(pod), &claim.name).to_string();
        pod_claims(pod).map(key).collect()
    })
}

/// A strategic merge patch that marks the pod as the target of a disruption, with the reason.
pub(crate) fn disruption_patch(
    pod: &Pod,
    (reason, message): (&str, &str),
    now: Timestamp,
) -> Value {
    let condition = PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        ..PodCondition::default()
    };
    // With a resource version, the pod's owner could block this by updating the pod.
    json!({"metadata": {"uid": uid(pod)}, "status": {"conditions": [condition]}})
}

/// Deletes a pod because of a taint. `why` is the reason and the message of its condition.
pub(crate) async fn evict(
    pods: &Objects<Pod>,
    pod: &Pod,
    why: (&str, &str),
    now: Timestamp,
) -> Result<(), Error> {
    pods.patch_status(pod, Patch::Strategic(&disruption_patch(pod, why, now)))
        .await?;
    pods.delete(pod, DeleteParams::default()).await
}

/// The highest restart count of its containers.
pub(crate) fn restarts_max(pod: &Pod) -> i32 {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    statuses
        .map(|status| status.restart_count)
        .max()
        .unwrap_or(0)
}
