//! PersistentVolumeClaim.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus};
use skep_kubernetes::Quantity;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::pod_spec::validate_quantity;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::volume_claim;

const IMMUTABLE: &str = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
    bound claims";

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
        object.status = Some(PersistentVolumeClaimStatus { phase, ..Default::default() });
    }

    fn validate(errors: &mut Errors, object: &PersistentVolumeClaim) {
        volume_claim::validate_spec(errors, &Path::root("spec"), &object.spec.clone().unwrap_or_default());
    }

    fn validate_update(errors: &mut Errors, new: &PersistentVolumeClaim, old: &PersistentVolumeClaim) {
        Self::validate(errors, new);
        let (spec, was) = (new.spec.clone().unwrap_or_default(), old.spec.clone().unwrap_or_default());
        let bound = old.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
        if with_updatable_of(&spec, &was, bound) != was {
            errors.forbidden(&Path::root("spec"), IMMUTABLE);
        }
        validate_growth(errors, new, &spec, &was);
    }

    fn validate_status_update(errors: &mut Errors, new: &PersistentVolumeClaim, _old: &PersistentVolumeClaim) {
        let status = new.status.clone().unwrap_or_default();
        let path = Path::root("status");
        let modes = status.access_modes.unwrap_or_default();
        volume_claim::validate_modes(errors, &path.child("accessModes"), &modes);
        for (field, list) in [("capacity", status.capacity), ("allocatedResources", status.allocated_resources)] {
            let path = path.child(field);
            for (name, quantity) in list.iter().flatten() {
                validate_quantity(errors, &path.key(name), quantity);
            }
        }
    }

    fn row(object: &PersistentVolumeClaim, now: Timestamp) -> Vec<Cell> {
        let (spec, status) = (object.spec.clone().unwrap_or_default(), object.status.clone().unwrap_or_default());
        let phase = match object.metadata.deletion_timestamp {
            Some(_) => "Terminating".to_owned(),
            None => status.phase.unwrap_or_default(),
        };
        let volume = spec.volume_name.unwrap_or_default();
        let (mut capacity, mut modes) = (String::new(), String::new());
        if !volume.is_empty() {
            capacity = volume_claim::storage(status.capacity.as_ref()).map_or_else(String::new, |size| size.0.clone());
            modes = volume_claim::short_modes(status.access_modes.as_deref());
        }
        let attributes = status.current_volume_attributes_class_name.or(spec.volume_attributes_class_name);
        vec![
            table::name(&object.metadata),
            Cell::from(phase),
            Cell::from(volume),
            Cell::from(capacity),
            Cell::from(modes),
            Cell::from(spec.storage_class_name.unwrap_or_default()),
            table::or_unset(attributes.as_deref()),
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
    spec.volume_attributes_class_name.clone_from(&was.volume_attributes_class_name);
    if bound {
        let requests = was.resources.as_ref().and_then(|resources| resources.requests.clone());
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
    let (Some(wanted), Some(before)) = (size(spec), size(was)) else { return };
    if wanted >= before {
        return;
    }
    let held = new.status.as_ref().and_then(|status| volume_claim::storage(status.capacity.as_ref()));
    let held = held.and_then(|held| Quantity::try_from(held).ok()).unwrap_or_default();
    let at = Path::root("spec.resources.requests.storage");
    if held.is_zero() {
        errors.forbidden(&at, "field can not be less than previous value");
    } else if wanted <= held {
        errors.forbidden(&at, "field can not be less than status.capacity");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::field::texts;

    fn claim(change: impl FnOnce(&mut Value)) -> PersistentVolumeClaim {
        let mut value = json!({"metadata": {"name": "c"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}, "status": {"phase": "Bound", "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"]}});
        change(&mut value);
        PersistentVolumeClaims::defaulted(value)
    }

    #[test]
    fn errors_match_upstream() {
        assert_eq!(texts(&PersistentVolumeClaims::create_errors(&claim(|_| {}))), Vec::<String>::new());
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
            let expected = format!("spec.resources[storage]: Invalid value: \"{size}\": must be greater than zero");
            assert_eq!(texts(&PersistentVolumeClaims::create_errors(&claim)), [expected]);
        }
    }

    #[test]
    fn a_bound_claim_may_grow() {
        let old = claim(|_| {});
        let grown = claim(|v| v["spec"]["resources"]["requests"]["storage"] = json!("2Gi"));
        assert_eq!(texts(&PersistentVolumeClaims::update_errors(&grown, &old)), Vec::<String>::new());
        let shrunk = claim(|v| v["spec"]["resources"]["requests"]["storage"] = json!("1Mi"));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&shrunk, &old)),
            ["spec.resources.requests.storage: Forbidden: field can not be less than status.capacity"]
        );
        let other = claim(|v| v["spec"]["accessModes"] = json!(["ReadWriteMany"]));
        assert_eq!(
            texts(&PersistentVolumeClaims::update_errors(&other, &old)),
            [format!("spec: Forbidden: {IMMUTABLE}")]
        );
        let pending = claim(|v| v["status"] = json!({"phase": "Pending"}));
        assert_eq!(texts(&PersistentVolumeClaims::update_errors(&grown, &pending)).len(), 1);
    }

    #[test]
    fn table_row_matches_kubectl() {
        let row = PersistentVolumeClaims::row(&claim(|v| v["spec"]["volumeName"] = json!("v")), Timestamp::UNIX_EPOCH);
        let expected = json!(["c", "Bound", "v", "1Gi", "RWO", "", "<unset>", "<unknown>", "Filesystem"]);
        assert_eq!(Value::from(row), expected);
    }
}
