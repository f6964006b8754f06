//! PersistentVolumeClaim.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
};
use skep_kubernetes::Quantity;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::pod_spec::validate_quantity;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::volume_binding::{self, annotation};
use crate::volume_claim;
use crate::warning;

const IMMUTABLE: &str = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
    bound claims";

const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) struct PersistentVolumeClaims;

impl Kind for PersistentVolumeClaims {
    type Object = PersistentVolumeClaim;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["pvc"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Status", "Phase of the claim."),
        table::text("Volume", "Name of the bound volume."),
        table::text("Capacity", "Capacity of the bound volume."),
        table::text("Access Modes", "Access modes of the bound volume."),
        table::text("StorageClass", "Requested StorageClass."),
        table::text("VolumeAttributesClass", "Requested VolumeAttributesClass."),
        table::AGE,
        table::wide("VolumeMode", "Filesystem or Block."),
    ];

    fn default(object: &mut PersistentVolumeClaim) {
        volume_claim::default_claim(object);
    }

    fn set_status(object: &mut PersistentVolumeClaim, from: Option<&PersistentVolumeClaim>) {
        object.status = from.and_then(|from| from.status.clone());
    }

    fn prepare_for_create(object: &mut PersistentVolumeClaim) {
        let phase = Some("Pending".to_owned());
        object.status = Some(PersistentVolumeClaimStatus {
            phase,
            ..Default::default()
        });
        let spec = object.spec.get_or_insert_default();
        volume_claim::drop_data_sources(spec);
        volume_claim::mirror_data_source(spec);
    }

    fn prepare_for_update(new: &mut PersistentVolumeClaim, old: &PersistentVolumeClaim) {
        Self::set_status(new, Some(old));
        let spec = new.spec.get_or_insert_default();
        if old
            .spec
            .as_ref()
            .is_none_or(|was| was.data_source.is_none() && was.data_source_ref.is_none())
        {
            volume_claim::drop_data_sources(spec);
        }
        volume_claim::mirror_data_source(spec);
    }

    fn validate(errors: &mut Errors, object: &PersistentVolumeClaim) {
        volume_claim::validate_spec(
            errors,
            &Path::root("spec"),
            &object.spec.clone().unwrap_or_default(),
        );
    }

    fn validate_update(
        errors: &mut Errors,
        new: &PersistentVolumeClaim,
        old: &PersistentVolumeClaim,
    ) {
        Self::validate(errors, new);
        let mut spec = new.spec.clone().unwrap_or_default();
        let mut was = old.spec.clone().unwrap_or_default();
        volume_claim::mirror_data_source(&mut spec);
        volume_claim::mirror_data_source(&mut was);
        let bound = old
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            == Some("Bound");
        if with_updatable_of(&spec, &was, bound) != was {
            errors.forbidden(&Path::root("spec"), IMMUTABLE);
        }
        validate_growth(errors, new, &spec, &was);
        validate_classes(errors, new, old);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &PersistentVolumeClaim,
        _old: &PersistentVolumeClaim,
    ) {
        let status = new.status.clone().unwrap_or_default();
        let path = Path::root("status");
        let modes = status.access_modes.unwrap_or_default();
        volume_claim::validate_modes(errors, &path.child("accessModes"), &modes);
        let at = path.child("allocatedResourceStatuses");
        for (name, state) in status.allocated_resource_statuses.iter().flatten() {
            validate_resource_name(errors, &at, name);
            if !RESIZE_STATUSES.contains(&state.as_str()) {
                errors.not_supported(&at, name.as_str(), &RESIZE_STATUSES);
            }
        }
        for name in status
            .allocated_resources
            .iter()
            .flat_map(|allocated| allocated.keys())
        {
            validate_resource_name(errors, &path.child("allocatedResources"), name);
        }
        for (field, list) in [
            ("capacity", status.capacity),
            ("allocatedResources", status.allocated_resources),
        ] {
            let path = path.child(field);
            for (name, quantity) in list.iter().flatten() {
                validate_quantity(errors, &path.key(name), quantity);
            }
        }
    }

    fn warnings(new: &PersistentVolumeClaim, old: Option<&PersistentVolumeClaim>) -> Vec<String> {
        warning::claim(new, old)
    }

    fn row(object: &PersistentVolumeClaim, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        let status = object.status.clone().unwrap_or_default();
        let phase = match object.metadata.deletion_timestamp {
            Some(_) => "Terminating".to_owned(),
            None => status.phase.unwrap_or_default(),
        };
        let volume = spec.volume_name.unwrap_or_default();
        let mut capacity = String::new();
        let mut modes = String::new();
        if !volume.is_empty() {
            capacity = volume_claim::storage(status.capacity.as_ref())
                .map_or_else(String::new, |size| size.0.clone());
            modes = volume_claim::short_modes(status.access_modes.as_deref());
        }
        vec![
            table::name(&object.metadata),
            Cell::from(phase),
            Cell::from(volume),
            Cell::from(capacity),
            Cell::from(modes),
            Cell::from(spec.storage_class_name.unwrap_or_default()),
            table::or_unset(spec.volume_attributes_class_name.as_deref()),
            table::age(&object.metadata, now),
            table::or_unset(spec.volume_mode.as_deref()),
        ]
    }
}

/// A copy of `spec` whose mutable fields are those of `was`.
fn with_updatable_of(
    spec: &PersistentVolumeClaimSpec,
    was: &PersistentVolumeClaimSpec,
    bound: bool,
) -> PersistentVolumeClaimSpec {
    let mut spec = spec.clone();
    // The volume's name can be set once. A claim without a class may get the default one later.
    if was.volume_name.as_deref().unwrap_or_default().is_empty() {
        spec.volume_name.clone_from(&was.volume_name);
    }
    if was.storage_class_name.is_none() {
        spec.storage_class_name = None;
    }
    if bound {
        spec.volume_attributes_class_name
            .clone_from(&was.volume_attributes_class_name);
        let requests = was
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.clone());
        spec.resources.get_or_insert_default().requests = requests;
        if was.resources.is_none() {
            spec.resources = None;
        }
    }
    spec
}

/// Validates a change of the requested size. A volume may be expanded, and a pending expansion may
/// be withdrawn.
fn validate_growth(
    errors: &mut Errors,
    new: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    was: &PersistentVolumeClaimSpec,
) {
    let size = |spec: &PersistentVolumeClaimSpec| {
        let resources = spec.resources.as_ref()?;
        Quantity::try_from(volume_claim::storage(resources.requests.as_ref())?).ok()
    };
    let (Some(wanted), Some(before)) = (size(spec), size(was)) else {
        return;
    };
    if wanted >= before {
        return;
    }
    let capacity = new
        .status
        .as_ref()
        .and_then(|status| volume_claim::storage(status.capacity.as_ref()));
    let capacity = capacity
        .and_then(|it| Quantity::try_from(it).ok())
        .unwrap_or_default();
    let at = Path::root("spec.resources.requests.storage");
    if wanted <= capacity {
        errors.forbidden(&at, "field can not be less than status.capacity");
    }
}

/// The StorageClass stays the same, also if it moves from the annotation to the field. A
/// VolumeAttributesClass can be withdrawn only until one has been applied.
fn validate_classes(errors: &mut Errors, new: &PersistentVolumeClaim, old: &PersistentVolumeClaim) {
    let key = volume_binding::CLASS;
    let [annotated, was_annotated] =
        [new, old].map(|claim| annotation(claim.metadata.annotations.as_ref(), key));
    let [named, was_named] =
        [new, old].map(|claim| claim.spec.as_ref()?.storage_class_name.as_deref());
    let is_named_now = was_named.is_none() && named.is_some();
    if is_named_now && was_annotated.is_some() && named != was_annotated {
        errors.forbidden(&Path::root("spec"), IMMUTABLE);
    }
    let has_moved = is_named_now && annotated.is_none() && named == was_annotated;
    let annotated = annotated.unwrap_or_default();
    if !has_moved && annotated != was_annotated.unwrap_or_default() {
        errors.invalid(
            &Path::root("metadata.annotations").child(key),
            annotated,
            "field is immutable",
        );
    }
    let [class, was] =
        [new, old].map(|claim| claim.spec.as_ref()?.volume_attributes_class_name.as_deref());
    let is_applied = old
        .status
        .as_ref()
        .is_some_and(|status| status.current_volume_attributes_class_name.is_some());
    if is_applied && class != was && class.unwrap_or_default().is_empty() {
        let value = if class.is_none() {
            "nil"
        } else {
            "empty string"
        };
        let detail = format!(
            "update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil"
        );
        errors.forbidden(&Path::root("spec.volumeAttributesClassName"), &detail);
    }
}

/// The only resource of a claim without a domain of its own is `storage`.
fn validate_resource_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let problems = names::qualified_name(name);
    if problems.is_empty()
        && name != "storage"
        && (!name.contains('/') || name.contains("kubernetes.io/"))
    {
        errors.not_supported(path, name, &["storage"]);
    }
    errors.invalid_each(path, name, problems);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::field::texts;

    fn claim(change: impl FnOnce(&mut Value)) -> PersistentVolumeClaim {
        let mut value = json!({
            "metadata": {"name": "c"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
            "status": {
                "phase": "Bound",
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
            },
        });
        change(&mut value);
        PersistentVolumeClaims::defaulted(value)
    }

    #[test]
    fn errors_match_upstream() {
        assert_eq!(
            texts(&PersistentVolumeClaims::create_errors(&claim(|_| {}))),
            Vec::<String>::new()
        );
        let bad = claim(|v| {
            v["spec"] = json!({"accessModes": ["x", "ReadWriteOncePod"], "volumeMode": "y",
                "dataSource": {"kind": "Other", "name": "n"}});
        });
        assert_eq!(
            texts(&PersistentVolumeClaims::create_errors(&bad)),
            [
                "spec.accessModes: Unsupported value: \"x\": supported values: \"ReadOnlyMany\", \"ReadWriteMany\", \
                 \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
                "spec.resources[storage]: Required value",
                "spec.volumeMode: Unsupported value: \"y\": supported values: \"Block\", \"Filesystem\"",
                "spec.dataSource: Invalid value: \"Other\": must be 'PersistentVolumeClaim' when referencing the default \
                 apiGroup",
            ]
        );
    }

    #[test]
    fn a_claim_asks_for_storage() {
        for size in ["0", "-1Gi"] {
            let claim = claim(|v| v["spec"]["resources"]["requests"]["storage"] = json!(size));
            let expected = format!(
                "spec.resources[storage]: Invalid value: \"{size}\": must be greater than zero"
            );
            assert_eq!(
                texts(&PersistentVolumeClaims::create_errors(&claim)),
                [expected]
            );
        }
    }

    #[test]
    fn a_bound_claim_may_grow() {
        let old = claim(|_| {});
        let grown = claim(|v| v["spec"]["resources"]["requests"]["storage"] = json!("2Gi"));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&grown, &old)),
            Vec::<String>::new()
        );
        let shrunk = claim(|v| v["spec"]["resources"]["requests"]["storage"] = json!("1Mi"));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&shrunk, &old)),
            [
                "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity"
            ]
        );
        let other = claim(|v| v["spec"]["accessModes"] = json!(["ReadWriteMany"]));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&other, &old)),
            [format!("spec: Forbidden: {IMMUTABLE}")]
        );
        let pending = claim(|v| v["status"] = json!({"phase": "Pending"}));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&grown, &pending)).len(),
            1
        );
    }

    #[test]
    fn data_sources_are_mirrored_or_dropped() {
        let snapshot =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        let populator = json!({"apiGroup": "example.com", "kind": "Hello", "name": "s"});
        let foreign = json!({"kind": "PersistentVolumeClaim", "name": "s", "namespace": "other"});
        for (field, source, is_kept) in [
            ("dataSource", &snapshot, true),
            ("dataSourceRef", &snapshot, true),
            ("dataSourceRef", &populator, true),
            ("dataSource", &populator, false),
            ("dataSourceRef", &foreign, false),
        ] {
            let sent = claim(|v| v["spec"][field] = source.clone());
            let warnings = volume_claim::data_source_warnings("spec", sent.spec.as_ref().unwrap());
            assert_eq!(warnings.is_empty(), is_kept, "{field} {source}");
            let mut stored = sent.clone();
            PersistentVolumeClaims::prepare_for_create(&mut stored);
            let spec = serde_json::to_value(&stored.spec).unwrap();
            let expected = if is_kept { source } else { &Value::Null };
            assert_eq!(
                (&spec["dataSource"], &spec["dataSourceRef"]),
                (expected, expected)
            );
            // The same manifest can be applied again.
            let mut again = sent;
            PersistentVolumeClaims::prepare_for_update(&mut again, &stored);
            assert_eq!(
                texts(&PersistentVolumeClaims::update_errors(&again, &stored)),
                Vec::<String>::new()
            );
        }
    }

    #[test]
    fn classes_change_as_in_upstream() {
        let fields = |new: &PersistentVolumeClaim, old: &PersistentVolumeClaim| -> Vec<String> {
            PersistentVolumeClaims::update_errors(new, old)
                .into_iter()
                .map(|error| error.field)
                .collect()
        };
        let plain = claim(|_| {});
        let fast = claim(|v| v["spec"]["volumeAttributesClassName"] = json!("fast"));
        assert!(fields(&fast, &plain).is_empty() && fields(&plain, &fast).is_empty());
        assert_eq!(
            fields(&fast, &claim(|v| v["status"] = json!({"phase": "Pending"}))),
            ["spec"]
        );
        let mut applied = fast;
        applied
            .status
            .as_mut()
            .unwrap()
            .current_volume_attributes_class_name = Some("fast".to_owned());
        assert_eq!(fields(&plain, &applied), ["spec.volumeAttributesClassName"]);

        let annotated =
            claim(|v| v["metadata"]["annotations"] = json!({volume_binding::CLASS: "a"}));
        assert_eq!(
            fields(&annotated, &plain),
            ["metadata.annotations.volume.beta.kubernetes.io/storage-class"]
        );
        assert!(
            fields(
                &claim(|v| v["spec"]["storageClassName"] = json!("a")),
                &annotated
            )
            .is_empty()
        );
        assert_eq!(
            fields(
                &claim(|v| v["spec"]["storageClassName"] = json!("b")),
                &annotated
            )
            .len(),
            2
        );
    }

    #[test]
    fn the_status_has_known_resources_and_states() {
        let count = |states: Value| {
            let new = claim(|v| v["status"]["allocatedResourceStatuses"] = states);
            PersistentVolumeClaims::status_update_errors(&new, &claim(|_| {})).len()
        };
        assert_eq!(
            count(
                json!({"storage": "NodeResizePending", "example.com/iops": "NodeResizeInfeasible"})
            ),
            0
        );
        assert_eq!(
            count(json!({"storage": "Done", "cpu": "NodeResizePending"})),
            2
        );
    }

    #[test]
    fn table_row_matches_kubectl() {
        let row = PersistentVolumeClaims::row(
            &claim(|v| v["spec"]["volumeName"] = json!("v")),
            Timestamp::UNIX_EPOCH,
        );
        let expected = json!([
            "c",
            "Bound",
            "v",
            "1Gi",
            "RWO",
            "",
            "<unset>",
            "<unknown>",
            "Filesystem"
        ]);
        assert_eq!(Value::from(row), expected);
    }
}
