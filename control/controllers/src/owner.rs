//! Controller references, and the adoption and release of objects.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::Resource;
use serde_json::{Value, json};
use skep_kubernetes::selector::matches;

/// The reference to the controller of an object, if it has one.
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true))
}

/// The index key of an owner's dependents. Anybody can write an owner reference, so it counts only
/// in its own namespace.
pub(crate) fn owner_key(namespace: &str, uid: &str) -> String {
    format!("{namespace}:{uid}")
}

/// Whether the owner with this UID controls the object.
pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

/// The controller reference to `owner`.
pub(crate) fn controller_reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: owner.meta().name.clone().unwrap_or_default(),
        uid: owner.meta().uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// The objects that a controller owns, adopts and releases.
pub(crate) struct Claims<K> {
    /// Objects that it owns, including those to adopt.
    pub(crate) owned: Vec<Arc<K>>,
    /// Objects to adopt: the selector matches, and they have no controller.
    pub(crate) adopt: Vec<Arc<K>>,
    /// Objects to release: it controls them, but the selector no longer matches.
    pub(crate) release: Vec<Arc<K>>,
}

/// Decides which of the candidates belong to `owner`. All must be in its namespace.
pub(crate) fn claim<K: Resource>(
    owner: &ObjectMeta,
    selector: &LabelSelector,
    candidates: &[Arc<K>],
) -> Claims<K> {
    let mut claims = Claims {
        owned: Vec::new(),
        adopt: Vec::new(),
        release: Vec::new(),
    };
    let owner_uid = owner.uid.as_deref().unwrap_or_default();
    let deleting = owner.deletion_timestamp.is_some();
    for object in candidates {
        let meta = object.meta();
        let selected = matches(selector, meta.labels.as_ref());
        match controller_of(meta) {
            Some(controller) if controller.uid != owner_uid => {}
            Some(_) if selected || deleting => claims.owned.push(Arc::clone(object)),
            Some(_) => claims.release.push(Arc::clone(object)),
            None if selected && !deleting && meta.deletion_timestamp.is_none() => {
                claims.adopt.push(Arc::clone(object));
                claims.owned.push(Arc::clone(object));
            }
            None => {}
        }
    }
    claims
}

/// The merge patch that adds the reference to `owner`. It fails with a conflict if the object has
/// changed.
pub(crate) fn adopt_patch(meta: &ObjectMeta, owner: &OwnerReference) -> Value {
    let mut owners = meta.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| reference.uid != owner.uid);
    owners.push(owner.clone());
    owners_patch(meta, &owners)
}

/// The merge patch that removes the reference to the owner with this UID.
pub(crate) fn release_patch(meta: &ObjectMeta, owner_uid: &str) -> Value {
    let mut owners = meta.owner_references.clone().unwrap_or_default();
    owners.retain(|reference| reference.uid != owner_uid);
    owners_patch(meta, &owners)
}

/// The merge patch that sets the owners. It fails with a conflict if the object has changed.
pub(crate) fn owners_patch(meta: &ObjectMeta, owners: &[OwnerReference]) -> Value {
    let owners = if owners.is_empty() {
        Value::Null
    } else {
        json!(owners)
    };
    json!({
        "metadata": {
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
            "ownerReferences": owners,
        },
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;
    use skep_codec::from_value;

    use super::*;

    fn pod(name: &str, label: &str, controller: Option<&str>) -> Arc<Pod> {
        let owners = controller.map(|uid| {
            json!([{
                "apiVersion": "apps/v1",
                "kind": "ReplicaSet",
                "name": "x",
                "uid": uid,
                "controller": true,
            }])
        });
        Arc::new(
            from_value(json!({
                "metadata": {"name": name, "labels": {"app": label}, "ownerReferences": owners},
            }))
            .unwrap(),
        )
    }

    #[test]
    fn claims_follow_reference_first_and_selector_second() {
        let owner: ReplicaSet = from_value(json!({
            "metadata": {"name": "rs", "uid": "me"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
        }))
        .unwrap();
        let pods = [
            pod("mine", "web", Some("me")),
            pod("strayed", "db", Some("me")),
            pod("orphan", "web", None),
            pod("foreign", "web", Some("other")),
            pod("unrelated", "db", None),
        ];
        let claims = claim(&owner.metadata, &owner.spec.selector, &pods);
        let names = |pods: &[Arc<Pod>]| {
            pods.iter()
                .filter_map(|pod| pod.metadata.name.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&claims.owned), ["mine", "orphan"]);
        assert_eq!(names(&claims.adopt), ["orphan"]);
        assert_eq!(names(&claims.release), ["strayed"]);
    }
}
