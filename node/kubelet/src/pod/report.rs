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

/// Patches the status. Returns the updated pod, or `None` if nothing changed.
///
/// # Errors
/// The API request fails. 404 and 409 mean that this pod no longer exists.
pub(crate) async fn report(client: &kube::Client, pod: &Pod, status: &PodStatus) -> Result<Option<Pod>, kube::Error> {
    let Some(changes) = changes(pod.status.as_ref(), status) else { return Ok(None) };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": changes});
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await.map(Some)
}

/// The strategic merge patch from one status to another. `None` if they are equal.
pub(super) fn changes(old: Option<&PodStatus>, new: &PodStatus) -> Option<Value> {
    let object = |status: Option<&PodStatus>| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    let (old, new) = (object(old), object(Some(new)));
    let mut patch = Map::new();
    for field in FIELDS {
        let (before, after) = (old.get(field), new.get(field));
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
        condition["type"].as_str().is_some_and(|type_| OWNED.contains(&type_) || type_ == SCHEDULED)
            || condition["reason"] == TERMINATED
    };
    let list = |value: Option<&Value>| -> Vec<Value> {
        value.and_then(Value::as_array).into_iter().flatten().filter(own).cloned().collect()
    };
    let (before, after) = (list(before), list(Some(after)));
    let gone = before.iter().filter(|old| !after.iter().any(|new| new["type"] == old["type"]));
    let gone: Vec<Value> = gone.map(|old| json!({"$patch": "delete", "type": old["type"]})).collect();
    let changed = after.into_iter().filter(|new| !before.contains(new)).map(|mut new| {
        let old = before.iter().find(|old| old["type"] == new["type"]).and_then(Value::as_object);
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
        if !list.iter().any(|held| held["ip"] == old["ip"]) {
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
        let disrupted =
            |reason: &str| json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}]});
        assert_eq!(changes(None, &status(disrupted(TERMINATED))), Some(disrupted(TERMINATED)));
        assert_eq!(changes(None, &status(disrupted("EvictionByEvictionAPI"))), None);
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
            "phase": "Running", "podIPs": [{"ip": "10.0.0.2"}],
            "conditions": [{"type": "Ready", "status": "True"}, {"type": "PodScheduled", "status": "True"}]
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
}
