//! The PersistentVolumeClaims of a StatefulSet's pods, and who owns them (KEP-1847).

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Resource;

use super::pods::{ordinal, pod_name, wanted};
use crate::objects::{name, namespace, uid};
use crate::owner::controller_reference;

fn templates(set: &StatefulSet) -> impl Iterator<Item = &PersistentVolumeClaim> {
    set.spec.volume_claim_templates.iter().flatten()
}

fn claim_name(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    format!("{}-{}", name(template), pod_name(set, ordinal))
}

/// The names of the claims of a pod.
pub(super) fn names(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = String> {
    templates(set).map(move |template| claim_name(set, template, ordinal))
}

/// The names of the claims of all pods, and of the next `new` ones.
pub(super) fn all_names(set: &StatefulSet, pods: &[Arc<Pod>], new: usize) -> Vec<String> {
    let present = pods.iter().filter_map(|pod| ordinal(set, pod));
    let ordinals: BTreeSet<i32> = present
        .chain(wanted(set).take(pods.len().saturating_add(new)))
        .collect();
    ordinals
        .into_iter()
        .flat_map(|ordinal| names(set, ordinal))
        .collect()
}

/// The volumes of a pod that are claims.
pub(super) fn volumes(set: &StatefulSet, ordinal: i32) -> Vec<Volume> {
    let volume = |template: &PersistentVolumeClaim| Volume {
        name: name(template).to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim_name(set, template, ordinal),
            read_only: None,
        }),
        ..Volume::default()
    };
    templates(set).map(volume).collect()
}

/// New claims of a pod.
pub(super) fn new_claims(
    set: &StatefulSet,
    ordinal: i32,
) -> impl Iterator<Item = PersistentVolumeClaim> {
    templates(set).map(move |template| {
        let mut labels = template.metadata.labels.clone().unwrap_or_default();
        labels.extend(set.spec.selector.match_labels.clone().unwrap_or_default());
        let metadata = ObjectMeta {
            name: Some(claim_name(set, template, ordinal)),
            namespace: Some(namespace(set).to_owned()),
            labels: Some(labels),
            annotations: template.metadata.annotations.clone(),
            finalizers: template.metadata.finalizers.clone(),
            owner_references: deletes(set)
                .when_deleted
                .then(|| vec![controller_reference(set)]),
            ..ObjectMeta::default()
        };
        PersistentVolumeClaim {
            metadata,
            spec: template.spec.clone(),
            status: None,
        }
    })
}

/// `spec.persistentVolumeClaimRetentionPolicy`: whether claims are deleted.
struct Deletes {
    when_deleted: bool,
    when_scaled: bool,
}

fn deletes(set: &StatefulSet) -> Deletes {
    let policy = set
        .spec
        .persistent_volume_claim_retention_policy
        .clone()
        .unwrap_or_default();
    let deletes = |policy: Option<String>| policy.as_deref() == Some("Delete");
    Deletes {
        when_deleted: deletes(policy.when_deleted),
        when_scaled: deletes(policy.when_scaled),
    }
}

/// Whether a reference is to an object with this kind and name.
fn refers_to<K: Resource<DynamicType = ()>>(reference: &OwnerReference, name: &str) -> bool {
    reference.kind == K::kind(&())
        && reference.api_version == K::api_version(&())
        && reference.name == name
}

/// Whether a new pod has to wait until the claim is gone: it is being deleted, or it belongs to an
/// earlier pod of that name and will be deleted.
pub(super) fn is_stale(claim: &PersistentVolumeClaim, pod_name: &str) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    claim.metadata.deletion_timestamp.is_some()
        || owners.any(|owner| refers_to::<Pod>(owner, pod_name))
}

/// The new owners of a claim, if they change. The garbage collector deletes a claim together with
/// its owner. That is the pod if the pod is `surplus`, so that the claim goes when the set is
/// scaled down, and otherwise the set.
pub(super) fn owners(
    set: &StatefulSet,
    claim: &PersistentVolumeClaim,
    pod: &Pod,
    surplus: bool,
) -> Option<Vec<OwnerReference>> {
    let deletes = deletes(set);
    let known = claim
        .metadata
        .owner_references
        .as_deref()
        .unwrap_or_default();
    let is_own = |owner: &&OwnerReference| {
        refers_to::<StatefulSet>(owner, name(set)) || refers_to::<Pod>(owner, name(pod))
    };
    // An earlier set or pod of the same name owns it: leave it to the garbage collector.
    if known
        .iter()
        .filter(is_own)
        .any(|owner| owner.uid != uid(set) && owner.uid != uid(pod))
    {
        return None;
    }
    let mut owners: Vec<_> = known
        .iter()
        .filter(|owner| !is_own(owner))
        .cloned()
        .collect();
    let has_controller = owners.iter().any(|owner| owner.controller == Some(true));
    if !has_controller && surplus && deletes.when_scaled {
        owners.push(controller_reference(pod));
    } else if !has_controller && deletes.when_deleted {
        owners.push(controller_reference(set));
    }
    (owners != known).then_some(owners)
}
