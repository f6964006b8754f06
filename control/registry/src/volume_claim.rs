//! Defaults and validation of volume claims, also of those in StatefulSets and pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, TypedLocalObjectReference,
    TypedObjectReference,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

use crate::field::{Errors, Path, default_text};
use crate::metadata::validate_label_selector;
use crate::names;
use crate::pod_spec::validate_quantity;

const MODES: [&str; 4] = [
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];

/// Sets upstream's defaults of a claim.
pub(crate) fn default_claim(claim: &mut PersistentVolumeClaim) {
    default_text(&mut claim.status.get_or_insert_default().phase, "Pending");
    default_spec(claim.spec.get_or_insert_default());
}

/// Sets upstream's defaults of a claim's spec.
pub(crate) fn default_spec(spec: &mut PersistentVolumeClaimSpec) {
    default_text(&mut spec.volume_mode, "Filesystem");
}

/// Removes the data sources that upstream drops: those in another namespace, and unknown kinds in
/// the older field.
pub(crate) fn drop_data_sources(spec: &mut PersistentVolumeClaimSpec) {
    if is_unknown_source(spec) {
        spec.data_source = None;
    }
    if is_cross_namespace(spec) {
        spec.data_source_ref = None;
    }
}

/// Warnings for the data sources that are dropped from a claim. `path` is that of the spec.
#[must_use]
pub fn data_source_warnings(path: &str, spec: &PersistentVolumeClaimSpec) -> Vec<String> {
    let unknown = "dataSource: dropped, so the volume starts empty; must be a PersistentVolumeClaim, or a \
                   VolumeSnapshot with apiGroup \"snapshot.storage.k8s.io\"; use dataSourceRef for other kinds";
    let foreign = "dataSourceRef: dropped, so the volume starts empty; remove its namespace";
    let found = [
        (is_unknown_source(spec), unknown),
        (is_cross_namespace(spec), foreign),
    ];
    found
        .into_iter()
        .filter(|(is_dropped, _)| *is_dropped)
        .map(|(_, text)| format!("{path}.{text}"))
        .collect()
}

/// Copies `dataSource` to `dataSourceRef` or back (KEP-1495). Provisioners read the first, and
/// volume populators the second.
pub(crate) fn mirror_data_source(spec: &mut PersistentVolumeClaimSpec) {
    if spec.data_source_ref.is_none() {
        spec.data_source_ref = spec.data_source.as_ref().map(reference);
    } else if spec.data_source.is_none() && !is_cross_namespace(spec) {
        spec.data_source = spec.data_source_ref.clone().map(
            |TypedObjectReference {
                 api_group,
                 kind,
                 name,
                 ..
             }| {
                TypedLocalObjectReference {
                    api_group,
                    kind,
                    name,
                }
            },
        );
    }
}

fn reference(source: &TypedLocalObjectReference) -> TypedObjectReference {
    let TypedLocalObjectReference {
        api_group,
        kind,
        name,
    } = source.clone();
    TypedObjectReference {
        api_group,
        kind,
        name,
        namespace: None,
    }
}

fn is_cross_namespace(spec: &PersistentVolumeClaimSpec) -> bool {
    spec.data_source_ref
        .as_ref()
        .and_then(|source| source.namespace.as_ref())
        .is_some_and(|name| !name.is_empty())
}

fn is_unknown_source(spec: &PersistentVolumeClaimSpec) -> bool {
    let is_unknown = |source: &TypedLocalObjectReference| {
        let kind = (
            source.api_group.as_deref().unwrap_or_default(),
            source.kind.as_str(),
        );
        !matches!(
            kind,
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        )
    };
    (spec.data_source_ref.is_none() || is_cross_namespace(spec))
        && spec.data_source.as_ref().is_some_and(is_unknown)
}

/// Validates a claim's spec.
pub(crate) fn validate_spec(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &PersistentVolumeClaimSpec,
) {
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    if modes.is_empty() {
        errors.required(
            &path.child("accessModes"),
            "at least 1 access mode is required",
        );
    }
    if let Some(selector) = &spec.selector {
        validate_label_selector(errors, &path.child("selector"), selector);
    }
    validate_modes(errors, &path.child("accessModes"), modes);
    let at = path.child("resources");
    match spec
        .resources
        .as_ref()
        .and_then(|resources| resources.requests.as_ref()?.get("storage"))
    {
        None => errors.required(&at.key("storage"), ""),
        Some(quantity) => validate_positive(errors, &at.key("storage"), quantity),
    }
    validate_class(
        errors,
        &path.child("storageClassName"),
        spec.storage_class_name.as_deref(),
    );
    validate_mode(
        errors,
        &path.child("volumeMode"),
        spec.volume_mode.as_deref(),
    );
    let source = spec.data_source.as_ref().map(reference);
    for (field, source) in [
        ("dataSource", source.as_ref()),
        ("dataSourceRef", spec.data_source_ref.as_ref()),
    ] {
        if let Some(source) = source {
            validate_source(errors, &path.child(field), source);
        }
    }
    if let (Some(source), Some(reference)) = (&source, &spec.data_source_ref) {
        let at = path.child("dataSource").to_string();
        if is_cross_namespace(spec) {
            errors.invalid(
                path,
                at,
                "may not be specified when dataSourceRef.namespace is specified",
            );
        } else if (&source.api_group, &source.kind, &source.name)
            != (&reference.api_group, &reference.kind, &reference.name)
        {
            errors.invalid(path, at, "must match dataSourceRef");
        }
    }
    let class = spec.volume_attributes_class_name.as_deref();
    validate_class(errors, &path.child("volumeAttributesClassName"), class);
}

/// Validates access modes.
pub(crate) fn validate_modes(errors: &mut Errors, path: &Path<'_>, modes: &[String]) {
    for mode in modes.iter().filter(|mode| !MODES.contains(&mode.as_str())) {
        errors.not_supported(path, mode.as_str(), &MODES);
    }
    let single = modes.iter().any(|mode| mode == "ReadWriteOncePod");
    if single && modes.iter().any(|mode| mode != "ReadWriteOncePod") {
        errors.forbidden(path, "may not use ReadWriteOncePod with other access modes");
    }
}

/// Validates the volume mode: file system or block device.
pub(crate) fn validate_mode(errors: &mut Errors, path: &Path<'_>, mode: Option<&str>) {
    errors.one_of(path, mode, &["Block", "Filesystem"]);
}

/// Validates the name of a StorageClass or VolumeAttributesClass.
pub(crate) fn validate_class(errors: &mut Errors, path: &Path<'_>, class: Option<&str>) {
    errors.optional_name(path, class, names::dns1123_subdomain);
}

/// Validates an amount of storage.
pub(crate) fn validate_positive(errors: &mut Errors, path: &Path<'_>, quantity: &ApiQuantity) {
    match Quantity::try_from(quantity) {
        Ok(amount) if amount.is_zero() || amount.is_negative() => {
            errors.invalid(path, quantity.0.as_str(), "must be greater than zero");
        }
        _ => validate_quantity(errors, path, quantity),
    }
}

fn validate_source(errors: &mut Errors, path: &Path<'_>, source: &TypedObjectReference) {
    for (field, value) in [("name", &source.name), ("kind", &source.kind)] {
        errors.not_empty(&path.child(field), value);
    }
    match source.api_group.as_deref().unwrap_or_default() {
        "" if source.kind != "PersistentVolumeClaim" => {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.invalid(path, source.kind.as_str(), detail);
        }
        "" => {}
        group => errors.invalid_each(
            &path.child("apiGroup"),
            group,
            names::dns1123_subdomain(group),
        ),
    }
    errors.optional_name(
        &path.child("namespace"),
        source.namespace.as_deref(),
        names::dns1123_label,
    );
}

/// Access modes as `kubectl` prints them: `RWO,ROX`.
pub(crate) fn short_modes(modes: Option<&[String]>) -> String {
    let modes = modes.unwrap_or_default();
    let short = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let has = |mode: &str| modes.iter().any(|has| has == mode);
    short
        .iter()
        .filter(|(mode, _)| has(mode))
        .map(|(_, short)| *short)
        .collect::<Vec<_>>()
        .join(",")
}

/// The amount of storage.
pub(crate) fn storage(resources: Option<&BTreeMap<String, ApiQuantity>>) -> Option<&ApiQuantity> {
    resources.and_then(|resources| resources.get("storage"))
}
