//! Matching and binding of claims and volumes. The PersistentVolume controller and the scheduler
//! share these rules.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use skep_kubernetes::Quantity;

use crate::selector::LabelSelector;
use crate::volume_claim;

/// A claim annotation: the binding has completed at least once.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// A claim and volume annotation: the controller, not a user, set the reference.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// A claim annotation: the node of the first pod that uses the claim. The volume is provisioned for
/// this node.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The provisioner of classes whose volumes are provisioned statically.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The CSI driver of the default StorageClass, also in `node/localvolume/src/driver.rs`.
pub const LOCAL_VOLUME_DRIVER: &str = "local.csi.skep.io";
/// The annotation that came before `spec.storageClassName`.
pub(crate) const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const IS_DEFAULT: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

/// The value of an annotation.
#[must_use]
pub fn annotation<'a>(
    annotations: Option<&'a BTreeMap<String, String>>,
    key: &str,
) -> Option<&'a str> {
    annotations?.get(key).map(String::as_str)
}

/// A claim's class. The older annotation takes precedence over the field. `None` if both are unset.
#[must_use]
pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotated = annotation(claim.metadata.annotations.as_ref(), CLASS);
    annotated.or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

/// A volume's class. Empty if it has none.
#[must_use]
pub fn volume_class(volume: &PersistentVolume) -> &str {
    let annotated = annotation(volume.metadata.annotations.as_ref(), CLASS);
    annotated
        .or_else(|| volume.spec.as_ref()?.storage_class_name.as_deref())
        .unwrap_or_default()
}

/// The VolumeAttributesClasses that a claim requests, has, or is being changed to.
pub fn attributes_classes(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let status = claim.status.as_ref();
    let names = [
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_attributes_class_name.as_deref()),
        status.and_then(|status| status.current_volume_attributes_class_name.as_deref()),
        status.and_then(|status| {
            status
                .modify_volume_status
                .as_ref()?
                .target_volume_attributes_class_name
                .as_deref()
        }),
    ];
    names.into_iter().flatten().filter(|name| !name.is_empty())
}

/// The class for claims that specify none: the newest one that is marked as the default.
pub fn default_class<'a>(
    classes: impl IntoIterator<Item = &'a StorageClass>,
) -> Option<&'a StorageClass> {
    let is_default = |class: &&StorageClass| {
        let annotations = class.metadata.annotations.as_ref();
        IS_DEFAULT
            .iter()
            .any(|key| annotation(annotations, key) == Some("true"))
    };
    classes.into_iter().filter(is_default).min_by_key(|class| {
        let created = class
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        (Reverse(created), class.metadata.name.clone())
    })
}

/// The volume that a claim names. `None` if it names none.
#[must_use]
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .spec
        .as_ref()?
        .volume_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

/// The claim that a volume names. `None` if it names none.
#[must_use]
pub fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Whether the claim names a volume, and the volume has accepted it.
#[must_use]
pub fn is_fully_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some()
        && annotation(claim.metadata.annotations.as_ref(), BIND_COMPLETED).is_some()
}

/// Whether the volume names this claim. A pre-bound volume may lack the claim's UID.
#[must_use]
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let meta = &claim.metadata;
    claim_ref(volume).is_some_and(|reference| {
        let uid = reference.uid.as_deref().unwrap_or_default();
        reference.name == meta.name
            && reference.namespace == meta.namespace
            && (uid.is_empty() || meta.uid.as_deref() == Some(uid))
    })
}

/// The volume with a complete reference to the claim.
#[must_use]
pub fn bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> PersistentVolume {
    let mut bound = volume.clone();
    if !is_bound_to(volume, claim) {
        let annotations = bound.metadata.annotations.get_or_insert_default();
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }
    if claim_ref(volume).and_then(|reference| reference.uid.as_ref()) != claim.metadata.uid.as_ref()
    {
        bound.spec.get_or_insert_default().claim_ref = Some(ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("PersistentVolumeClaim".to_owned()),
            namespace: claim.metadata.namespace.clone(),
            name: claim.metadata.name.clone(),
            uid: claim.metadata.uid.clone(),
            resource_version: claim.metadata.resource_version.clone(),
            ..ObjectReference::default()
        });
    }
    bound
}

/// Checks whether a volume satisfies the claim, ignoring its label selector.
///
/// # Errors
/// Upstream's message for the first mismatch.
pub fn check_volume(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), String> {
    check_substance(volume, claim)?;
    if volume_class(volume) != claim_class(claim).unwrap_or_default() {
        return Err("storageClassName does not match".to_owned());
    }
    Ok(())
}

/// The checks that even a pre-bound volume must pass.
fn check_substance(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), String> {
    let spec = volume.spec.as_ref();
    let wanted = claim.spec.as_ref();
    if volume.metadata.deletion_timestamp.is_some() {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        return Err(format!("the volume is marked for deletion {name:?}"));
    }
    if capacity(volume) < request(claim) {
        return Err("requested PV is too small".to_owned());
    }
    let attributes = |class: Option<&String>| class.cloned().unwrap_or_default();
    if attributes(spec.and_then(|spec| spec.volume_attributes_class_name.as_ref()))
        != attributes(wanted.and_then(|spec| spec.volume_attributes_class_name.as_ref()))
    {
        return Err("volumeAttributesClassName does not match".to_owned());
    }
    let mode = |mode: Option<&String>| mode.map_or("Filesystem", String::as_str).to_owned();
    if mode(spec.and_then(|spec| spec.volume_mode.as_ref()))
        != mode(wanted.and_then(|spec| spec.volume_mode.as_ref()))
    {
        return Err("incompatible volumeMode".to_owned());
    }
    let wanted_modes = wanted
        .and_then(|spec| spec.access_modes.as_deref())
        .unwrap_or_default();
    if !wanted_modes
        .iter()
        .all(|mode| access_modes(volume).contains(mode))
    {
        return Err("incompatible accessMode".to_owned());
    }
    Ok(())
}

fn access_modes(volume: &PersistentVolume) -> &[String] {
    volume
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref())
        .unwrap_or_default()
}

/// The size of a volume.
#[must_use]
pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let capacity =
        volume_claim::storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()));
    capacity
        .and_then(|capacity| Quantity::try_from(capacity).ok())
        .unwrap_or_default()
}

/// The size that a claim requests.
#[must_use]
pub fn request(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let request =
        volume_claim::storage(resources.and_then(|resources| resources.requests.as_ref()));
    request
        .and_then(|request| Quantity::try_from(request).ok())
        .unwrap_or_default()
}

/// The volume that is pre-bound to this claim and satisfies it. Its class may differ.
pub fn reserved_volume<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a Arc<PersistentVolume>>,
) -> Option<&'a Arc<PersistentVolume>> {
    let reserved = volumes
        .into_iter()
        .filter(|volume| is_bound_to(volume, claim));
    reserved
        .filter(|volume| check_substance(volume, claim).is_ok())
        .min_by_key(|volume| rank(volume))
}

/// The unbound volumes that satisfy the claim, best first: fewest access modes, then smallest.
pub fn available_volumes<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a Arc<PersistentVolume>>,
) -> Vec<&'a Arc<PersistentVolume>> {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let Ok(selector) = selector.map(LabelSelector::from_api).transpose() else {
        return Vec::new();
    };
    let is_available = |volume: &&Arc<PersistentVolume>| {
        let phase = volume
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        claim_ref(volume).is_none()
            && phase == Some("Available")
            && selector
                .as_ref()
                .is_none_or(|selector| selector.matches(volume.metadata.labels.as_ref()))
            && check_volume(volume, claim).is_ok()
    };
    let mut available: Vec<_> = volumes.into_iter().filter(is_available).collect();
    available.sort_by_cached_key(|volume| rank(volume));
    available
}

fn rank(volume: &PersistentVolume) -> (usize, Quantity, Option<String>) {
    (
        access_modes(volume).len(),
        capacity(volume),
        volume.metadata.name.clone(),
    )
}

/// A claim that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodClaim {
    /// The claim's name.
    pub name: String,
    /// Whether the claim is created for the pod, from the template of an `ephemeral` volume.
    pub is_ephemeral: bool,
}

/// The claims that a pod uses.
pub fn pod_claims(pod: &Pod) -> impl Iterator<Item = PodClaim> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(
        |volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(source), _) => Some(PodClaim {
                name: source.claim_name.clone(),
                is_ephemeral: false,
            }),
            (None, Some(_)) => Some(PodClaim {
                name: ephemeral_claim(pod, &volume.name),
                is_ephemeral: true,
            }),
            (None, None) => None,
        },
    )
}

/// The name of the claim for an `ephemeral` volume of a pod.
#[must_use]
pub fn ephemeral_claim(pod: &Pod, volume: &str) -> String {
    format!(
        "{}-{volume}",
        pod.metadata.name.as_deref().unwrap_or_default()
    )
}

/// Checks that a claim was created for this pod.
///
/// # Errors
/// Upstream's message if the pod is not the claim's owner.
pub fn check_owner(pod: &Pod, claim: &PersistentVolumeClaim) -> Result<(), String> {
    let owners = claim.metadata.owner_references.iter().flatten();
    let mut controllers = owners.filter(|owner| owner.controller == Some(true));
    if controllers.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
        return Ok(());
    }
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    Err(format!(
        "PVC {}/{} was not created for pod {}/{} (pod is not owner)",
        text(&claim.metadata.namespace),
        text(&claim.metadata.name),
        text(&pod.metadata.namespace),
        text(&pod.metadata.name)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn claim(spec: Value) -> PersistentVolumeClaim {
        let mut claim = json!({"metadata": {"name": "c", "namespace": "n", "uid": "u"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}});
        spec.as_object()
            .unwrap()
            .iter()
            .for_each(|(key, value)| claim["spec"][key] = value.clone());
        from_value(claim).unwrap()
    }

    fn volume(name: &str, size: &str, modes: &[&str], spec: Value) -> Arc<PersistentVolume> {
        let mut volume = json!({
            "metadata": {"name": name, "labels": {"is": name}},
            "spec": {"accessModes": modes, "capacity": {"storage": size}},
            "status": {"phase": "Available"},
        });
        spec.as_object()
            .unwrap()
            .iter()
            .for_each(|(key, value)| volume["spec"][key] = value.clone());
        Arc::new(from_value(volume).unwrap())
    }

    fn best(claim: &PersistentVolumeClaim, volumes: &[Arc<PersistentVolume>]) -> Option<String> {
        available_volumes(claim, volumes)
            .first()
            .and_then(|volume| volume.metadata.name.clone())
    }

    #[test]
    fn the_closest_volume_is_the_best() {
        let once = ["ReadWriteOnce"];
        let volumes = [
            volume(
                "many",
                "2Gi",
                &["ReadWriteOnce", "ReadWriteMany"],
                json!({}),
            ),
            volume("large", "9Gi", &once, json!({})),
            volume("small", "1Gi", &once, json!({})),
            volume("fits", "3Gi", &once, json!({})),
            volume("classy", "2Gi", &once, json!({"storageClassName": "fast"})),
            volume("device", "2Gi", &once, json!({"volumeMode": "Block"})),
            volume(
                "taken",
                "2Gi",
                &once,
                json!({"claimRef": {"name": "other", "namespace": "n"}}),
            ),
        ];
        for (spec, expected) in [
            (json!({}), Some("fits")),
            (json!({"storageClassName": "fast"}), Some("classy")),
            (json!({"volumeMode": "Block"}), Some("device")),
            (json!({"accessModes": ["ReadWriteMany"]}), Some("many")),
            (json!({"accessModes": ["ReadWriteOncePod"]}), None),
            (
                json!({"selector": {"matchLabels": {"is": "large"}}}),
                Some("large"),
            ),
            (json!({"selector": {"matchLabels": {"is": "small"}}}), None),
            (
                json!({"resources": {"requests": {"storage": "10Gi"}}}),
                None,
            ),
        ] {
            assert_eq!(
                best(&claim(spec.clone()), &volumes).as_deref(),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn a_reserved_volume_needs_no_class() {
        let reserved = |uid: &str, size: &str| {
            let reference = json!({"name": "c", "namespace": "n", "uid": uid});
            volume(
                "v",
                size,
                &["ReadWriteOnce"],
                json!({"storageClassName": "x", "claimRef": reference}),
            )
        };
        let found =
            |volume: Arc<PersistentVolume>| reserved_volume(&claim(json!({})), [&volume]).is_some();
        assert!(found(reserved("", "2Gi")) && found(reserved("u", "2Gi")));
        assert!(
            !found(reserved("another", "2Gi")),
            "of a claim that was deleted"
        );
        assert!(!found(reserved("", "1Gi")));
    }

    #[test]
    fn a_reservation_is_completed() {
        let free = volume("v", "2Gi", &["ReadWriteOnce"], json!({}));
        let bound = bound_to(&free, &claim(json!({})));
        assert_eq!(
            annotation(bound.metadata.annotations.as_ref(), BOUND_BY_CONTROLLER),
            Some("yes")
        );
        assert_eq!(bound_to(&bound, &claim(json!({}))), bound);
        let reserved = volume(
            "v",
            "2Gi",
            &["ReadWriteOnce"],
            json!({"claimRef": {"name": "c", "namespace": "n"}}),
        );
        let bound = bound_to(&reserved, &claim(json!({})));
        assert_eq!(bound.metadata.annotations, None, "the user has bound it");
        assert_eq!(claim_ref(&bound).unwrap().uid.as_deref(), Some("u"));
    }
}
