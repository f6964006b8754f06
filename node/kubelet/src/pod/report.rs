//! Writes a pod's status: changed fields only, and nothing if none changed.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Map, Value, json};

use super::conditions::{OWNED, SCHEDULED, TERMINATED};

/// The status fields that the kubelet owns. A field without a value is removed.
const FIELDS: [&str; 15] = [
    "allocatedResources",
    "resources",
    "conditions",
    "containerStatuses",
    "hostIP",
    "hostIPs",
    "initContainerStatuses",
    "message",
    "observedGeneration",
    "phase",
    "podIP",
    "podIPs",
    "reason",
    "startTime",
    "ephemeralContainerStatuses",
];

/// Each message and image name in a pod's status, if the whole status is too large. Its mounts and
/// resources are then left out, and if that is not enough, its containers.
#[doc(alias = "limit")]
const BRIEF_TEXT_BYTES_MAX: usize = 256;

/// Patches the status. Returns the updated pod, or `None` if nothing changed. A status repeats
/// parts of the spec, so it can be too large. The addresses and the phase are written in any case.
///
/// # Errors
/// The API request fails. 404 and 409 mean that this pod no longer exists.
pub(crate) async fn report(
    client: &kube::Client,
    pod: &Pod,
    status: &PodStatus,
) -> Result<Option<Pod>, kube::Error> {
    let error = match patch(client, pod, status).await {
        Err(error) if is_refused(&error) => error,
        result => return result,
    };
    let namespace = &pod.metadata.namespace;
    let name = &pod.metadata.name;
    tracing::warn!(
        namespace,
        name,
        %error,
        "API server rejected the pod's status; writing a shorter one"
    );
    let is_too_large = matches!(&error, kube::Error::Api(it) if it.code == 413 || it.message.contains("too many items"));
    let with_containers_of = |from: PodStatus| PodStatus {
        container_statuses: from.container_statuses,
        init_container_statuses: from.init_container_statuses,
        ephemeral_container_statuses: from.ephemeral_container_statuses,
        ..if is_too_large {
            brief(status.clone())
        } else {
            status.clone()
        }
    };
    // A restarted kubelet reads the stored container statuses, so they are removed last.
    let stored = pod.status.clone().unwrap_or_default();
    let choices = if is_too_large {
        vec![brief(status.clone()), stored, PodStatus::default()]
    } else {
        vec![stored]
    };
    for containers in choices {
        match patch(client, pod, &with_containers_of(containers)).await {
            Err(error) if is_refused(&error) => {}
            result => return result,
        }
    }
    Err(error)
}

/// Whether a retry with the same status would fail again.
pub(super) fn is_refused(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(refused) if matches!(refused.code, 400 | 413 | 422))
}

/// The status without the timestamps that change with each sync until it is stored.
pub(super) fn without_times(mut status: PodStatus) -> PodStatus {
    status.start_time = None;
    for condition in status.conditions.iter_mut().flatten() {
        (condition.last_probe_time, condition.last_transition_time) = (None, None);
    }
    status
}

/// The status without the parts whose size the pod's author chooses.
fn brief(mut status: PodStatus) -> PodStatus {
    let cut = |text: &mut String| text.truncate(text.floor_char_boundary(BRIEF_TEXT_BYTES_MAX));
    (status.resources, status.allocated_resources) = (None, None);
    let conditions = status.conditions.iter_mut().flatten();
    conditions
        .flat_map(|condition| &mut condition.message)
        .chain(&mut status.message)
        .for_each(cut);
    let lists = [
        &mut status.container_statuses,
        &mut status.init_container_statuses,
        &mut status.ephemeral_container_statuses,
    ];
    for container in lists.into_iter().flatten().flatten() {
        (container.volume_mounts, container.user, container.resources) = (None, None, None);
        (
            container.allocated_resources,
            container.allocated_resources_status,
        ) = (None, None);
        cut(&mut container.image);
        for state in container.state.iter_mut().chain(&mut container.last_state) {
            state
                .waiting
                .iter_mut()
                .flat_map(|waiting| &mut waiting.message)
                .for_each(cut);
            state
                .terminated
                .iter_mut()
                .flat_map(|terminated| &mut terminated.message)
                .for_each(cut);
        }
    }
    status
}

async fn patch(
    client: &kube::Client,
    pod: &Pod,
    status: &PodStatus,
) -> Result<Option<Pod>, kube::Error> {
    let Some(changes) = changes(pod.status.as_ref(), status) else {
        return Ok(None);
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": changes});
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch))
        .await
        .map(Some)
}

/// The strategic merge patch from one status to another. `None` if they are equal.
pub(super) fn changes(old: Option<&PodStatus>, new: &PodStatus) -> Option<Value> {
    let object = |status: Option<&PodStatus>| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    let old = object(old);
    let new = object(Some(new));
    let mut patch = Map::new();
    for field in FIELDS {
        let before = old.get(field);
        let after = new.get(field);
        if before == after {
            continue;
        }
        match (field, after) {
            (_, None) => {
                patch.insert(field.to_owned(), Value::Null);
            }
            ("conditions", Some(after)) => {
                let own = changed_conditions(before, after);
                if !own.is_empty() {
                    patch.insert(field.to_owned(), Value::Array(own));
                }
            }
            ("podIPs" | "hostIPs", Some(after)) => {
                patch.insert(field.to_owned(), merged_ips(before, after));
            }
            (_, Some(after)) => {
                patch.insert(field.to_owned(), after.clone());
            }
        }
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Conditions merge by type, so those of others stay. The patch has to remove fields without a
/// value, and own conditions that no longer hold.
fn changed_conditions(before: Option<&Value>, after: &Value) -> Vec<Value> {
    let own = |condition: &&Value| {
        condition["type"]
            .as_str()
            .is_some_and(|type_| OWNED.contains(&type_) || type_ == SCHEDULED)
            || condition["reason"] == TERMINATED
    };
    let list = |value: Option<&Value>| -> Vec<Value> {
        value
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter(own)
            .cloned()
            .collect()
    };
    let before = list(before);
    let after = list(Some(after));
    let gone = before
        .iter()
        .filter(|old| !after.iter().any(|new| new["type"] == old["type"]));
    let gone: Vec<Value> = gone
        .map(|old| json!({"$patch": "delete", "type": old["type"]}))
        .collect();
    let changed = after
        .into_iter()
        .filter(|new| !before.contains(new))
        .map(|mut new| {
            let old = before
                .iter()
                .find(|old| old["type"] == new["type"])
                .and_then(Value::as_object);
            for field in old.into_iter().flat_map(Map::keys) {
                if new.get(field).is_none() {
                    new[field] = Value::Null;
                }
            }
            new
        });
    changed.chain(gone).collect()
}

/// Addresses merge by `ip`, so the patch has to delete those that are gone.
fn merged_ips(before: Option<&Value>, after: &Value) -> Value {
    let mut list = after.as_array().cloned().unwrap_or_default();
    for old in before.and_then(Value::as_array).into_iter().flatten() {
        if !list.iter().any(|it| it["ip"] == old["ip"]) {
            list.push(json!({"$patch": "delete", "ip": old["ip"]}));
        }
    }
    Value::Array(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        skep_codec::from_value(value).unwrap()
    }

    #[test]
    fn a_disruption_is_written_if_it_is_the_nodes() {
        let disrupted = |reason: &str| {
            json!({
                "conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}],
            })
        };
        assert_eq!(
            changes(None, &status(disrupted(TERMINATED))),
            Some(disrupted(TERMINATED))
        );
        assert_eq!(
            changes(None, &status(disrupted("EvictionByEvictionAPI"))),
            None
        );
    }

    #[test]
    fn patches_only_what_changed() {
        let old = status(json!({
            "phase": "Pending", "reason": "Old", "podIPs": [{"ip": "10.0.0.1"}],
            "conditions": [
                {"type": "Ready", "status": "False", "reason": "ContainersNotReady"},
                {"type": "PodResizePending", "status": "True"},
                {"type": "PodScheduled", "status": "True"}
            ]
        }));
        let new = status(json!({
            "phase": "Running",
            "podIPs": [{"ip": "10.0.0.2"}],
            "conditions": [
                {"type": "Ready", "status": "True"},
                {"type": "PodScheduled", "status": "True"},
            ],
        }));
        let patch = changes(Some(&old), &new).unwrap();
        assert_eq!(
            patch,
            json!({
                "conditions": [
                    {"type": "Ready", "status": "True", "reason": null},
                    {"$patch": "delete", "type": "PodResizePending"}
                ],
                "phase": "Running",
                "podIPs": [{"ip": "10.0.0.2"}, {"$patch": "delete", "ip": "10.0.0.1"}],
                "reason": null
            })
        );
        assert_eq!(changes(Some(&new), &new), None);
    }

    #[tokio::test]
    async fn the_address_is_written_if_the_status_is_too_large() {
        let pod: Pod =
            skep_codec::from_value(json!({"metadata": {"namespace": "n", "name": "p"}})).unwrap();
        let whole = status(
            json!({"podIP": "10.42.0.2", "containerStatuses": [{"image": "i".repeat(1024)}]}),
        );
        for (room, image_len) in [
            (2048, Some(1024)),
            (1024, Some(BRIEF_TEXT_BYTES_MAX)),
            (128, None),
        ] {
            let echo = move |request: http::Request<kube::client::Body>| async move {
                let patch = request.into_body().collect_bytes().await.unwrap();
                let (code, body) = if patch.len() > room {
                    (413, r#"{"code": 413}"#.into())
                } else {
                    (200, patch)
                };
                http::Response::builder()
                    .status(code)
                    .body(kube::client::Body::from(body))
            };
            let client = kube::Client::new(tower::service_fn(echo), "n");
            let written = report(&client, &pod, &whole)
                .await
                .unwrap()
                .unwrap()
                .status
                .unwrap();
            assert_eq!(written.pod_ip, whole.pod_ip);
            assert_eq!(
                written.container_statuses.map(|all| all[0].image.len()),
                image_len
            );
        }
    }
}
