//! DefaultStorageClass, StorageObjectInUseProtection and PersistentVolumeClaimResize: the default
//! class of claims, the finalizers that protect storage objects in use, and claim expansion.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use skep_kubernetes::Quantity;
use skep_registry::{
    Object, claim_class, data_source_warnings, default_class, typed_mut, typed_ref,
};

use super::{Admission, Attributes, Operation};
use crate::response::status::ApiError;

/// Sets the newest default class on claims that specify none.
pub(super) fn fill_class(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Create || !attributes.is_for("", "persistentvolumeclaims")
    {
        return Ok(());
    }
    let Some(claim) =
        typed_mut::<PersistentVolumeClaim>(object).filter(|claim| claim_class(claim).is_none())
    else {
        return Ok(());
    };
    let classes = admission
        .storage
        .objects::<StorageClass>(admission.storage_classes.as_ref(), "");
    if let Some(class) = default_class(&classes) {
        claim
            .spec
            .get_or_insert_default()
            .storage_class_name
            .clone_from(&class.metadata.name);
    }
    Ok(())
}

/// Warns about data sources that the registry is about to drop. Upstream drops them in silence.
pub(super) fn warn_of_data_source(
    _: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.is_for("", "persistentvolumeclaims")
        && let Some(spec) =
            typed_ref::<PersistentVolumeClaim>(object).and_then(|claim| claim.spec.as_ref())
    {
        attributes
            .request
            .warnings
            .extend(data_source_warnings("spec", spec));
    }
    Ok(())
}

/// Adds the finalizers that protect objects in use. Controllers remove them.
pub(super) fn protect(
    _: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Create {
        return Ok(());
    }
    for (group, plural, finalizer) in [
        ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
        ("", "persistentvolumes", "kubernetes.io/pv-protection"),
        (
            "storage.k8s.io",
            "volumeattributesclasses",
            "kubernetes.io/vac-protection",
        ),
    ] {
        if attributes.is_for(group, plural) {
            let finalizers = object.meta_mut().finalizers.get_or_insert_default();
            if finalizers.iter().all(|it| it != finalizer) {
                finalizers.push(finalizer.to_owned());
            }
        }
    }
    Ok(())
}

/// A claim can grow only if it is bound and its class allows expansion.
pub(super) fn check_growth(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Update || !attributes.is_for("", "persistentvolumeclaims")
    {
        return Ok(());
    }
    let (Some(new), Some(old)) = (
        object.and_then(|object| typed_ref::<PersistentVolumeClaim>(object)),
        attributes
            .old
            .and_then(|old| typed_ref::<PersistentVolumeClaim>(old)),
    ) else {
        return Ok(());
    };
    let size = |claim: &PersistentVolumeClaim| {
        let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
        Quantity::try_from(requests.get("storage")?).ok()
    };
    if size(new) <= size(old) {
        return Ok(());
    }
    if old
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        != Some("Bound")
    {
        return Err(attributes.forbidden("Only bound persistent volume claims can be expanded"));
    }
    let name = claim_class(new).filter(|name| !name.is_empty() && claim_class(old) == Some(name));
    let class = name.and_then(|name| {
        let served = admission.storage_classes.as_ref()?;
        skep_codec::from_slice::<StorageClass>(admission.storage.cache.get(served, name)?.bytes())
            .ok()
    });
    if class.is_some_and(|class| class.allow_volume_expansion == Some(true)) {
        return Ok(());
    }
    Err(attributes.forbidden(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the \
         pvc must support resize",
    ))
}
